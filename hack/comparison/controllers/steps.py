"""The steps of scenarios. What a step returns is compared too."""

import copy
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Concatenate, NamedTuple, ParamSpec

from comparison.client import STRATEGIC_PATCH
from comparison.controllers.fakes.kubelet import PROBE_PREFIX
from comparison.controllers.namespace import ScenarioNamespace
from comparison.controllers.objects import (
    API_VERSIONS,
    BROKEN_IMAGE,
    Json,
    condition_of,
    field_at,
    image_of,
    is_ready,
    is_running,
    name_of,
    taints_of,
    timestamp,
)

# The name of a scenario's workload, and of its Service, budget or autoscaler.
MAIN = "a"
Arguments = ParamSpec("Arguments")


class ScenarioStep(NamedTuple):
    description: str
    run: Callable[[ScenarioNamespace], object]


# The control planes are compared after each list of steps.
Stages = Iterator[list[ScenarioStep]]


def step(function: Callable[Concatenate[ScenarioNamespace, Arguments], object]) -> Callable[Arguments, ScenarioStep]:
    """A call of the decorated function lacks the namespace, and returns a step that can run on each control plane."""

    def bind(*args: Arguments.args, **kwargs: Arguments.kwargs) -> ScenarioStep:
        def run(namespace: ScenarioNamespace) -> object:
            return function(namespace, *args, **kwargs)

        words = [value if isinstance(value, str) else json.dumps(value) for value in args]
        words += [f"{key}={json.dumps(value)}" for key, value in kwargs.items()]
        return ScenarioStep(" ".join([function.__name__, *words]), run)

    return bind


@step
def create(namespace: ScenarioNamespace, kind: str, name: str, body: Json, owners: Sequence[Json] = ()) -> int:
    """`owners` are references without API versions and UIDs."""
    references: list[Json] = []
    for owner in owners:
        uid = field_at(namespace.send("GET", owner["kind"], owner["name"]).json(), "metadata.uid", "gone")
        references.append({**owner, "apiVersion": API_VERSIONS[owner["kind"]], "uid": uid})
    metadata = {**body.get("metadata", {}), "ownerReferences": references}
    return namespace.cluster.create(kind, namespace.name, name, {**body, "metadata": metadata}).code


@step
def patch(namespace: ScenarioNamespace, kind: str, name: str, body: Json) -> int:
    return namespace.send("PATCH", kind, name, body).code


def set_spec(kind: str, **fields: object) -> ScenarioStep:
    return patch(kind, MAIN, {"spec": fields})


@step
def set_image(namespace: ScenarioNamespace, kind: str, image: str) -> int:
    body = {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}}
    return namespace.send("PATCH", kind, MAIN, body, STRATEGIC_PATCH).code


@step
def touch(namespace: ScenarioNamespace, kind: str) -> int:
    """Causes a reconcile, which upstream does not start after every change that matters."""
    namespace.wait_until_quiet(2)
    return namespace.send("PATCH", kind, MAIN, {"metadata": {"annotations": {"touched": timestamp()}}}).code


@step
def delete(namespace: ScenarioNamespace, kind: str, name: str, policy: str = "Background") -> bool:
    return namespace.send("DELETE", kind, name, {"propagationPolicy": policy}).is_accepted


@step
def set_kubelet(namespace: ScenarioNamespace, *, starts_ready: bool = True, stops_pods: bool = True) -> None:
    namespace.kubelet.starts_ready, namespace.kubelet.stops_pods = starts_ready, stops_pods


@step
def set_provisioner(namespace: ScenarioNamespace, *, is_running: bool) -> None:
    namespace.provisioner.is_running = is_running


@step
def set_load(namespace: ScenarioNamespace, load: int | None) -> None:
    namespace.plane.metrics.loads[namespace.name] = load


