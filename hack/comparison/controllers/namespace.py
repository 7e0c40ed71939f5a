"""The state of one scenario on one control plane."""

import time
from collections.abc import Callable

from comparison.client import MERGE_PATCH, Response
from comparison.controllers.control_planes import ControlPlane
from comparison.controllers.facts import FactReader
from comparison.controllers.fakes.kubelet import FakeKubelet
from comparison.controllers.fakes.nodes import SHARED_NODES
from comparison.controllers.fakes.provisioner import FakeProvisioner
from comparison.controllers.objects import Json, api_path, name_of

MAX_WAIT_TICKS = 180


class StepTimeoutError(Exception):
    """A control plane has not reached the state that a step waits for."""


class ScenarioNamespace:
    """The fake kubelet and provisioner act only during waits, so that they cannot interleave with a step."""

    def __init__(self, plane: ControlPlane, name: str) -> None:
        self.plane, self.cluster, self.name, self.cache = plane, plane.cluster, name, plane.cluster.caches[name]
        self.kubelet, self.provisioner = FakeKubelet(plane.nodes, name), FakeProvisioner(self.cluster, name)
        self.facts = FactReader(self.cache, name)
        self.start_time = time.monotonic()
        self.cluster.create("Namespace", "", name, {})
        self.cluster.create("ServiceAccount", name, "default", {})

    def send(self, method: str, kind: str, name: str, body: Json | None = None, patch_type: str = MERGE_PATCH) -> Response:
        return self.cluster.send(method, api_path(kind, self.name, name), body, patch_type)

    def node_name(self, index: int) -> str:
        return f"{self.name}-n{index}"

    def quiet_ticks(self) -> int:
        return self.cluster.tick - self.cache.last_change_tick

    def wait_until(self, description: str, condition: Callable[[], object]) -> None:
        deadline = self.cluster.tick + MAX_WAIT_TICKS
        while True:
            self.cache.wakeup.clear()
            if self.cluster.failure:
                raise RuntimeError(f"cannot use the control plane at {self.cluster.url}") from self.cluster.failure
            self.kubelet.sync()
            self.provisioner.sync()
            if not self.cache.wakeup.is_set() and condition():
                return
            if self.cluster.tick > deadline:
                raise StepTimeoutError(f"timed out waiting until {description}")
            self.cache.wakeup.wait()

    def wait_until_quiet(self, ticks: int) -> None:
        """Waits until no object has changed for this many ticks from now on. The first tick has already begun."""
        end = self.cluster.tick + ticks
        self.wait_until("the objects stop changing", lambda: self.cluster.tick >= end and self.quiet_ticks() >= ticks)

    def had_unplanned_outage(self) -> bool:
        names = [name_of(node) for node in self.cache.items("Node")] or SHARED_NODES
        return any(self.plane.nodes.had_outage_since(name, self.start_time) for name in names)

    def clean_up(self) -> None:
        """Removes what would keep the control plane busy or use up addresses. Deleting the namespace would cost more."""
        kinds = ["HorizontalPodAutoscaler", "CronJob", "Service"]
        if nodes := self.cache.items("Node"):
            kinds += ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job", "Pod", "Node"]
        for kind in kinds:
            for item in self.cache.items(kind):
                self.send("DELETE", kind, name_of(item), {"gracePeriodSeconds": 0, "propagationPolicy": "Background"})
        for node in nodes:
            self.plane.nodes.stop_heartbeats(name_of(node))
