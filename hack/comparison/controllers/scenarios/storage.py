"""The binding, provisioning, protection and release of volumes."""

import itertools

from comparison.controllers import steps
from comparison.controllers.fakes.provisioner import DRIVER
from comparison.controllers.objects import HOSTNAME_LABEL, SELECTED_NODE_ANNOTATION, Json
from comparison.controllers.scenarios.builders import Dice, claim, match_expression, pod_template, prefer_nodes, requests
from comparison.controllers.steps import ScenarioStep, Stages

CLAIM, VOLUME = "PersistentVolumeClaim", "PersistentVolume"


def claim_volume(name: str) -> Json:
    return {"name": "d", "persistentVolumeClaim": {"claimName": name}}


def create_static_volume(dice: Dice, namespace: str, index: int, size: str) -> ScenarioStep:
    term = match_expression(HOSTNAME_LABEL, "In", f"{namespace}-n{dice.pick(0, 0, 0, 1)}")
    spec = {
        "capacity": {"storage": size},
        "storageClassName": f"{namespace}-class",
        "local": {"path": "/mnt/disk"},
        "accessModes": dice.pick(["ReadWriteOnce"], ["ReadWriteOnce"], ["ReadWriteOnce", "ReadWriteMany"]),
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        **dice.some(0.15, claimRef={"namespace": namespace, "name": f"c{index}"}),
    }
    labels = {"disk": dice.pick("ssd", "hdd")}
    return steps.create(VOLUME, f"{namespace}-v{index}", {"metadata": {"labels": labels}, "spec": spec})


def static_volumes(dice: Dice, namespace: str) -> Stages:
    """The sizes of the volumes differ, so that the best match is unique."""
    class_name, mode = f"{namespace}-class", "WaitForFirstConsumer" if dice.chance(0.4) else "Immediate"
    yield [
        *(steps.add_node(index) for index in range(2)),
        steps.create("StorageClass", class_name, {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": mode}),
        *(create_static_volume(dice, namespace, index, f"{size}Gi") for index, size in enumerate(dice.sample([1, 2, 5, 10], 3))),
    ]
    first_node = {HOSTNAME_LABEL: f"{namespace}-n0"}
    for index in itertools.count():
        options = dice.some(0.15, selector={"matchLabels": {"disk": "ssd"}}, mode="ReadWriteMany")
        yield [steps.create(CLAIM, f"c{index}", claim(class_name, dice.pick("500Mi", "1Gi", "2G", "3Gi"), **options))]
        pod = pod_template(pool=namespace, nodeSelector=first_node, volumes=[claim_volume(f"c{index}")], restartPolicy="Never")
        yield [steps.create("Pod", f"p{index}", pod)]
        volume = f"{namespace}-v{dice.randrange(3)}"
        changes = [
            dice.change_pod("exit 0", "delete"),
            steps.delete(CLAIM, f"c{index}"),
            dice.pick(steps.delete(VOLUME, volume), steps.patch(VOLUME, volume, {"spec": {"claimRef": None}})),
        ]
        yield from ([step] for step in changes if dice.chance(0.7))


def provisioning(dice: Dice, namespace: str) -> Stages:
    """A claim or an ephemeral volume of an external provisioner. The class or the provisioner may come late."""
    class_name = f"{namespace}-class"

    def create_pod(name: str, volume: Json) -> ScenarioStep:
        affinity = prefer_nodes(HOSTNAME_LABEL, f"{namespace}-n{dice.randrange(2)}")
        return steps.create("Pod", name, pod_template(pool=namespace, affinity=affinity, volumes=[volume], restartPolicy="Never"))

    topology = {"matchLabelExpressions": [{"key": HOSTNAME_LABEL, "values": [f"{namespace}-n1"]}]}
    storage_class = {
        "provisioner": DRIVER,
        "volumeBindingMode": dice.pick("Immediate", "WaitForFirstConsumer", "WaitForFirstConsumer"),
        "reclaimPolicy": dice.pick("Delete", "Delete", "Retain"),
        **dice.some(0.4, allowVolumeExpansion=True, allowedTopologies=[topology]),
    }
    is_provisioner_late = dice.chance(0.4)
    yield [steps.add_node(0), steps.add_node(1), steps.set_provisioner(is_running=not is_provisioner_late)]
    # The claim of the ephemeral volume `d` of the pod `p0` has this name too.
    name, body = "p0-d", claim(class_name, mode=dice.pick("ReadWriteOnce", "ReadWriteMany", "ReadWriteOncePod"))
    creations = [steps.create("StorageClass", class_name, storage_class)]
    if dice.chance(0.3):
        creations.append(create_pod("p0", {"name": "d", "ephemeral": {"volumeClaimTemplate": body}}))
    else:
        creations += [steps.create(CLAIM, name, body), create_pod("p0", claim_volume(name))]
    yield from ([step] for step in dice.sample(creations, len(creations)))
    if is_provisioner_late:
        if dice.chance(0.5):
            # This is how a provisioner asks the scheduler to choose again.
            yield [steps.patch(CLAIM, name, {"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: None}}})]
        yield [steps.set_provisioner(is_running=True)]
    changes = [
        create_pod("p1", claim_volume(name)),
        steps.patch(CLAIM, name, {"spec": requests(storage="2Gi")}),
        dice.change_pod("exit 0", "delete"),
        steps.delete(CLAIM, name),
    ]
    yield from ([step] for step in dice.sample(changes, 3))
    yield [steps.delete("Pod", "p1"), steps.delete(CLAIM, name), steps.delete("Pod", "p0")]
