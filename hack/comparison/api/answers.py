"""Reduces responses to what two correct servers have in common, and finds the differences between them."""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from comparison.client import Response
from comparison.intended import ABSENT, Difference

# Values that a server chooses. The times in requests are before 2021.
GENERATED_VALUES = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "UID"),
    (re.compile(r'"20(2[1-9]|[3-9]\d)-\d\d-\d\dT[\d:.]+Z"'), '"NOW"'),
    (re.compile(r'"10\.0\.0\.\d+"'), '"CLUSTER-IP"'),
    (re.compile(r'("(nodePort|healthCheckNodePort)":\s*)3\d{4}'), r"\g<1>30000"),
    (re.compile(r"kube-api-access-\w{5}"), "kube-api-access"),
    (re.compile(r'"eyJ[\w-]+\.[\w.-]+"'), '"TOKEN"'),
]
# A server writes the status of these kinds in the background, so the status and the resourceVersion depend on the moment.
BACKGROUND_STATUS_KINDS = ("CustomResourceDefinition", "APIService", "FlowSchema")
CLIENT_MANAGERS = ("creator", "editor", "first", "second", "before-first-apply")


class Answer(NamedTuple):
    code: int
    # None if the request was refused.
    body: Any
    # Why the request was refused. It is not compared.
    message: str


def to_answer(response: Response, previous_version: str | None) -> Answer:
    """`previous_version` is the resourceVersion that the object had before the request."""
    if not response.is_accepted:
        return Answer(response.code, None, response.json().get("message", ""))
    text = response.content.decode()
    for pattern, replacement in GENERATED_VALUES:
        text = pattern.sub(replacement, text)
    body = json.loads(text)
    if body.get("kind", "").endswith("Review"):
        return Answer(response.code, review_result(body), "")
    if "items" in body:
        # A list has the revision of the whole store.
        del body["metadata"]
    for item in [body, *(body.get("items") or [])]:
        normalize_object(item, body.get("kind", "").removesuffix("List"), previous_version)
    return Answer(response.code, body, "")


def review_result(review: Any) -> Any:
    """The status without its wording, and with its rules in a fixed order. The rest of a review repeats the request."""

    def sort_lists(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: sort_lists(value[key]) for key in sorted(value) if key not in ("reason", "error", "evaluationError")}
        return sorted(map(sort_lists, value), key=json.dumps) if isinstance(value, list) else value

    return {"status": sort_lists(review["status"])}


def normalize_object(item: Any, kind: str, previous_version: str | None) -> None:
    metadata = item.get("metadata", {})
    if "resourceVersion" in metadata:
        metadata["resourceVersion"] = "unchanged" if metadata["resourceVersion"] == previous_version else "changed"
    if kind in BACKGROUND_STATUS_KINDS:
        item.pop("status", None)
        metadata.pop("resourceVersion", None)
    # The order of the entries depends on their times.
    entries = [entry for entry in metadata.pop("managedFields", []) if entry.get("manager") in CLIENT_MANAGERS]
    item["ownership"] = {
        "/".join(filter(None, map(entry.get, ("manager", "operation", "subresource")))): entry.get("fieldsV1")
        for entry in entries
    }


def find_differences(bramble: Answer, upstream: Answer) -> list[Difference]:
    if bramble.code != upstream.code:
        return [Difference("code", *(f"{answer.code} {answer.message}".replace("\n", " ") for answer in (bramble, upstream)))]
    return list(value_differences("", bramble.body, upstream.body))


def value_differences(place: str, bramble: Any, upstream: Any) -> Iterator[Difference]:
    if isinstance(bramble, dict) and isinstance(upstream, dict):
        for key in sorted({*bramble, *upstream}):
            if key in bramble and key in upstream:
                yield from value_differences(f"{place}.{key}", bramble[key], upstream[key])
            else:
                yield Difference(
                    f"{place}.{key}", *(json.dumps(side[key]) if key in side else ABSENT for side in (bramble, upstream))
                )
    elif isinstance(bramble, list) and isinstance(upstream, list) and len(bramble) == len(upstream):
        for index, items in enumerate(zip(bramble, upstream, strict=True)):
            yield from value_differences(f"{place}.{index}", *items)
    elif bramble != upstream or isinstance(bramble, bool) != isinstance(upstream, bool):
        yield Difference(place, json.dumps(bramble), json.dumps(upstream))
