"""Reduces the objects of a scenario to facts without random names and times, and finds the differences between facts."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from comparison.controllers.cluster import NamespaceCache
from comparison.controllers.objects import (
    PROVISIONER_ANNOTATION,
    SELECTED_NODE_ANNOTATION,
    TWIN_LABEL,
    Json,
    annotation_of,
    condition_of,
    field_at,
    image_of,
    is_ready,
    is_terminating,
    name_of,
    pod_address,
    restart_count,
    taints_of,
)
from comparison.intended import ABSENT, Difference

# The name of a fact is `LEVEL KIND/NAME FIELD`. Several objects can have the same stable name, so a fact has several values.
Facts = defaultdict[str, Counter[str]]

# Which objects exist, where pods run, and how requests are answered.
BEHAVIOUR = "behaviour"
# Counts, conditions and finalizers, which kubectl, Helm and Argo CD read.
STATUS = "status"
# The keys of labels and annotations, messages, and empty lists. Details are listed, but do not count.
DETAIL = "detail"

RANDOM_SUFFIX = re.compile(r"-\w{5}$")


def compare_facts(bramble: Facts, upstream: Facts) -> list[Difference]:
    """A difference has only the values that the other side lacks."""

    def format_values(values: Counter[str]) -> str:
        return " | ".join(sorted(values.elements())) or ABSENT

    return [
        Difference(name, format_values(bramble[name] - upstream[name]), format_values(upstream[name] - bramble[name]))
        for name in sorted({*bramble, *upstream})
        if bramble[name] != upstream[name]
    ]


class FactReader:
    def __init__(self, cache: NamespaceCache, namespace: str) -> None:
        self.cache, self.namespace = cache, namespace
        # The images of ReplicaSets and ControllerRevisions by their names. A status can name a deleted revision.
        self.revision_images: dict[str, str] = {}

    def read(self) -> Facts:
        facts: Facts = defaultdict(Counter)
        for (kind, name), item in sorted(self.cache.objects.copy().items()):
            if name == "kube-root-ca.crt":
                continue
            subject = f"{kind}/{self.stable_name(kind, item)}"
            for level, field, value in self.object_facts(kind, item):
                if value is not None:
                    text = value if isinstance(value, str) and value else json.dumps(value, sort_keys=True)
                    facts[f"{level} {subject} {field}"][text.replace(f"{self.namespace}-", "")] += 1
        return facts

    def stable_name(self, kind: str, item: Json) -> str:
        name = name_of(item)
        if kind in ("ReplicaSet", "ControllerRevision") and "-" in name:
            return self.revision_images.setdefault(name, image_of(item))
        if kind in ("Pod", "EndpointSlice") and RANDOM_SUFFIX.search(name):
            return "*" + annotation_of(item, "batch.kubernetes.io/job-completion-index")
        return self.stable_node_name(name) if kind == "Node" else name.removeprefix(f"{self.namespace}-")

    def stable_node_name(self, name: str) -> str:
        is_twin = TWIN_LABEL in field_at(self.cache.get("Node", name), "metadata.labels", {})
        return TWIN_LABEL if is_twin else name.removeprefix(f"{self.namespace}-")

    def pod_sort_key(self, pod: Json) -> list[str]:
        """Orders pods in the same way on both control planes."""
        return [self.stable_name("Pod", pod), self.describe("Pod", pod), *self.describe_pods_on(pod["spec"]["nodeName"])]

    def describe_pods_on(self, node: str) -> list[str]:
        return sorted(self.describe("Pod", pod) for pod in self.cache.items("Pod") if field_at(pod, "spec.nodeName") == node)

    def describe(self, kind: str, item: Json) -> str:
        owners = sorted(f"of {owner['kind']}" for owner in field_at(item, "metadata.ownerReferences", []))
        parts: list[str | None] = ["terminating"] if is_terminating(item) else ["exists", *owners]
        match kind:
            case "Pod":
                parts += self.pod_state(item)
            case "ReplicaSet":
                parts.append(f"replicas={item['spec']['replicas']}")
            case "PersistentVolumeClaim" | "PersistentVolume":
                parts += [field_at(item, path) for path in ("status.phase", "spec.volumeName", "spec.claimRef.name")]
                parts += [annotation_of(item, key) for key in (PROVISIONER_ANNOTATION, SELECTED_NODE_ANNOTATION)]
            case "Job":
                parts += [name for name in ("Complete", "Failed") if condition_of(item, name)]
            case "Node":
                parts += taints_of(item)
                if self.stable_name(kind, item) == TWIN_LABEL:
                    parts.append(f"with {self.describe_pods_on(name_of(item))}")
        return " ".join(filter(None, parts))

    def pod_state(self, pod: Json) -> Iterator[str]:
        yield f"app={field_at(pod, 'metadata.labels.app')} {image_of(pod)} {field_at(pod, 'status.phase')}"
        if is_ready(pod):
            yield "ready"
        if restart_count(pod):
            yield f"restarts={restart_count(pod)}"
        yield condition_of(pod, "DisruptionTarget").get("reason", "")
        if node := field_at(pod, "spec.nodeName"):
            health = condition_of(self.cache.get("Node", node), "Ready").get("status", "")
            yield f"on {self.stable_node_name(node)}" + {"Unknown": " (unreachable)", "False": " (not ready)"}.get(health, "")

    def object_facts(self, kind: str, item: Json) -> Iterator[tuple[str, str, Any]]:
        """Yields levels, fields and values."""
        if kind in ("EndpointSlice", "Endpoints"):
            yield from ((BEHAVIOUR, "endpoints", endpoint) for endpoint in self.list_endpoints(item))
        else:
            yield BEHAVIOUR, "state", self.describe(kind, item)
        if kind == "Node":
            yield from condition_facts(item)
            return
        for section in ("labels", "annotations"):
            yield from ((DETAIL, f"{section} {key}", "set") for key in field_at(item, f"metadata.{section}", ()))
        yield from ((STATUS, "finalizers", name) for name in field_at(item, "metadata.finalizers", ()))
        if kind != "Pod":
            yield from condition_facts(item)
            yield from self.status_facts(item)

    def status_facts(self, item: Json) -> Iterator[tuple[str, str, Any]]:
        yield STATUS, "revision", item.get("revision") or annotation_of(item, "deployment.kubernetes.io/revision") or None
        yield STATUS, "change-cause", annotation_of(item, "kubernetes.io/change-cause") or None
        yield STATUS, "minReadySeconds", field_at(item, "spec.minReadySeconds")
        for field, value in field_at(item, "status", {}).items():
            if field == "conditions":
                continue
            if field in ("reason", "message"):
                yield DETAIL, field, value
            elif not value:
                # `kubectl wait --for=jsonpath` distinguishes a zero from an absent number.
                yield STATUS if value == 0 else DETAIL, field, value
            elif field == "observedGeneration":
                yield STATUS, field, "current" if value == item["metadata"].get("generation") else "outdated"
            elif field.endswith("Time") and field != "lastScheduleTime":
                yield STATUS, field, "set while suspended" if field_at(item, "spec.suspend") else "set"
            elif field.endswith("Revision"):
                yield STATUS, field, self.revision_images.get(value, "unknown")
            elif field == "active" and isinstance(value, list):
                yield from ((STATUS, field, job["name"]) for job in value)
            else:
                yield STATUS, field, len(value) if field == "disruptedPods" else value

    def list_endpoints(self, item: Json) -> Iterator[str]:
        """Yields each port of each endpoint, because their distribution among slices and subsets is arbitrary."""
        for group in item.get("subsets") or [item]:
            ports = [{key: value for key, value in port.items() if value} for port in field_at(group, "ports", [])]
            for section in ("endpoints", "addresses", "notReadyAddresses"):
                for endpoint in field_at(group, section, []):
                    yield from (self.describe_endpoint(section, {**endpoint, "port": port}) for port in ports or [None])

    def describe_endpoint(self, section: str, endpoint: Json) -> str:
        pod = field_at(endpoint, "targetRef.name", "")
        endpoint["targetRef"] = "*" if RANDOM_SUFFIX.search(pod) else pod
        endpoint["nodeName"] = self.stable_node_name(endpoint.get("nodeName", ""))
        if conditions := endpoint.get("conditions"):
            endpoint["conditions"] = {"serving": conditions["ready"], "terminating": False, **conditions}
        return f"{section} {json.dumps(endpoint, sort_keys=True)}".replace(pod_address(pod), "POD-IP")


def condition_facts(item: Json) -> Iterator[tuple[str, str, str]]:
    for condition in field_at(item, "status.conditions", []):
        # Which of these reasons a running rollout has depends on the order of events.
        reason = re.sub("NewReplicaSetCreated|FoundNewReplicaSet", "ReplicaSetUpdated", condition.get("reason", ""))
        yield STATUS, f"condition {condition['type']}", f"{condition['status']} {reason}".strip()
