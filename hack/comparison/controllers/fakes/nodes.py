"""Registers nodes, and renews their leases."""

import time
from functools import partial

from comparison.controllers.cluster import Cluster
from comparison.controllers.objects import HOSTNAME_LABEL, Json, api_path, condition_of, timestamp

LEASE_NAMESPACE = "kube-node-lease"
HEALTHY_CONDITIONS = {"Ready": "True", "MemoryPressure": "False", "DiskPressure": "False", "PIDPressure": "False"}
# Scenarios without nodes of their own use these nodes.
SHARED_NODES = ("shared", "other")


def node_conditions(faults: dict[str, str]) -> list[Json]:
    times = {"lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}
    return [{"type": name, "status": status, **times} for name, status in (HEALTHY_CONDITIONS | faults).items()]


class FakeNodes:
    def __init__(self, cluster: Cluster, grace_seconds: int) -> None:
        self.cluster, self.grace_seconds = cluster, grace_seconds
        self.live_nodes: set[str] = set()
        # When the control plane last took a live node for unreachable, which happens on an overloaded machine.
        self.outage_times: dict[str, float] = {}

    def add(self, name: str, labels: Json, capacity: Json, spec: Json) -> int:
        capacity = {"cpu": "4", "memory": "4Gi", "pods": "5000", **capacity}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": node_conditions({})}
        self.cluster.create("Lease", LEASE_NAMESPACE, name, {"spec": {"holderIdentity": name}})
        self.start_heartbeats(name)
        node = {"metadata": {"labels": {HOSTNAME_LABEL: name, **labels}}, "spec": spec, "status": status}
        return self.cluster.create("Node", "", name, node).code

    def report(self, name: str, faults: dict[str, str]) -> int:
        status = {"status": {"conditions": node_conditions(faults)}}
        return self.cluster.send("PATCH", api_path("Node", name=f"{name}/status"), status).code

    def start_heartbeats(self, name: str) -> None:
        if name not in self.live_nodes:
            self.live_nodes.add(name)
            self.renew_lease(name)
            self.cluster.start_task(partial(self.send_heartbeats, name))

    def stop_heartbeats(self, name: str) -> None:
        self.live_nodes.discard(name)

    def renew_lease(self, name: str) -> None:
        renewal = {"spec": {"renewTime": timestamp().replace("Z", ".000000Z")}}
        self.cluster.send("PATCH", api_path("Lease", LEASE_NAMESPACE, name), renewal)

    def send_heartbeats(self, name: str) -> None:
        cache, last_start = self.cluster.caches[name.rpartition("-")[0]], time.monotonic()
        while True:
            time.sleep(max(0, last_start + self.grace_seconds * 0.4 - time.monotonic()))
            if name not in self.live_nodes:
                return
            last_start = time.monotonic()
            self.renew_lease(name)
            if condition_of(cache.get("Node", name), "Ready").get("status") == "Unknown":
                self.outage_times[name] = time.monotonic()
                self.report(name, {})

    def had_outage_since(self, name: str, start: float) -> bool:
        return self.outage_times.get(name, 0) > start
