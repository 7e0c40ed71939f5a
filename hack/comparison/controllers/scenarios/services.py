"""The Endpoints and EndpointSlices of Services."""

import itertools

from comparison.controllers import steps
from comparison.controllers.objects import Json
from comparison.controllers.scenarios.builders import APP_LABELS, Dice, create_service, pod_template
from comparison.controllers.steps import MAIN, ScenarioStep, Stages

PORTS: list[Json] = [
    {"name": "web", "port": 80, "targetPort": "web"},
    {"name": "dns", "port": 53, "protocol": "UDP"},
    {"name": "admin", "port": 81, "targetPort": 9000, "appProtocol": "http"},
]


def endpoints(dice: Dice, _namespace: str) -> Stages:
    def ports() -> list[Json]:
        return dice.sample(PORTS, dice.pick(1, 2))

    def create_pod(index: int) -> ScenarioStep:
        container = {"ports": [{"name": dice.pick("web", "web", "other"), "containerPort": dice.pick(8080, 8081)}]}
        node, names = dice.pick("shared", "other"), dice.some(0.5, hostname=f"p{index}", subdomain=MAIN)
        return steps.create("Pod", f"p{index}", pod_template(container, nodeName=node, **names))

    distribution = dice.pick("PreferClose", "PreferSameNode")
    options = dice.some(0.3, clusterIP="None", publishNotReadyAddresses=True, trafficDistribution=distribution)
    yield [create_service(ports=ports(), **options), *map(create_pod, range(3))]
    for index in itertools.count(3):
        selector = dice.pick(APP_LABELS, {"app": "debug"})
        change = dice.pick({"ports": ports()}, {"publishNotReadyAddresses": dice.chance(0.5)}, {"selector": selector})
        subset = {dice.pick("addresses", "notReadyAddresses"): [{"ip": "192.0.2.9"}], "ports": [{"port": 80}]}
        external = [
            steps.create("Service", "nas", {"spec": {"ports": [{"port": 80}]}}),
            steps.create("Endpoints", "nas", {"subsets": [subset]}),
        ]
        pod_change = [
            steps.set_kubelet(stops_pods=dice.chance(0.4)),
            dice.change_pod("delete", "delete", "unready", "ready", "relabel", "exit 0"),
        ]
        yield dice.pick(*[pod_change] * 3, [steps.set_spec("Service", **change)], [create_pod(index)], external)
