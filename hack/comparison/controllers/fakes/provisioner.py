"""Creates and deletes volumes as the external provisioner of a CSI driver does."""

from collections import Counter

from comparison.controllers.cluster import Cluster
from comparison.controllers.objects import (
    HOSTNAME_LABEL,
    PROVISIONER_ANNOTATION,
    SELECTED_NODE_ANNOTATION,
    Json,
    annotation_of,
    api_path,
    field_at,
    name_of,
)

DRIVER = "disks.example.com"


class FakeProvisioner:
    def __init__(self, cluster: Cluster, namespace: str) -> None:
        self.cluster, self.namespace, self.cache = cluster, namespace, cluster.caches[namespace]
        self.is_running = True
        # Claims that have got a volume, and volumes that were deleted.
        self.handled_uids: set[str] = set()
        # By the name of the claim. Volumes are named by this count, because UIDs differ between control planes.
        self.volume_counts: Counter[str] = Counter()

    def sync(self) -> None:
        if not self.is_running:
            return
        for claim in self.unhandled_items("PersistentVolumeClaim"):
            if annotation_of(claim, PROVISIONER_ANNOTATION) == DRIVER and not field_at(claim, "spec.volumeName"):
                self.provision(claim)
        for volume in self.unhandled_items("PersistentVolume"):
            if field_at(volume, "status.phase") == "Released" and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
                self.handled_uids.add(volume["metadata"]["uid"])
                self.cluster.send("DELETE", api_path("PersistentVolume", name=name_of(volume)))

    def unhandled_items(self, kind: str) -> list[Json]:
        return [item for item in self.cache.items(kind) if item["metadata"]["uid"] not in self.handled_uids]

    def provision(self, claim: Json) -> None:
        storage_class = self.cache.get("StorageClass", claim["spec"]["storageClassName"])
        name, uid, node = name_of(claim), claim["metadata"]["uid"], annotation_of(claim, SELECTED_NODE_ANNOTATION)
        if not storage_class or (storage_class["volumeBindingMode"] == "WaitForFirstConsumer" and not node):
            return
        self.handled_uids.add(uid)
        self.volume_counts[name] += 1
        spec: Json = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": self.namespace,
                "name": name,
                "uid": uid,
            },
            "csi": {"driver": DRIVER, "volumeHandle": uid},
            "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
            "storageClassName": name_of(storage_class),
        }
        if node:
            term = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [node]}]}
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
        volume = {"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}}, "spec": spec}
        self.cluster.create(
            "PersistentVolume", "", f"{self.namespace}-{name.replace('-', '.')}.{self.volume_counts[name]}", volume
        )
