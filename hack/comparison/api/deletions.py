"""The operation that deletes objects: propagation, preconditions, grace periods and finalizers."""

from typing import Any

from comparison.api.answers import BACKGROUND_STATUS_KINDS
from comparison.api.changes import Change
from comparison.api.session import DRY_RUN, Session
from comparison.client import MERGE_PATCH, RUN

OPTIONS: list[Any] = [
    {},
    *({"propagationPolicy": policy} for policy in ("Background", "Foreground", "Orphan", "x")),
    *({"orphanDependents": orphan} for orphan in (False, True)),
    {"orphanDependents": True, "propagationPolicy": "Orphan"},
    *({"gracePeriodSeconds": seconds} for seconds in (0, 5, -1, "x")),
    *({"preconditions": {field: "1"}} for field in ("uid", "resourceVersion")),
    {"dryRun": ["x"]},
]
PATCHES_AFTER_DELETION: list[Any] = [{"finalizers": ["example.com/b"]}, {"deletionTimestamp": None}, {"finalizers": None}]


def delete(session: Session) -> None:
    # Only a pod on a node has a grace period.
    scheduled = [Change(("spec", "nodeName"), "node1")] if session.kind.name == "Pod" else []
    with session.stored_object(*scheduled):
        for options in OPTIONS if scheduled else session.choose(OPTIONS):
            # Upstream ignores the query of a request that has a body.
            session.send(options, "DELETE", f"?{DRY_RUN}", {"dryRun": ["All"], **options})
        session.send("with its UID", "DELETE", "", {"preconditions": {"uid": session.metadata["uid"]}})
    # The server removes a finalizer of a CustomResourceDefinition in the background.
    if session.kind.name == "CustomResourceDefinition":
        return
    with session.stored_object(Change(("metadata", "finalizers"), ["example.com/a"]), *scheduled):
        session.send("with a finalizer", "DELETE")
        for query in (
            "gracePeriodSeconds=5",
            "propagationPolicy=Foreground",
            "gracePeriodSeconds=0&propagationPolicy=Background",
        ):
            session.send(f"again with {query}", "DELETE", f"?{query}")
        for metadata in PATCHES_AFTER_DELETION:
            session.send(f"then patch {metadata}", "PATCH", "", {"metadata": metadata}, MERGE_PATCH)
        session.send("then read", "GET")
    with session.new_name():
        session.send("a missing object", "DELETE")
    if "deletecollection" in session.kind.verbs and session.kind.name not in BACKGROUND_STATUS_KINDS:
        with session.stored_object(Change(("metadata", "labels", "run"), RUN)):
            session.record("a collection", session.client.send("DELETE", f"{session.kind.path}?labelSelector=run%3D{RUN}"))
            session.send("read after the collection", "GET")
