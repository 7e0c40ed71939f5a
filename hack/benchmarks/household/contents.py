"""Draws the objects, files and images of a household from a seed."""

import json
import random
import string
import sys
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.board import workloads
from benchmarks.harness.lab import REPO

sys.path.append(str(REPO / "tests/images"))

import build

JsonObject = dict[str, Any]


class HouseholdSize(NamedTuple):
    """The defaults are the usual household."""

    # Each has two running applications with a site. One of the two has a volume.
    namespaces: int = 5
    # Applications without replicas, all in the namespace `archive`.
    stopped_sites: int = 10
    # Their pods fit on no node.
    broken_applications: int = 2
    # Applications in the manifests for `kubectl apply`, and in the chart.
    new_applications: int = 5
    # Files in the volume `photos`, and in the directory for `kubectl cp`.
    photos: int = 300
    log_lines: int = 5000
    loaded_images: int = 3
    # Files in the layer of the image for `kube-config load`.
    image_files: int = 200

    def multiplied(self, factor: int) -> "HouseholdSize":
        return HouseholdSize(*(factor * count for count in self))


# A larger household has more of these volumes, not larger ones.
FILES_PER_APPLICATION = 20
MAX_FILE_BYTES = 20_000


class Household:
    """The same seed and size give the same contents."""

    def __init__(self, seed: int, size: HouseholdSize) -> None:
        self.size = size
        self.generator = random.Random(seed)
        self.namespaces = self.draw_names(size.namespaces)
        self.applications = {namespace: self.draw_names(2) for namespace in self.namespaces}
        self.broken_applications = self.draw_names(size.broken_applications)

    def draw_names(self, count: int) -> list[str]:
        return ["".join(self.generator.choices(string.ascii_lowercase, k=self.generator.randint(8, 14))) for _ in range(count)]

    def draw_settings(self) -> dict[str, str]:
        names = self.draw_names(self.generator.randint(2, 8))
        return {name: self.generator.randbytes(self.generator.randint(8, 200)).hex() for name in names}

    def draw_files(self, count: int) -> dict[str, bytes]:
        directories = self.draw_names(count // 50 + 1)
        paths = [f"{self.generator.choice(directories)}/{name}" for name in self.draw_names(count)]
        return {path: self.generator.randbytes(self.generator.randint(1, MAX_FILE_BYTES)) for path in paths}

    def draw_application(self, name: str, pod_spec: JsonObject, replicas: int, has_claim: bool = False) -> list[JsonObject]:
        """A Deployment with its settings, its Service and its site."""
        metadata = {"metadata": {"name": name}}
        backend = {"service": {"name": name, "port": {"number": 80}}}
        rule = {"host": f"{name}.lan", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
        site = {"rules": [rule], "tls": [{"hosts": [rule["host"]], "secretName": f"{name}-tls"}]}
        workloads.add_volume(pod_spec, "/settings", {"name": "settings", "configMap": {"name": name}})
        pod_spec["containers"][0]["envFrom"] = [{"secretRef": {"name": name}}]
        # The range of Services has 254 addresses, which the larger household would use up.
        service = workloads.service(name)
        service["spec"] |= {} if replicas else {"clusterIP": "None"}
        objects: list[JsonObject] = [
            {"apiVersion": "v1", "kind": "ConfigMap", "data": self.draw_settings()} | metadata,
            {"apiVersion": "v1", "kind": "Secret", "stringData": self.draw_settings()} | metadata,
            {"apiVersion": "v1", "kind": "Service"} | service,
            {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": site} | metadata,
        ]
        if has_claim:
            workloads.add_volume(pod_spec, "/data", {"name": "data", "persistentVolumeClaim": {"claimName": name}})
            objects.append(claim(name))
        return [*objects, {"apiVersion": "apps/v1", "kind": "Deployment"} | workloads.deployment(name, pod_spec, replicas)]

    def draw_stopped_sites(self, count: int) -> list[JsonObject]:
        return [item for name in self.draw_names(count) for item in self.draw_application(name, server_pod_spec(), 0)]

    def draw_objects(self) -> list[JsonObject]:
        objects = in_namespace("archive", self.draw_stopped_sites(self.size.stopped_sites))
        for namespace, (with_claim, without_claim) in self.applications.items():
            # Nodes 2 and 3 are drained and removed, which would move a varying number of volumes.
            items = self.draw_application(with_claim, server_pod_spec() | ON_FIRST_NODE, 1, has_claim=True)
            objects += in_namespace(namespace, items + self.draw_application(without_claim, server_pod_spec(), 1))
        for name in self.broken_applications:
            objects += self.draw_application(name, server_pod_spec() | {"nodeSelector": {"disk": "missing"}}, 1)
        log = f"seq -f 'line %g of the log of an application' {self.size.log_lines}; "
        objects += self.draw_application("journal", server_pod_spec(log) | ON_FIRST_NODE, 1)
        return [*objects, claim("photos", node="node1")]

    def write_chart(self, directory: Path) -> None:
        write_files(directory, {"Chart.yaml": b'{"apiVersion": "v2", "name": "apps", "version": "1.0.0"}'})
        write_manifests(directory / "templates/apps.yaml", self.draw_stopped_sites(self.size.new_applications))

    def write_image_archive(self, path: Path, names: list[str], file_count: int) -> None:
        layout = build.ImageLayout(path.with_suffix(".layout"))
        layout.create()
        images: dict[str, JsonObject] = {}
        for name in names:
            files = self.draw_files(file_count)
            entries = {file: (build.tar_header(build.tarfile.REGTYPE, 0o644), data) for file, data in files.items()}
            build.add_parent_directories(entries)
            layer = layout.add_blob(build.create_tar(entries), f"{build.OCI_TYPE_PREFIX}layer.v1.tar")
            rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
            config = build.canonical_json({"architecture": build.debs.host_oci_arch(), "os": "linux", "rootfs": rootfs})
            media_type = f"{build.OCI_TYPE_PREFIX}manifest.v1+json"
            manifest = {"schemaVersion": 2, "mediaType": media_type, "layers": [layer]}
            manifest |= {"config": layout.add_blob(config, f"{build.OCI_TYPE_PREFIX}config.v1+json")}
            images[f"library/{name}"] = layout.add_blob(build.canonical_json(manifest), media_type)
        build.write_oci_archive(layout, images, path)


ON_FIRST_NODE: JsonObject = {"nodeSelector": {"kubernetes.io/hostname": "node1"}}


def server_pod_spec(first_commands: str = "") -> JsonObject:
    return workloads.shell_pod_spec(f"{first_commands}exec httpd -f")


def claim(name: str, node: str | None = None) -> JsonObject:
    """With a node, the claim gets its volume without a pod."""
    annotations: dict[str, str] = {"volume.kubernetes.io/selected-node": node} if node else {}
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    metadata = {"name": name, "annotations": annotations}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


def in_namespace(namespace: str, objects: list[JsonObject]) -> list[JsonObject]:
    """The Namespace, followed by the objects."""
    items = [item | {"metadata": item["metadata"] | {"namespace": namespace}} for item in objects]
    return [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}, *items]


def write_files(directory: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def write_manifests(path: Path, objects: list[JsonObject]) -> None:
    write_files(path.parent, {path.name: "".join(f"---\n{json.dumps(item)}\n" for item in objects).encode()})
