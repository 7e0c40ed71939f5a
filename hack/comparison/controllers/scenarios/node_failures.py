"""Nodes that become silent or report faults, and then return or are given up."""

from comparison.controllers import steps
from comparison.controllers.objects import HOSTNAME_LABEL
from comparison.controllers.scenarios.builders import Dice, create_service, create_workload, pod_template, prefer_nodes
from comparison.controllers.steps import MAIN, ScenarioStep, Stages

FAILURE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


def create_application(dice: Dice, namespace: str, kind: str) -> ScenarioStep:
    # A replacement must have one best node, also while the failed node returns.
    template = pod_template(pool=namespace, affinity=prefer_nodes(HOSTNAME_LABEL, f"{namespace}-n1"))
    if dice.chance(0.75):
        toleration = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": dice.pick(2, 2, 2, 3600, None)}
        template["spec"]["tolerations"] = [{"key": key, **toleration} for key in FAILURE_TAINTS]
    if kind == "Pod":
        return steps.create(kind, MAIN, template)
    if kind == "DaemonSet":
        return create_workload(kind, template=template)
    return create_workload(kind, template=template, replicas=dice.pick(1, 2))


def node_changes(dice: Dice) -> Stages:
    if dice.chance(0.8):
        yield [steps.add_node(1)]
    if dice.chance(0.4):
        yield [steps.report_node(0, {dice.pick("MemoryPressure", "DiskPressure", "PIDPressure"): "True"})]
    recovery = [steps.report_node(0, {}), steps.make_pods_ready()]
    if dice.chance(0.3):
        yield [steps.report_node(0, {"Ready": "False"})]
        yield recovery
    else:
        yield [steps.silence_node(0)]
        yield dice.pick(recovery, recovery, [steps.remove_node(0)], [steps.taint_node(0, "node.kubernetes.io/out-of-service")])


def node_failure(dice: Dice, namespace: str) -> Stages:
    """All pods start on the node that will fail. Most scenarios have a second node that can take them."""
    kind = dice.pick("Deployment", "Deployment", "StatefulSet", "DaemonSet", "Pod")
    yield [steps.add_node(0), create_service(), create_application(dice, namespace, kind)]
    for changes in node_changes(dice):
        yield [*changes, steps.touch(kind)] if kind == "DaemonSet" else changes
