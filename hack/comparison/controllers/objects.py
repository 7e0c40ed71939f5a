"""The kinds that scenarios use, and functions that read their objects."""

import time
import zlib
from typing import Any

Json = dict[str, Any]

KINDS_BY_VERSION = {
    "v1": "Pod Service Endpoints ConfigMap PersistentVolume PersistentVolumeClaim ResourceQuota Node Namespace ServiceAccount",
    "apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "autoscaling/v2": "HorizontalPodAutoscaler",
    "batch/v1": "Job CronJob",
    "policy/v1": "PodDisruptionBudget",
    "discovery.k8s.io/v1": "EndpointSlice",
    "storage.k8s.io/v1": "StorageClass",
    "scheduling.k8s.io/v1": "PriorityClass",
    "coordination.k8s.io/v1": "Lease",
    "apiextensions.k8s.io/v1": "CustomResourceDefinition",
    "apiregistration.k8s.io/v1": "APIService",
    # Stands for the kind of an operator. It has a scale subresource.
    "example.com/v1": "Database",
}
API_VERSIONS = {kind: version for version, kinds in KINDS_BY_VERSION.items() for kind in kinds.split()}
SHARED_KINDS = {"Namespace", "PriorityClass", "CustomResourceDefinition", "APIService"}
CLUSTER_SCOPED_KINDS = {"PersistentVolume", "Node", "StorageClass", *SHARED_KINDS}
COMPARED_KINDS = API_VERSIONS.keys() - {"ServiceAccount", "Lease", *SHARED_KINDS}

HOSTNAME_LABEL = "kubernetes.io/hostname"
SELECTED_NODE_ANNOTATION = "volume.kubernetes.io/selected-node"
PROVISIONER_ANNOTATION = "volume.kubernetes.io/storage-provisioner"
# Nodes with this label are interchangeable, so a control plane may choose any of them.
TWIN_LABEL = "twin"
# A pod with this image never becomes ready.
BROKEN_IMAGE = "bad"


def api_path(kind: str, namespace: str = "", name: str = "") -> str:
    root = "/api/v1" if API_VERSIONS[kind] == "v1" else f"/apis/{API_VERSIONS[kind]}"
    scope = f"/namespaces/{namespace}" if namespace and kind not in CLUSTER_SCOPED_KINDS else ""
    plural = kind.lower() + ("es" if kind.endswith("ss") else "" if kind.endswith("s") else "s")
    return f"{root}{scope}/{plural}/{name}".rstrip("/")


def field_at(value: Any, path: str, default: Any = None) -> Any:
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return default if value is None else value


def timestamp(offset_seconds: float = 0) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + offset_seconds))


def name_of(item: Json) -> str:
    return item["metadata"]["name"]


def annotation_of(item: Json, key: str) -> str:
    return field_at(item, "metadata.annotations", {}).get(key, "")


def condition_of(item: Json, name: str) -> Json:
    return next((condition for condition in field_at(item, "status.conditions", []) if condition["type"] == name), Json())


def image_of(item: Json) -> str:
    """The image of a pod, a workload or a ControllerRevision."""
    spec = field_at(item, "data.spec.template.spec") or field_at(item, "spec.template.spec") or item["spec"]
    return spec["containers"][0]["image"]


def taints_of(node: Json) -> list[str]:
    return sorted(f"{taint['key']}:{taint['effect']}" for taint in field_at(node, "spec.taints", []))


def restart_count(pod: Json) -> int:
    return sum(container["restartCount"] for container in field_at(pod, "status.containerStatuses", []))


def pod_address(name: str) -> str:
    number = zlib.crc32(name.encode())
    return f"10.244.{number % 250}.{number // 250 % 250 + 1}"


def is_ready(item: Json) -> bool:
    return condition_of(item, "Ready").get("status") == "True"


def is_terminating(item: Json) -> bool:
    return bool(field_at(item, "metadata.deletionTimestamp"))


def is_running(pod: Json) -> bool:
    return field_at(pod, "status.phase") == "Running" and not is_terminating(pod)
