"""Deployments, ReplicaSets, StatefulSets and DaemonSets."""

import itertools

from comparison.controllers import steps
from comparison.controllers.objects import BROKEN_IMAGE, TWIN_LABEL, Json
from comparison.controllers.scenarios.builders import Dice, claim, create_workload, pod_template, rolling_update
from comparison.controllers.steps import MAIN, ScenarioStep, Stages


def deployment(dice: Dice, _namespace: str) -> Stages:
    kind = "Deployment"
    rolling = rolling_update(*dice.pick(("25%", "25%"), ("25%", "25%"), (1, 0), (0, 1), ("100%", 0), (2, "50%"), (0, "10%")))
    replicas, strategy = dice.pick(1, 1, 2, 3, 5), dice.pick(rolling, rolling, rolling, {"type": "Recreate"})
    yield [create_workload(kind, replicas=replicas, strategy=strategy, **dice.some(0.4, revisionHistoryLimit=dice.pick(0, 1, 2)))]
    is_paused = False
    while True:
        if dice.chance(0.4 if is_paused else 0.08):
            is_paused = not is_paused
            yield [steps.set_spec(kind, paused=is_paused)]
        scale = steps.set_spec(kind, replicas=dice.pick(0, 1, 2, 4, 6))
        cause = steps.patch(kind, MAIN, {"metadata": {"annotations": {"kubernetes.io/change-cause": str(dice.randrange(99))}}})
        rare = dice.pick(cause, steps.set_spec(kind, minReadySeconds=1), dice.change_pod("relabel"), dice.change_pod("exit 1"))
        updates = [dice.set_image(kind) for _ in range(3)]
        step = dice.pick(*updates, scale, scale, dice.change_pod("ready"), dice.change_pod("unready", "delete"), rare)
        yield [steps.set_kubelet(starts_ready=dice.chance(0.7)), step]


def scale_down(dice: Dice, _namespace: str) -> Stages:
    """A ReplicaSet adopts five pods, no two of which tie in cost, readiness and node, and then shrinks."""
    variants = list(itertools.product((("v1", "shared"), (BROKEN_IMAGE, "other"), ("v1", None)), ("-5", "0", "7")))
    creations: list[ScenarioStep] = []
    for index, ((image, node), cost) in enumerate(dice.sample(variants, 5)):
        pod = pod_template({"image": image}, nodeName=node, schedulerName="none")
        pod["metadata"]["annotations"] = {"controller.kubernetes.io/pod-deletion-cost": cost}
        creations.append(steps.create("Pod", f"p{index}", pod))
    yield creations
    yield [create_workload("ReplicaSet", replicas=5)]
    yield from ([steps.set_spec("ReplicaSet", replicas=count)] for count in (4, dice.pick(3, 2), 1))
    yield [steps.delete("ReplicaSet", MAIN, dice.pick("Orphan", "Foreground"))]


def stateful_set(dice: Dice, _namespace: str) -> Stages:
    kind = "StatefulSet"

    def retention() -> Json:
        policy = {event: dice.pick("Retain", "Delete") for event in ("whenDeleted", "whenScaled")}
        return {"persistentVolumeClaimRetentionPolicy": policy}

    creation = create_workload(
        kind,
        replicas=dice.pick(1, 2, 3),
        serviceName=MAIN,
        volumeClaimTemplates=[{"metadata": {"name": "d"}, **claim("none")}],
        **retention(),
        **dice.some(0.4, podManagementPolicy="Parallel"),
        **dice.some(0.2, updateStrategy={"type": "OnDelete"}, ordinals={"start": 1}, revisionHistoryLimit=1),
    )
    yield [creation]
    while True:
        if dice.chance(0.1):
            # With Orphan, this is how people change the size of the claims.
            yield [steps.delete(kind, MAIN, dice.pick("Orphan", "Orphan", "Background", "Foreground"))]
            yield [creation]
        partition = {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": dice.pick(0, 1, 2)}}}
        setting = steps.set_spec(
            kind, **dice.pick(partition, partition, retention(), {"ordinals": {"start": dice.pick(0, 1, 2)}})
        )
        scale = steps.set_spec(kind, replicas=dice.randrange(5))
        updates = dice.set_image(kind), dice.set_image(kind)
        pod_change = dice.change_pod("delete", "delete", "unready", "ready", "exit 1")
        yield from dice.with_slow_stop(dice.pick(*updates, scale, setting, pod_change))


def daemon_set(dice: Dice, namespace: str) -> Stages:
    """The nodes differ, and upstream updates them in a random order. So a broken image goes to all nodes or to none."""
    kind = "DaemonSet"
    yield [steps.add_node(index) for index in range(3)]
    limits = dice.pick((0, 1), (1, 0), (0, "100%"), ("100%", 0))
    strategy = dice.pick(*[rolling_update(*limits)] * 3, {"type": "OnDelete"})
    images = ["v1", "v2", "v3"] + [BROKEN_IMAGE] * ("100%" in limits)
    toleration = {"key": "t", "operator": "Exists", **dice.some(0.5, effect="NoSchedule")}
    template = pod_template(pool=namespace, **dice.some(0.3, tolerations=[toleration]))
    yield [create_workload(kind, template=template, updateStrategy=strategy, **dice.some(0.3, revisionHistoryLimit=1))]
    while True:
        change = dice.pick(
            {"spec": {"taints": [{"key": "t", "effect": dice.pick("NoSchedule", "NoSchedule", "NoExecute")}]}},
            {"spec": {"taints": None}},
            {"spec": {"unschedulable": True}},
            {"metadata": {"labels": {"pool": dice.pick(namespace, "none")}}},
        )
        node_change = [steps.patch("Node", f"{namespace}-n{dice.randrange(3)}", change), steps.touch(kind)]
        yield dice.pick(
            [steps.set_image(kind, dice.choice(images))], node_change, [dice.change_pod("delete", "unready", "exit 1")]
        )


def daemon_rollout(dice: Dice, namespace: str) -> Stages:
    """A rollout on interchangeable nodes stops halfway, is disturbed, and is then completed, corrected or undone."""
    kind, twin, node_count = "DaemonSet", {TWIN_LABEL: "true"}, dice.pick(3, 4)
    has_surge = dice.chance(0.5)

    def strategy() -> Json:
        limit = dice.pick(1, 1, 2, "30%", "50%")
        return rolling_update(limit, 0) if has_surge else rolling_update(0, limit)

    yield [steps.add_node(index, twin) for index in range(node_count)]
    yield [create_workload(kind, template=pod_template(pool=namespace), updateStrategy=strategy())]
    yield [steps.set_kubelet(starts_ready=False), steps.set_image(kind, dice.pick("v2", "v2", BROKEN_IMAGE))]
    disturbances = [dice.change_pod(action) for action in ("ready", "ready", "unready", "delete", "exit 1")]
    disturbances += [steps.add_node(node_count, twin), steps.set_spec(kind, updateStrategy=strategy())]
    yield from ([step] for step in dice.sample(disturbances, 3))
    if dice.chance(0.4):
        yield [steps.set_image(kind, "v1")]
    yield [steps.set_kubelet(starts_ready=True), steps.make_pods_ready(), steps.set_image(kind, dice.pick("v1", "v2", "v3"))]
