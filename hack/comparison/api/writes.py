"""The operations that write whole objects. Most requests are dry runs, so each of them finds the same stored object."""

import functools
import operator
from typing import Any

from comparison.api.changes import Change, FieldPath
from comparison.api.session import DRY_RUN, Session
from comparison.client import APPLY_PATCH, JSON_PATCH, MERGE_PATCH, PROTOBUF, STRATEGIC_PATCH, ApiClient

JSON_PATCHES: list[Any] = [
    [{"op": "test", "path": "/metadata/labels/app", "value": "web"}, {"op": "add", "path": "/metadata/labels/a~1b", "value": ""}],
    [{"op": "test", "path": "/metadata/labels/app", "value": "other"}],
    [{"op": "test", "path": "/metadata/missing", "value": None}],
    [{"op": "copy", "from": "/metadata/labels", "path": "/metadata/annotations"}],
    [{"op": "move", "from": "/metadata/labels/app", "path": "/metadata/labels/b"}],
    [{"op": "add", "path": "/metadata/finalizers/-", "value": "example.com/c"}],
    [{"op": "remove", "path": "/metadata/finalizers/-1"}],
    [{"op": "remove", "path": "/metadata/missing"}],
    [{"op": "replace", "path": "/metadata/labels/missing", "value": "x"}],
    [{"op": "replace", "path": "/metadata/name", "value": "other"}],
    [{"op": "add", "path": "/metadata/missing/a", "value": 1}],
    [{"op": "unknown", "path": "/metadata"}],
    {"op": "remove", "path": "/metadata/labels"},
]
STRATEGIC_METADATA_PATCHES: list[Any] = [
    {"finalizers": ["example.com/c"]},
    {"$deleteFromPrimitiveList/finalizers": ["example.com/a"]},
    {"$setElementOrder/finalizers": ["example.com/b", "example.com/a"]},
    {"labels": {"$patch": "replace", "a": "b"}},
    {"labels": {"$patch": "delete"}},
    {"labels": {"$patch": "unknown"}},
    {"labels": {"$retainKeys": ["a"], "a": "b"}},
    {"ownerReferences": [{"name": "without-key"}]},
    {"ownerReferences": [{"$patch": "delete", "uid": "1"}]},
    {"resourceVersion": "1"},
]
FINALIZERS = Change(("metadata", "finalizers"), ["example.com/a", "example.com/b"])
GENERATED_FIELDS: dict[str, list[FieldPath]] = {"Job": [("spec", "selector"), ("spec", "template", "metadata", "labels")]}


def create(session: Session) -> None:
    def post(description: object, document: Any) -> None:
        session.record(description, session.client.send("POST", f"{session.kind.path}?{DRY_RUN}", document))

    original = session.kind.new_object(0)
    post("the sample", original)
    for change in session.spec_changes():
        post(change, change.applied_to(original))
    if "get" in session.kind.verbs:
        with session.stored_object():
            session.send("read the sample", "GET")
            post("an existing name", session.original)


def with_generated_fields(session: Session) -> Any:
    """The original with the immutable fields that the server has added. Upstream refuses each update that lacks them."""
    document, stored = session.original, session.client.require("GET", session.path)
    for path in GENERATED_FIELDS.get(session.kind.name, []):
        document = Change(path, functools.reduce(operator.getitem, path, stored)).applied_to(document)
    return document


def update(session: Session) -> None:
    with session.stored_object():
        document = with_generated_fields(session)
        for change in session.spec_changes():
            session.send(change, "PUT", f"?{DRY_RUN}", session.with_version(change.applied_to(document)))
        session.send("without a version", "PUT", f"?{DRY_RUN}", document)
        outdated = Change(("metadata", "resourceVersion"), "1")
        session.send(outdated, "PUT", f"?{DRY_RUN}", outdated.applied_to(document))
        session.send("what was read", "PUT", "", session.client.require("GET", session.path))
    with session.new_name():
        session.send("a missing object", "PUT", f"?{DRY_RUN}", session.original)


def apply(session: Session) -> None:
    with session.stored_object():
        for change in session.spec_changes():
            query = f"?{DRY_RUN}&fieldManager=first&force=true"
            session.send(change, "PATCH", query, change.applied_to(session.original), APPLY_PATCH)


def merge_patch(session: Session) -> None:
    with session.stored_object():
        for change in session.spec_changes():
            session.send(change, "PATCH", f"?{DRY_RUN}", change.applied_to(session.original), MERGE_PATCH)


def strategic_patch(session: Session) -> None:
    with session.stored_object(FINALIZERS):
        for change in session.spec_changes():
            session.send(change, "PATCH", f"?{DRY_RUN}", change.applied_to(session.original), STRATEGIC_PATCH)
        for patch in session.choose(STRATEGIC_METADATA_PATCHES):
            session.send(patch, "PATCH", f"?{DRY_RUN}", {"metadata": patch}, STRATEGIC_PATCH)


def json_patch(session: Session) -> None:
    with session.stored_object(FINALIZERS):
        for change in session.spec_changes():
            session.send(change, "PATCH", f"?{DRY_RUN}", change.as_json_patch(session.original), JSON_PATCH)
        for patch in session.choose(JSON_PATCHES):
            session.send(patch, "PATCH", f"?{DRY_RUN}", patch, JSON_PATCH)


def two_managers(session: Session) -> None:
    """Two managers write in turn. The second one changes a field, loses it, takes it again and gives it up."""
    for index, change in enumerate(session.spec_changes(divisor=8)):
        with session.new_name():
            original, changed = session.original, change.applied_to(session.original)
            nothing = {
                **{key: original[key] for key in ("apiVersion", "kind")},
                "metadata": {"name": original["metadata"]["name"]},
            }
            steps = [
                ("first creates", "first", original, APPLY_PATCH),
                ("second applies", "second", changed, APPLY_PATCH)
                if index % 2
                else ("editor patches", "editor", changed, MERGE_PATCH),
                ("first applies again", "first", original, APPLY_PATCH),
                ("first forces", "first&force=true", original, APPLY_PATCH),
                ("second forces", "second&force=true", changed, APPLY_PATCH),
                ("second omits the change", "second", original, APPLY_PATCH),
                ("first gives up all fields", "first", nothing, APPLY_PATCH),
            ]
            for step, manager, document, content_type in steps:
                session.send(f"{change}: {step}", "PATCH", f"?fieldManager={manager}", document, content_type)


def protobuf(session: Session) -> None:
    """One server encodes an object in its answer to a dry run, and another decodes these bytes in a second dry run. With
    kube-apiserver as the other side, this needs no schema."""
    path = f"{session.kind.path}?{DRY_RUN}"

    def transfer(description: str, document: Any, encoder: ApiClient, decoder: ApiClient) -> None:
        encoded = encoder.send("POST", path, document, accept=PROTOBUF)
        if encoded.is_accepted:
            session.record(description, decoder.send("POST", path, encoded.content, PROTOBUF))

    original = session.kind.new_object(0)
    if session.kind.name == "Service":
        # In a dry run, upstream answers with a cluster IP that it does not accept.
        original["spec"].update(type="ClusterIP", clusterIP="None")
    if session.kind.definition:
        session.record("a custom kind", session.client.send("GET", session.kind.path, accept=PROTOBUF))
        return
    for change in [FINALIZERS, *session.spec_changes(divisor=4)]:
        transfer(f"{change}: request", change.applied_to(original), session.upstream, session.client)
        transfer(f"{change}: response", change.applied_to(original), session.client, session.upstream)
