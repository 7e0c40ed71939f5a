"""Generates changes of single fields from a schema: to null, to the zero value, and to plausible and wrong values."""

import copy
import json
import random
from collections.abc import Iterator
from typing import Any, NamedTuple

from comparison.api.catalog import Kind

# The names of fields, and 0 for the first item of a list.
FieldPath = tuple[str | int, ...]

MAX_DEPTH = 12
PAST_TIME = "2020-01-02T03:04:05Z"
OWNER = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": "1"}
METADATA_VALUES: dict[str, list[Any]] = {
    "labels": [None, {}, {"a": "b"}, {"a": ""}, {"app": None}, {"a": "not valid"}],
    "annotations": [None, {}, {"a": "b"}, {"not valid": ""}],
    "finalizers": [None, [], ["example.com/a"], ["x"], ["orphan", "foregroundDeletion"]],
    "ownerReferences": [[], [OWNER], [{**OWNER, "controller": False}], [{**OWNER, "uid": ""}]],
    "creationTimestamp": [None, PAST_TIME],
    "deletionTimestamp": [None, PAST_TIME],
    "deletionGracePeriodSeconds": [0, 1],
    "generateName": ["", "x-"],
    "generation": [0, 7],
    "managedFields": [None, [], [{}]],
    "namespace": ["", "x"],
    "uid": ["", "x"],
    "unknown": [1],
}
TEMPLATE_METADATA_FIELDS = ("labels", "annotations", "creationTimestamp")
# Bramble does not mount these volumes. Their fields would be a third of all fields of a pod.
UNSUPPORTED_VOLUMES = {
    *("awsElasticBlockStore", "azureDisk", "azureFile", "cephfs", "cinder", "fc", "flexVolume", "flocker", "gcePersistentDisk"),
    *("gitRepo", "glusterfs", "iscsi", "photonPersistentDisk", "portworxVolume", "quobyte", "rbd", "scaleIO", "storageos"),
    "vsphereVolume",
}


class Change(NamedTuple):
    path: FieldPath
    value: Any

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))}={json.dumps(self.value)}"

    def applied_to(self, original: Any) -> Any:
        """Returns a changed copy. Missing parents of the field are created."""
        result = parent = copy.deepcopy(original)
        for key, child_key in zip(self.path, self.path[1:], strict=False):
            if key != 0 and not parent.get(key):
                parent[key] = [{}] if child_key == 0 else {}
            parent = parent[key]
        parent[self.path[-1]] = self.value
        return result

    def as_json_patch(self, original: Any) -> Any:
        """Returns a JSON patch that adds the first missing parent, or else replaces or removes the field."""
        old, new, pointer = original, self.applied_to(original), ""
        for key in self.path:
            new, pointer = new[key], f"{pointer}/{key}"
            if key != 0 and not old.get(key):
                return [{"op": "add", "path": pointer, "value": new}]
            old = old[key]
        return [{"op": "remove", "path": pointer} if new is None else {"op": "replace", "path": pointer, "value": new}]


def resolve(kind: Kind, schema: Any) -> Any:
    """Follows a reference. The result has the name of the type as its title."""
    reference = next((part["$ref"] for part in [schema, *schema.get("allOf", [])] if "$ref" in part), None)
    return {**kind.components[reference.rsplit("/")[-1]], "title": reference.rsplit(".")[-1]} if reference else schema


def field_values(kind: Kind, schema: Any) -> list[Any]:
    """The values for a field, except null."""
    if schema.get("title") in ("Quantity", "IntOrString") or schema.get("x-kubernetes-int-or-string"):
        return [0, 1, "1", "1500m", "50%"]
    match schema.get("type"), schema.get("format"):
        case "string", "date-time":
            return ["2020-01-02T03:04:05.000006Z" if schema.get("title") == "MicroTime" else PAST_TIME]
        case "string", "byte":
            return ["", "eA=="]
        case "string", _:
            return ["", "x", *schema.get("enum", ["Not valid"])[:3]]
        case "integer", _:
            return [0, 1, -1]
        case "number", _:
            return [0, 1.5]
        case "boolean", _:
            return [False, True]
        case "array", _:
            return [[], *([value] for value in field_values(kind, resolve(kind, schema["items"]))[:2])]
        case "object", _ if isinstance(schema.get("additionalProperties"), dict):
            return [{}, *({"cpu": value} for value in field_values(kind, resolve(kind, schema["additionalProperties"]))[:2])]
        case "object", _ if "properties" in schema:
            return [{}]
        case _:
            return [{}, {"a": None, "b": [], "c": {"d": 0}}]


def schema_changes(kind: Kind, schema: Any, path: FieldPath, parent_types: tuple[str, ...]) -> Iterator[Change]:
    # The schema of a CustomResourceDefinition contains itself.
    if len(path) >= MAX_DEPTH or ("title" in schema and schema["title"] in parent_types):
        return
    parent_types = (*parent_types, schema.get("title", ""))
    if schema.get("type") == "array":
        yield from schema_changes(kind, resolve(kind, schema["items"]), (*path, 0), parent_types)
    for name, reference in schema.get("properties", {}).items():
        is_skipped = name in UNSUPPORTED_VOLUMES or (schema.get("title") == "ObjectMeta" and name not in TEMPLATE_METADATA_FIELDS)
        if is_skipped or (not path and name in ("apiVersion", "kind", "metadata")):
            continue
        field = resolve(kind, reference)
        yield from (Change((*path, name), value) for value in [None, *field_values(kind, field)])
        yield from schema_changes(kind, field, (*path, name), parent_types)


def all_changes(kind: Kind) -> list[Change]:
    metadata = [Change(("metadata", name), value) for name, values in METADATA_VALUES.items() for value in values]
    return [*metadata, Change(("unknown",), 1), *schema_changes(kind, kind.schema, (), ())]


def sample_changes(changes: list[Change], seed: str, size: int) -> list[Change]:
    """Prefers fields near the top, or the fields of a Deployment would be lost among those of its pod template. Metadata has the
    same rules in all kinds, so it counts as deep."""
    generator = random.Random(seed)

    def rank(change: Change) -> float:
        return generator.expovariate(1) * (5 if change.path[0] == "metadata" else len(change.path)) ** 2

    return sorted(changes, key=rank)[:size]
