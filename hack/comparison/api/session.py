"""Sends the requests for one kind to one server, and records the answers."""

import random
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from comparison.api.answers import BACKGROUND_STATUS_KINDS, Answer, to_answer
from comparison.api.catalog import Kind
from comparison.api.changes import Change, all_changes, sample_changes
from comparison.client import JSON, MERGE_PATCH, ApiClient, Response, wait_until

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DRY_RUN = "dryRun=All"

# The answers by operation and description of the request.
Recording = dict[tuple[str, str], Answer]


class Session:
    def __init__(self, client: ApiClient, upstream: ApiClient, kind: Kind, seed: int, size: int) -> None:
        self.client, self.kind, self.seed, self.size = client, kind, seed, size
        # Encodes and decodes protobuf for both servers.
        self.upstream = upstream
        self.operation = ""
        self.answers: Recording = {}
        self.all_changes = all_changes(kind)
        self.object_count = 0
        # The object of the current `with` block: as the client wrote it, its path, and its last known metadata.
        self.original: Any = None
        self.path = kind.path
        self.metadata: dict[str, Any] = {}

    @property
    def sample_seed(self) -> str:
        return f"{self.seed} {self.kind.api_version} {self.kind.name} {self.operation}"

    def choose(self, cases: list[Any]) -> list[Any]:
        """A sample of cases that are the same for all kinds."""
        return random.Random(self.sample_seed).sample(cases, min(len(cases), max(1, self.size // 4)))

    def changes(self, divisor: int = 1, select: Callable[[Change], bool] = lambda change: True) -> list[Change]:
        """The same sample for both servers. Operations with several requests for each change take a smaller sample."""
        return sample_changes(list(filter(select, self.all_changes)), self.sample_seed, max(1, self.size // divisor))

    def spec_changes(self, divisor: int = 1) -> list[Change]:
        """Only the subresource changes the status, so one change of the status is enough here."""
        return self.changes(divisor, lambda change: change.path[0] != "status" or len(change.path) == 1)

    def record(self, description: object, response: Response) -> None:
        self.answers[self.operation, str(description)] = to_answer(response, self.metadata.get("resourceVersion"))

    def send(self, description: object, method: str, suffix: str = "", body: Any = None, content_type: str = JSON) -> None:
        """Records the answer to a request for the current object. `suffix` has the subresource and the query."""
        response = self.client.send(method, self.path + suffix, body, content_type)
        self.record(description, response)
        if response.is_accepted and DRY_RUN not in suffix and response.json().get("kind") == self.kind.name:
            self.metadata = response.json()["metadata"]

    def with_version(self, document: Any) -> Any:
        """Adds the current resourceVersion, which some kinds require for an update."""
        if self.kind.name in BACKGROUND_STATUS_KINDS:
            self.metadata = self.client.require("GET", self.path)["metadata"]
        return {**document, "metadata": {**document["metadata"], "resourceVersion": self.metadata.get("resourceVersion")}}

    @contextmanager
    def new_name(self) -> Generator[None]:
        """Selects an object that does not exist yet, and deletes it after the block."""
        self.object_count += 1
        self.original = self.kind.new_object(self.object_count)
        self.metadata = {}
        self.path = f"{self.kind.path}/{self.original['metadata']['name']}"
        try:
            yield
        finally:
            self.client.send("DELETE", self.path, {"gracePeriodSeconds": 0, "propagationPolicy": "Background"})
            self.client.send("PATCH", self.path, {"metadata": {"finalizers": None}}, MERGE_PATCH)

    @contextmanager
    def stored_object(self, *changes: Change) -> Generator[None]:
        with self.new_name():
            for change in changes:
                self.original = change.applied_to(self.original)
            self.metadata = self.client.require("POST", f"{self.kind.path}?fieldManager=creator", self.original)["metadata"]
            if self.kind.name in BACKGROUND_STATUS_KINDS:
                reads = [b""]
                wait_until(f"{self.path} no longer changes", lambda: reads.append(self.read()) or reads[-1] == reads[-2])
            yield

    def read(self) -> bytes:
        return self.client.send("GET", self.path).content

    @contextmanager
    def prepared_server(self) -> Generator[None]:
        """Creates what the objects of the kind need."""
        kind, client = self.kind, self.client
        if kind.is_namespaced:
            client.require("POST", "/api/v1/namespaces", {"metadata": {"name": kind.namespace}})
            client.send("POST", f"/api/v1/namespaces/{kind.namespace}/serviceaccounts", {"metadata": {"name": "default"}})
        if kind.definition:
            client.require("POST", DEFINITIONS, kind.definition)
            wait_until(f"{kind.path} is served", lambda: client.send("GET", kind.path).is_accepted)
        try:
            yield
        finally:
            if kind.definition:
                client.send("DELETE", f"{DEFINITIONS}/{kind.definition['metadata']['name']}")