@step
def change_pod(namespace: ScenarioNamespace, action: str, number: int) -> object:
    """Acts on the running pod that `number` selects."""
    pods = sorted(filter(is_running, namespace.cache.items("Pod")), key=namespace.facts.pod_sort_key)
    if action == "ready":
        pods = [pod for pod in pods if not is_ready(pod) and image_of(pod) != BROKEN_IMAGE]
    if not pods:
        return "no pod"
    pod = pods[number % len(pods)]
    match action.split():
        case ["delete"]:
            return delete("Pod", name_of(pod)).run(namespace)
        case ["evict"]:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name_of(pod)}}
            return namespace.send("POST", "Pod", f"{name_of(pod)}/eviction", eviction).code
        case ["relabel"]:
            return namespace.send("PATCH", "Pod", name_of(pod), {"metadata": {"labels": {"app": "debug"}}}).code
        case ["exit", code]:
            return namespace.kubelet.report(pod, exit_code=int(code))
        case ["restart"]:
            return namespace.kubelet.report(pod, is_ready=True, new_restarts=1)
        case ["ready" | "unready"]:
            return namespace.kubelet.report(pod, is_ready=action == "ready")
        case _:
            raise ValueError(f"there is no action {action}")


@step
def make_pods_ready(namespace: ScenarioNamespace) -> None:
    for pod in namespace.cache.items("Pod"):
        if is_running(pod) and not is_ready(pod) and image_of(pod) != BROKEN_IMAGE:
            namespace.kubelet.report(pod, is_ready=True)


@step
def add_node(namespace: ScenarioNamespace, index: int, labels: Json | None = None, memory: str = "4Gi", **spec: object) -> int:
    capacity = {"memory": memory, f"example.com/n{index}": "99"}
    return namespace.plane.nodes.add(namespace.node_name(index), {"pool": namespace.name, **(labels or {})}, capacity, spec)


@step
def report_node(namespace: ScenarioNamespace, index: int, faults: dict[str, str]) -> int:
    """Reports the conditions of a node, which also ends its silence."""
    namespace.plane.nodes.start_heartbeats(namespace.node_name(index))
    code = namespace.plane.nodes.report(namespace.node_name(index), faults)
    namespace.wait_until_quiet(4)
    return code


@step
def silence_node(namespace: ScenarioNamespace, index: int) -> None:
    name, taint = namespace.node_name(index), "node.kubernetes.io/unreachable:NoExecute"
    namespace.plane.nodes.stop_heartbeats(name)
    namespace.wait_until("the node is unreachable", lambda: taint in taints_of(namespace.cache.get("Node", name)))


@step
def taint_node(namespace: ScenarioNamespace, index: int, key: str) -> int:
    """Adds a taint with the effect NoExecute."""
    node = namespace.cache.get("Node", namespace.node_name(index))
    taints = [*field_at(node, "spec.taints", []), {"key": key, "effect": "NoExecute"}]
    return namespace.send("PATCH", "Node", name_of(node), {"spec": {"taints": taints}}).code


@step
def remove_node(namespace: ScenarioNamespace, index: int) -> None:
    name = namespace.node_name(index)
    namespace.plane.nodes.stop_heartbeats(name)
    namespace.send("DELETE", "Node", name)
    namespace.wait_until("the node's pods are removed", lambda: not namespace.facts.describe_pods_on(name))


@step
def find_feasible_nodes(namespace: ScenarioNamespace, name: str, pod: Json, number: int) -> list[int]:
    """Returns the nodes that take the pod, and leaves the pod on the node that `number` selects among them."""

    def try_node(index: int, pod_name: str) -> bool:
        def verdict() -> str | None:
            return condition_of(namespace.cache.get("Pod", pod_name), "PodScheduled").get("status")

        # Only one node has this resource. An affinity for the node would change the domains of spreading.
        pinned = copy.deepcopy(pod)
        pinned["spec"]["containers"][0]["resources"]["limits"] = {f"example.com/n{index}": "1"}
        namespace.cluster.create("Pod", namespace.name, pod_name, pinned)
        namespace.wait_until("the scheduler has tried the pod", verdict)
        return verdict() == "True"

    feasible: list[int] = []
    for index in range(len(namespace.cache.items("Node"))):
        probe = f"{PROBE_PREFIX}{name}-{index}"
        if try_node(index, probe):
            feasible.append(index)
        namespace.send("DELETE", "Pod", probe, {"gracePeriodSeconds": 0})
        namespace.wait_until_quiet(1)
    if feasible:
        try_node(feasible[number % len(feasible)], name)
    return feasible
