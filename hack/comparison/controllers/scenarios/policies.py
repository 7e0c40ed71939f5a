"""Disruption budgets, quotas and the propagation policies of deletions."""

import itertools

from comparison.controllers import steps
from comparison.controllers.objects import Json
from comparison.controllers.scenarios.builders import (
    Dice,
    claim,
    controlled_by,
    create_budget,
    create_workload,
    pod_template,
    requests,
)
from comparison.controllers.steps import MAIN, ScenarioStep, Stages


def budget(dice: Dice, _namespace: str) -> Stages:
    kind, count = dice.pick(*["Deployment"] * 3, "StatefulSet", "StatefulSet", "Database", "Pod"), dice.pick(2, 3, 4)

    def limit() -> Json:
        fields = "minAvailable", "maxUnavailable"
        return {**dict.fromkeys(fields), dice.choice(fields): dice.pick(1, 1, 2, "50%", "25%")}

    def create_pods(owners: list[Json]) -> list[ScenarioStep]:
        return [steps.create("Pod", f"p{index}", pod_template(), owners) for index in range(count)]

    workload = create_workload(kind, replicas=count)
    yield {"Pod": create_pods([]), "Database": [workload, *create_pods(controlled_by(kind))]}.get(kind, [workload])
    yield [create_budget(**limit(), **dice.some(0.3, unhealthyPodEvictionPolicy="AlwaysAllow"))]
    while True:
        changes = [dice.change_pod("evict"), dice.change_pod("evict"), dice.change_pod("unready", "ready")]
        changes.append(steps.set_spec("PodDisruptionBudget", **limit()))
        if kind in ("Deployment", "StatefulSet"):
            changes += [dice.set_image(kind), steps.set_spec(kind, replicas=dice.pick(1, 3, 5))]
        yield [steps.set_kubelet(starts_ready=dice.chance(0.7)), dice.choice(changes), steps.touch("PodDisruptionBudget")]


def quota(dice: Dice, _namespace: str) -> Stages:
    scope = dice.pick(None, None, None, "NotTerminating", "Terminating", "NotBestEffort")
    hard = {"pods": "3"} | dice.some(0.5, **{"requests.cpu": "1", "requests.memory": "1Gi", "limits.memory": "1500Mi"})
    if not scope:
        limits = {"requests.storage": "3Gi", "services.nodeports": "1", "count/pods": "4", "count/databases.example.com": "1"}
        hard |= dice.some(0.6, **limits)
    yield [steps.create("ResourceQuota", MAIN, {"spec": {"hard": hard, "scopes": [scope] if scope else None}})]
    for index in itertools.count():
        container = requests(cpu=dice.pick("100m", "0.5"), memory=dice.pick("128Mi", "256Mi"))
        container["resources"] |= dice.some(0.8, limits={"memory": "512Mi"})
        init_container = {"name": "i", "image": "v1", **container, **dice.some(0.5, restartPolicy="Always")}
        options = dice.some(0.3, activeDeadlineSeconds=9999, initContainers=[init_container])
        pod = steps.create("Pod", f"p{index}", pod_template(container, restartPolicy="Never", **options))
        other = dice.pick(
            steps.create("PersistentVolumeClaim", f"o{index}", claim("none", "2Gi")),
            steps.create("Database", f"o{index}", {}),
            steps.create("Service", f"o{index}", {"spec": {"type": "NodePort", "ports": [{"port": 80}]}}),
        )
        yield [dice.pick(pod, pod, dice.change_pod("delete", "exit 0"), other)]


def garbage(dice: Dice, _namespace: str) -> Stages:
    objects = [(dice.pick("ConfigMap", "Database"), f"o{index}") for index in range(6)]
    creations: list[ScenarioStep] = []
    for index, (kind, name) in enumerate(objects):
        owners: list[Json] = [
            {"kind": owner_kind, "name": owner, "blockOwnerDeletion": dice.chance(0.7)}
            for owner_kind, owner in dice.sample(objects[:index], min(index, dice.pick(1, 1, 2)))
        ]
        creations.append(steps.create(kind, name, {"metadata": dice.some(0.3, finalizers=["example.com/hold"])}, owners))
    yield creations
    for kind, name in dice.sample(objects[:4], 3):
        yield [steps.delete(kind, name, dice.pick("Background", "Foreground", "Orphan"))]
        yield [steps.patch(*dice.choice(objects), {"metadata": {"finalizers": None}})]
