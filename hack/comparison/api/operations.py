"""Lists the operations, and runs them for one kind on one server."""

from collections.abc import Callable

from comparison.api import deletions, subresources, writes
from comparison.api.catalog import Kind
from comparison.api.session import Recording, Session
from comparison.client import ApiClient

OPERATIONS: dict[str, Callable[[Session], None]] = {
    "create": writes.create,
    "update": writes.update,
    "apply": writes.apply,
    "merge-patch": writes.merge_patch,
    "strategic-patch": writes.strategic_patch,
    "json-patch": writes.json_patch,
    "two-managers": writes.two_managers,
    "protobuf": writes.protobuf,
    "status": subresources.status,
    "scale": subresources.scale,
    "subresources": subresources.other_subresources,
    "delete": deletions.delete,
}


def record_answers(client: ApiClient, upstream: ApiClient, kind: Kind, operations: list[str], seed: int, size: int) -> Recording:
    session = Session(client, upstream, kind, seed, size)
    with session.prepared_server():
        for operation in operations:
            # Reviews are not stored, so they can only be created.
            if operation == "create" or "get" in kind.verbs:
                session.operation = operation
                OPERATIONS[operation](session)
    return session.answers
