"""Random choices, and the parts of objects that several families of scenarios use."""

import random
from typing import Any

from comparison.controllers.objects import BROKEN_IMAGE, Json
from comparison.controllers.steps import MAIN, ScenarioStep, Stages, change_pod, create, set_image, set_kubelet

APP_LABELS: Json = {"app": MAIN}
APP_SELECTOR: Json = {"matchLabels": APP_LABELS}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


class Dice(random.Random):
    def pick(self, *values: Any) -> Any:
        return self.choice(values)

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def some(self, probability: float, /, **fields: Any) -> Json:
        """Keeps each field with this probability."""
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def change_pod(self, *actions: str) -> ScenarioStep:
        return change_pod(self.choice(actions), self.randrange(60))

    def set_image(self, kind: str) -> ScenarioStep:
        """An image that the workload had before makes this a rollback."""
        return set_image(kind, self.pick("v1", "v2", "v3", "v4", BROKEN_IMAGE, BROKEN_IMAGE))

    def with_slow_stop(self, step: ScenarioStep) -> Stages:
        """Sometimes also compares the state in which deleted pods have not ended yet."""
        if self.chance(0.25):
            yield [set_kubelet(stops_pods=False), step]
            yield [set_kubelet(stops_pods=True)]
        else:
            yield [step]


def pod_template(container: Json | None = None, labels: Json = APP_LABELS, pool: str = "", **spec: Any) -> Json:
    """`pool` is the namespace on whose nodes the pod runs. Without a pool, the pod skips the scheduler."""
    placement: Json = {"nodeSelector": {"pool": pool}} if pool else {"nodeName": "shared"}
    containers = [{"name": "c", "image": "v1", **(container or {})}]
    spec = {"containers": containers, "automountServiceAccountToken": False, **placement, **spec}
    return {"metadata": {"labels": labels}, "spec": spec}


def create_workload(kind: str, **spec: Any) -> ScenarioStep:
    return create(kind, MAIN, {"spec": {"selector": APP_SELECTOR, "template": pod_template(), **spec}})


def create_service(selector: Json | None = APP_LABELS, **spec: Any) -> ScenarioStep:
    return create("Service", MAIN, {"spec": {"selector": selector, "ports": [{"port": 80}], **spec}})


def create_budget(**spec: Any) -> ScenarioStep:
    return create("PodDisruptionBudget", MAIN, {"spec": {"selector": APP_SELECTOR, **spec}})


def controlled_by(kind: str) -> list[Json]:
    return [{"kind": kind, "name": MAIN, "controller": True}]


def rolling_update(surge: int | str, unavailable: int | str) -> Json:
    return {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}


def requests(**amounts: str) -> Json:
    return {"resources": {"requests": amounts}}


def claim(storage_class: str, size: str = "1Gi", mode: str = "ReadWriteOnce", **spec: Any) -> Json:
    return {"spec": {"storageClassName": storage_class, "accessModes": [mode], **requests(storage=size), **spec}}


def match_expression(key: str, operator: str, *values: str) -> Json:
    return {"matchExpressions": [{"key": key, "operator": operator, "values": list(values)}]}


def prefer_nodes(label: str, value: str) -> Json:
    return {"nodeAffinity": {PREFERRED: [{"weight": 100, "preference": match_expression(label, "In", value)}]}}
