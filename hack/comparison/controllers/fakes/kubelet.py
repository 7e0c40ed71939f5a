"""Reports that pods start and stop."""

from comparison.client import STRATEGIC_PATCH
from comparison.controllers.fakes.nodes import FakeNodes
from comparison.controllers.objects import (
    BROKEN_IMAGE,
    Json,
    api_path,
    field_at,
    image_of,
    is_terminating,
    name_of,
    pod_address,
    restart_count,
    timestamp,
)

# Pods with this prefix only test the scheduler, and are never started.
PROBE_PREFIX = "probe-"
SIGTERM_EXIT_CODE = 143


class FakeKubelet:
    """Stands for the kubelets of all nodes, for the pods of one namespace."""

    def __init__(self, nodes: FakeNodes, namespace: str) -> None:
        self.cluster, self.nodes, self.namespace = nodes.cluster, nodes, namespace
        self.starts_ready = self.stops_pods = True
        self.started_uids: set[str] = set()
        self.stopped_uids: set[str] = set()

    def sync(self) -> None:
        for pod in self.cluster.caches[self.namespace].items("Pod"):
            uid = pod["metadata"]["uid"]
            if field_at(pod, "spec.nodeName") not in self.nodes.live_nodes or name_of(pod).startswith(PROBE_PREFIX):
                continue
            if not is_terminating(pod) and uid not in self.started_uids:
                self.started_uids.add(uid)
                self.report(pod, is_ready=self.starts_ready and image_of(pod) != BROKEN_IMAGE)
            elif is_terminating(pod) and self.stops_pods and uid not in self.stopped_uids:
                self.stopped_uids.add(uid)
                self.stop(pod)

    def stop(self, pod: Json) -> None:
        if field_at(pod, "status.phase") not in ("Succeeded", "Failed"):
            self.report(pod, exit_code=SIGTERM_EXIT_CODE)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        self.cluster.send("DELETE", api_path("Pod", self.namespace, name_of(pod)), options)

    def report(self, pod: Json, is_ready: bool = False, exit_code: int | None = None, new_restarts: int = 0) -> int:
        now, address = timestamp(), pod_address(name_of(pod))
        state: Json = {"running": {"startedAt": now}}
        if exit_code is not None:
            state = {"terminated": {"exitCode": exit_code, "finishedAt": now}}
        container = {"name": "c", "image": image_of(pod), "imageID": "", "ready": is_ready, "state": state}
        status = {
            "phase": "Running" if exit_code is None else "Failed" if exit_code else "Succeeded",
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [{**container, "restartCount": restart_count(pod) + new_restarts}],
            "startTime": field_at(pod, "status.startTime", now),
            "podIP": address,
            "podIPs": [{"ip": address}],
        }
        patch = {"metadata": {"uid": pod["metadata"]["uid"]}, "status": status}
        return self.cluster.send("PATCH", api_path("Pod", self.namespace, f"{name_of(pod)}/status"), patch, STRATEGIC_PATCH).code
