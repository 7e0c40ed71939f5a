"""The operations on subresources. Those that connect to a node or a pod cannot be compared without nodes."""

from typing import Any

from comparison.api.changes import OWNER, Change
from comparison.api.session import DRY_RUN, Session
from comparison.client import APPLY_PATCH, JSON, MERGE_PATCH, STRATEGIC_PATCH

# The method, the query and the content type of each way to write.
WRITES = {
    "update": ("PUT", "", JSON),
    "patch": ("PATCH", "", MERGE_PATCH),
    "apply": ("PATCH", "&fieldManager=first&force=true", APPLY_PATCH),
}
METADATA = {"labels": {"a": "b"}, "annotations": {"a": "b"}, "finalizers": ["example.com/a"], "ownerReferences": [OWNER]}
DEBUGGER = {"name": "debugger", "image": "debugger:1"}
# Changes of the fields for which a subresource exists.
SUBRESOURCE_CHANGES = {
    "approval": [
        Change(("status", "conditions"), [{"type": name, "status": status} for name in names])
        for names, status in [(["Approved"], "True"), (["Denied"], "False"), (["Approved", "Denied"], "True")]
    ],
    "ephemeralcontainers": [
        Change(("spec", "ephemeralContainers"), [{**DEBUGGER, **fields}])
        for fields in list[Any]([{}, {"name": "web"}, {"targetContainerName": "x"}, {"ports": [{"containerPort": 1}]}])
    ],
    "finalize": [Change(("spec", "finalizers"), value) for value in list[Any]([[], ["example.com/a"], ["x"]])],
    "resize": [
        Change(("spec", "containers", 0, "resources", "requests"), value)
        for value in list[Any]([{"cpu": "200m"}, {"cpu": "0"}, {}, {"cpu": "100m", "ephemeral-storage": "1Gi"}])
    ],
}
NODE = {"kind": "Node", "name": "node1"}
# The kind of the object that a client posts to a subresource, and the fields of each request.
POSTED_OBJECTS: dict[str, tuple[str, str, list[Any]]] = {
    "binding": ("v1", "Binding", [{"target": {}}, {"target": {**NODE, "kind": "Pod"}}, {"target": NODE}, {"target": NODE}]),
    "eviction": ("policy/v1", "Eviction", [{"deleteOptions": {"preconditions": {"uid": "x"}}}, {}, {}]),
    "token": (
        "authentication.k8s.io/v1",
        "TokenRequest",
        [
            {"spec": {"audiences": ["a"]}},
            {"spec": {"expirationSeconds": 1}},
            {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "x"}}},
        ],
    ),
}


def write(session: Session, subresource: str, way: str, description: object, document: Any) -> None:
    method, query, content_type = WRITES[way]
    document = session.with_version(document) if way == "update" else document
    session.send(f"{description}: {way} {subresource}", method, f"/{subresource}?{DRY_RUN}{query}", document, content_type)


def write_other_fields(session: Session, subresource: str) -> None:
    """Finds out which fields outside its own a subresource changes."""
    original = session.original
    for way in WRITES:
        write(session, subresource, way, "other metadata", {**original, "metadata": {**original["metadata"], **METADATA}})
        write(session, subresource, way, "no metadata", {**original, "metadata": {"name": original["metadata"]["name"]}})
    for index, change in enumerate(session.spec_changes(divisor=8)):
        write(session, subresource, list(WRITES)[index % len(WRITES)], change, change.applied_to(original))


def status(session: Session) -> None:
    if "status" not in session.kind.subresources:
        return
    with session.stored_object():
        for index, change in enumerate(session.changes(select=lambda change: change.path[0] == "status")):
            write(session, "status", list(WRITES)[index % len(WRITES)], change, change.applied_to(session.original))
        write_other_fields(session, "status")


def scale(session: Session) -> None:
    if "scale" not in session.kind.subresources:
        return
    with session.stored_object():
        session.send("read", "GET", "/scale")
        empty = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": session.original["metadata"]["name"]}}
        for way in WRITES:
            for replicas in (0, 3, -1, None, "x"):
                write(session, "scale", way, f"replicas={replicas}", {**empty, "spec": {"replicas": replicas}})
        for replicas, query, content_type in [
            (2, "editor", MERGE_PATCH),
            (3, "first", APPLY_PATCH),
            (4, "first&force=true", APPLY_PATCH),
            (5, "editor", STRATEGIC_PATCH),
        ]:
            document = {**empty, "spec": {"replicas": replicas}}
            session.send(f"{query} sets {replicas}", "PATCH", f"/scale?fieldManager={query}", document, content_type)
            session.send(f"the object after {query} set {replicas}", "GET")


def other_subresources(session: Session) -> None:
    for subresource in session.kind.subresources:
        if subresource in SUBRESOURCE_CHANGES:
            with session.stored_object():
                for change in SUBRESOURCE_CHANGES[subresource]:
                    for way in WRITES:
                        write(session, subresource, way, change, change.applied_to(session.original))
                write_other_fields(session, subresource)
        if subresource in POSTED_OBJECTS:
            api_version, kind, requests = POSTED_OBJECTS[subresource]
            with session.stored_object():
                metadata = {"name": session.original["metadata"]["name"], "annotations": {"a": "b"}}
                for index, fields in enumerate(requests):
                    document = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}
                    session.send(f"{subresource} {index} {fields}", "POST", f"/{subresource}", document)
                session.send(f"the object after {subresource}", "GET")
