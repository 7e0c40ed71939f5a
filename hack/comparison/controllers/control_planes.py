"""Starts a control plane with the objects and fakes that all scenarios share."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from comparison import launch
from comparison.client import wait_until
from comparison.controllers.cluster import Cluster
from comparison.controllers.fakes.metrics import FakeMetricsApi
from comparison.controllers.fakes.nodes import SHARED_NODES, FakeNodes
from comparison.controllers.objects import api_path, taints_of

TOKEN = "admin-token"
# How long a node may be silent. Bramble's time cannot be set without a node's configuration.
BRAMBLE_GRACE_SECONDS, UPSTREAM_GRACE_SECONDS = 10, 30
# These gates are enabled by default since 1.35.
FEATURE_GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,HPAConfigurableTolerance=true"
CONTROLLER_MANAGER_OPTIONS = [
    f"--node-monitor-grace-period={UPSTREAM_GRACE_SECONDS}s",
    "--node-monitor-period=2s",
    "--pvclaimbinder-sync-period=3s",
    # The failed nodes of one scenario must not delay the evictions of another scenario.
    "--node-eviction-rate=100",
    "--secondary-node-eviction-rate=100",
    "--large-cluster-size-threshold=0",
]


class ControlPlane:
    def __init__(self, url: str, grace_seconds: int) -> None:
        self.cluster = Cluster(url, TOKEN)
        self.nodes, self.metrics = FakeNodes(self.cluster, grace_seconds), FakeMetricsApi(self.cluster)

    def register_apis(self) -> None:
        scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"scale": scale}}
        names = {"kind": "Database", "plural": "databases"}
        spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]}
        self.cluster.create("CustomResourceDefinition", "", "databases.example.com", {"spec": spec})
        paths = api_path("Database"), api_path("Namespace", name="default")
        wait_until("the custom kind is served", lambda: all(self.cluster.send("GET", path).is_accepted for path in paths))
        self.metrics.register()

    def prepare_scenarios(self) -> None:
        for value in range(1, 10):
            self.cluster.create("PriorityClass", "", f"p{value}", {"value": value})
        self.cluster.create("PriorityClass", "", "non-preempting", {"value": 9, "preemptionPolicy": "Never"})
        for name in SHARED_NODES:
            self.nodes.add(name, {"topology.kubernetes.io/zone": name}, {}, {})
        node_path = api_path("Node", name=SHARED_NODES[-1])
        wait_until("the controllers run", lambda: not taints_of(self.cluster.send("GET", node_path).json()))
        self.cluster.start_watches_and_clock()


@contextmanager
def running_bramble(port: int) -> Generator[ControlPlane]:
    with launch.running_bramble(port, TOKEN) as url:
        plane = ControlPlane(url, BRAMBLE_GRACE_SECONDS)
        plane.register_apis()
        plane.prepare_scenarios()
        yield plane


@contextmanager
def running_upstream(programs: Path, port: int) -> Generator[ControlPlane]:
    commands = {
        programs / "kube-scheduler": [FEATURE_GATES],
        programs / "kube-controller-manager": [FEATURE_GATES, *CONTROLLER_MANAGER_OPTIONS],
    }
    with launch.running_upstream(programs, port, TOKEN, FEATURE_GATES, "--enable-priority-and-fairness=false") as url:
        plane = ControlPlane(url, UPSTREAM_GRACE_SECONDS)
        # A running controller manager would discover the new kinds only after 30 seconds.
        plane.register_apis()
        with launch.running_upstream_clients(commands, url, TOKEN):
            plane.prepare_scenarios()
            yield plane
