"""The filters, scores and preemption of the scheduler."""

import itertools

from comparison.controllers import steps
from comparison.controllers.objects import HOSTNAME_LABEL, TWIN_LABEL, Json
from comparison.controllers.scenarios.builders import (
    APP_LABELS,
    APP_SELECTOR,
    PREFERRED,
    REQUIRED,
    Dice,
    create_budget,
    create_service,
    create_workload,
    match_expression,
    pod_template,
    prefer_nodes,
    requests,
)
from comparison.controllers.steps import ScenarioStep, Stages


def constrained_pod(dice: Dice, namespace: str, zone_label: str) -> Json:
    def pod_term() -> Json:
        selector = dice.pick(APP_SELECTOR, {"matchLabels": {"app": "b"}}, match_expression("app", "In", "a", "b"))
        key = dice.pick(HOSTNAME_LABEL, zone_label)
        return {"labelSelector": selector, "topologyKey": key, **dice.some(0.2, matchLabelKeys=["rev"])}

    def memory() -> Json:
        return requests(memory=dice.pick("100Mi", "300Mi", "512Mi"))

    node_terms = [
        match_expression("disk", "Exists"),
        match_expression("disk", "DoesNotExist"),
        match_expression(zone_label, "NotIn", "x"),
        match_expression("cores", "Gt", "2"),
    ]
    affinity = dice.some(
        0.25,
        nodeAffinity={REQUIRED: {"nodeSelectorTerms": dice.sample(node_terms, dice.pick(1, 2))}},
        podAffinity={REQUIRED: [pod_term() for _ in range(dice.pick(1, 1, 2))]},
        podAntiAffinity={REQUIRED: [pod_term()]},
    )
    spread = {**pod_term(), "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    spread |= dice.some(0.25, minDomains=3, nodeTaintsPolicy="Honor")
    ports = [{"containerPort": 53, "hostPort": 53, **dice.some(0.4, protocol="UDP", hostIP=dice.pick("127.0.0.1", "127.0.0.2"))}]
    init_containers = [
        {"name": name, "image": "v1", **memory(), **dice.some(0.5, restartPolicy="Always"), **dice.some(port_chance, ports=ports)}
        for name, port_chance in (("i0", 0), ("i1", 0.2))
    ]
    toleration = dice.pick(
        {"operator": "Exists"},
        {"key": "t", "value": dice.pick("1", "2")},
        {"key": "t", "operator": "Exists", "effect": "NoSchedule"},
    )
    spec = dice.some(0.35, topologySpreadConstraints=[spread], initContainers=init_containers, tolerations=[toleration])
    container = memory() | dice.some(0.3, ports=ports)
    labels = {"app": dice.pick("a", "a", "b"), "rev": dice.pick("1", "2")}
    return pod_template(container, labels, namespace, affinity=affinity, **spec)


def feasible_nodes(dice: Dice, namespace: str) -> Stages:
    # The nodes of other scenarios must not form domains.
    zone_label = f"zone-{namespace}"

    def add_node(index: int) -> ScenarioStep:
        labels = {
            "cores": dice.pick("2", "4"),
            **dice.some(0.85, **{zone_label: dice.pick("x", "y")}),
            **dice.some(0.5, disk="ssd"),
        }
        memory, effect = dice.pick("1Gi", "2Gi"), dice.pick("NoSchedule", "NoExecute", "PreferNoSchedule")
        return steps.add_node(index, labels, memory, **dice.some(0.2, taints=[{"key": "t", "value": "1", "effect": effect}]))

    yield [add_node(index) for index in range(3)]
    for index in itertools.count():
        yield [steps.find_feasible_nodes(f"p{index}", constrained_pod(dice, namespace, zone_label), dice.randrange(6))]


def preemption(dice: Dice, namespace: str) -> Stages:
    """Two nearly full nodes. All priorities differ, so that the victims are unique."""
    yield [steps.add_node(index, memory="1000Mi") for index in range(2)]
    sizes = [size for _ in range(2) for size in dice.pick((300, 300, 300), (500, 200, 200), (100, 400, 500))]
    priorities = dice.sample(range(1, 10), 9)
    creations: list[ScenarioStep] = []
    for index, size in enumerate(sizes):
        labels, node = {"app": dice.pick("a", "b", "c")}, f"{namespace}-n{index // 3}"
        pod = pod_template(requests(memory=f"{size}Mi"), labels, nodeName=node, priorityClassName=f"p{priorities.pop()}")
        creations.append(steps.create("Pod", f"p{index}", pod))
    yield creations
    yield [create_budget(minAvailable=dice.pick(0, 1, 2))]
    affinity = {"podAntiAffinity": {REQUIRED: [{"labelSelector": {"matchLabels": {"app": "b"}}, "topologyKey": HOSTNAME_LABEL}]}}
    for priority in sorted(priorities):
        container, spec = requests(memory=dice.pick("400Mi", "600Mi", "900Mi")), dice.some(0.3, affinity=affinity)
        spec["priorityClassName"] = "non-preempting" if priority == max(priorities) and dice.chance(0.2) else f"p{priority}"
        yield [steps.create("Pod", f"new{priority}", pod_template(container, {"app": "new"}, namespace, **spec))]


def placement(dice: Dice, namespace: str) -> Stages:
    """One large node and two small nodes. Compares how many pods each gets, also after rollouts."""
    yield [steps.add_node(0, {"size": "large"}, "8Gi"), *(steps.add_node(index, {TWIN_LABEL: "true"}, "1Gi") for index in (1, 2))]
    term = {"labelSelector": APP_SELECTOR, "topologyKey": HOSTNAME_LABEL}
    preference = dice.pick(
        *[Json(), {"affinity": prefer_nodes("size", "large")}] * 2,
        {"affinity": {"podAntiAffinity": {PREFERRED: [{"weight": 100, "podAffinityTerm": term}]}}},
        {"topologySpreadConstraints": [{**term, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}]},
    )
    yield [create_service(APP_LABELS if dice.chance(0.75) else None)]
    template = pod_template(requests(memory=dice.pick("128Mi", "400Mi")), pool=namespace, **preference)
    yield [create_workload("Deployment", replicas=1, template=template)]
    yield from ([steps.set_image("Deployment", image)] for image in ("v2", "v3")[: dice.randrange(3)])
    yield from ([steps.set_spec("Deployment", replicas=count)] for count in (2, 3))
