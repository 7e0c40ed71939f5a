"""A client of one control plane, with a cache of its objects and a clock that follows its speed."""

import http.client
import queue
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from comparison.client import JSON, MERGE_PATCH, TIMEOUT_SECONDS, ApiClient, Response
from comparison.controllers.objects import API_VERSIONS, COMPARED_KINDS, Json, api_path, condition_of, field_at, name_of

MIN_TICK_SECONDS = 1


def is_scheduling_retry(old: Json, new: Json) -> bool:
    """The message of an unschedulable pod counts the nodes of all scenarios, so it never stops changing."""
    before, after = (condition_of(pod, "PodScheduled") for pod in (old, new))
    return before.get("status") == after.get("status") == "False" and before.get("message") != after.get("message")


class NamespaceCache:
    """The objects of a namespace, and the cluster-scoped objects with the name NAMESPACE-SUFFIX."""

    def __init__(self) -> None:
        # By kind and name.
        self.objects: dict[tuple[str, str], Json] = {}
        self.last_change_tick = 0
        self.wakeup = threading.Event()

    def get(self, kind: str, name: str) -> Json:
        """Returns an empty dictionary if the object does not exist."""
        return self.objects.get((kind, name), Json())

    def items(self, kind: str) -> list[Json]:
        return [item for (item_kind, _), item in self.objects.copy().items() if item_kind == kind]


class Cluster:
    def __init__(self, url: str, token: str) -> None:
        self.url, self.token = url, token
        self.idle_clients: queue.LifoQueue[ApiClient] = queue.LifoQueue()
        self.caches: defaultdict[str, NamespaceCache] = defaultdict(NamespaceCache)
        # Waits count ticks instead of seconds. A tick needs a reconcile, so the clock is slower on a busy machine.
        self.tick = 0
        self.failure: Exception | None = None

    def send(self, method: str, path: str, body: Json | None = None, patch_type: str = MERGE_PATCH) -> Response:
        try:
            client = self.idle_clients.get_nowait()
        except queue.Empty:
            client = ApiClient(self.url, self.token)
        response = client.send(method, path, body, patch_type if method == "PATCH" else JSON)
        self.idle_clients.put(client)
        return response

    def create(self, kind: str, namespace: str, name: str, body: Json) -> Response:
        identity = {"apiVersion": API_VERSIONS[kind], "kind": kind, "metadata": {**body.get("metadata", {}), "name": name}}
        return self.send("POST", api_path(kind, namespace), body | identity)

    def start_task(self, task: Callable[[], None]) -> None:
        """Runs the task in a thread. Its failure ends the comparison, because later results would be wrong."""

        def run() -> None:
            try:
                task()
            except Exception as error:
                self.fail(error)

        threading.Thread(target=run, daemon=True).start()

    def fail(self, error: Exception) -> None:
        self.failure = self.failure or error
        self.wake_all()

    def wake_all(self) -> None:
        for cache in list(self.caches.values()):
            cache.wakeup.set()

    def start_watches_and_clock(self) -> None:
        for kind in COMPARED_KINDS:
            self.start_task(partial(self.watch, kind))
        self.start_task(self.run_clock)

    def watch(self, kind: str) -> None:
        client, version = ApiClient(self.url, self.token), "0"
        while True:
            query = f"watch=true&timeoutSeconds=36000&allowWatchBookmarks=true&resourceVersion={version}"
            for event in client.watch(f"{api_path(kind)}?{query}"):
                if event["type"] == "ERROR":
                    raise http.client.HTTPException(f"the watch of {kind} has failed: {event['object']}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    self.store(kind, event["object"], is_deleted=event["type"] == "DELETED")
            time.sleep(1)

    def store(self, kind: str, item: Json, is_deleted: bool) -> None:
        cache = self.caches[item["metadata"].get("namespace") or name_of(item).rpartition("-")[0]]
        if is_deleted or not is_scheduling_retry(cache.get(kind, name_of(item)), item):
            cache.last_change_tick = self.tick
        if is_deleted:
            cache.objects.pop((kind, name_of(item)), None)
        else:
            cache.objects[kind, name_of(item)] = item
        cache.wakeup.set()

    def run_clock(self) -> None:
        """Changes an empty ReplicaSet, and ticks when the watch shows that its controller has seen the change."""
        labels, cache = {"app": "clock"}, self.caches["default"]
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
        spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
        self.create("ReplicaSet", "default", "clock", {"spec": spec})
        while True:
            start = time.monotonic()
            response = self.send("PATCH", api_path("ReplicaSet", "default", "clock"), {"spec": {"minReadySeconds": self.tick}})
            generation = response.json()["metadata"]["generation"]
            while field_at(cache.get("ReplicaSet", "clock"), "status.observedGeneration") != generation:
                if not cache.wakeup.wait(TIMEOUT_SECONDS):
                    raise TimeoutError("the controllers do not react")
                cache.wakeup.clear()
            time.sleep(max(0, start + MIN_TICK_SECONDS - time.monotonic()))
            self.tick += 1
            self.wake_all()
