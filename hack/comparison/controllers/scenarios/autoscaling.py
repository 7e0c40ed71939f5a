"""HorizontalPodAutoscalers."""

from comparison.controllers import steps
from comparison.controllers.fakes.metrics import EXTERNAL_METRIC
from comparison.controllers.objects import Json
from comparison.controllers.scenarios.builders import Dice, create_workload, pod_template, requests
from comparison.controllers.steps import MAIN, Stages

AUTOSCALER = "HorizontalPodAutoscaler"


def random_metrics(dice: Dice) -> list[Json]:
    utilization = {"type": "Utilization", "averageUtilization": dice.pick(50, 80)}
    queue_length = {"type": "AverageValue", "averageValue": "70"}
    metrics: list[Json] = [
        {"type": "Resource", "resource": {"name": "cpu", "target": utilization}},
        {"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "90Mi"}}},
        {"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c", "target": utilization}},
        {"type": "External", "external": {"metric": {"name": EXTERNAL_METRIC}, "target": queue_length}},
    ]
    return dice.sample(metrics, dice.pick(1, 1, 2))


def random_scaling_rules(dice: Dice) -> Json:
    """Each period ends before the next sync or after the scenario, so that the result does not depend on timing."""
    limits = dice.sample([("Pods", 2), ("Percent", 50), ("Percent", 100)], dice.pick(1, 2))
    period = dice.pick(1, 1800)
    return {
        "stabilizationWindowSeconds": dice.pick(0, 0, 0, 0, 3600),
        "policies": [{"type": kind, "value": value, "periodSeconds": period} for kind, value in limits],
        **dice.some(0.25, selectPolicy=dice.pick("Min", "Min", "Disabled"), tolerance="0.3"),
    }


def autoscaler(dice: Dice, _namespace: str) -> Stages:
    kind = dice.pick("Deployment", "Deployment", "StatefulSet")
    loads = [steps.set_load(load) for load in dice.sample([24, 108, 168, 264, 600], 3)]
    template = pod_template(requests(cpu="100m") if dice.chance(0.85) else None)
    yield [create_workload(kind, replicas=dice.pick(1, 2, 3), template=template), loads.pop()]
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": kind, "name": MAIN},
        "minReplicas": dice.pick(1, 1, 2),
        "maxReplicas": dice.pick(3, 6),
        "metrics": random_metrics(dice),
        **dice.some(0.7, behavior={"scaleUp": random_scaling_rules(dice), "scaleDown": random_scaling_rules(dice)}),
    }
    yield [steps.create(AUTOSCALER, MAIN, {"spec": spec})]
    yield [steps.set_kubelet(starts_ready=dice.chance(0.75)), loads.pop()]
    faults = steps.set_load(None), steps.set_spec(kind, replicas=0), steps.delete(kind, MAIN)
    yield [dice.pick(loads.pop(), steps.set_spec(AUTOSCALER, maxReplicas=2), steps.set_spec(AUTOSCALER, minReplicas=3), *faults)]
