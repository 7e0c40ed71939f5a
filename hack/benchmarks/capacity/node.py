"""Fills one node with applications, and checks the full node."""

import http.client
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

from benchmarks.capacity.applications import FIRST_NODE_PORT, MAX_APPLICATIONS, MOUNT_POINT, Application, pod_manifest
from benchmarks.capacity.guest import STATUS_PORT, Guest, GuestError, wait_until
from benchmarks.harness.lab import ApiClient, first_match

NAMESPACE = "/api/v1/namespaces/default"
REQUEST_ERRORS = (OSError, RuntimeError, http.client.HTTPException)
# The shortest pause between the first answer of an application and the creation of the next application.
PAUSE_SECONDS = 3
# A number of applications only counts if they all keep answering for this time.
HOLD_SECONDS = 60
LEAK_TIMEOUT = 300
# zram compresses each page alone, so copies of one random block are incompressible.
LEAK_PROGRAM = """import os, time
block, copies = os.urandom(1 << 20), []
while True:
    copies.append(bytearray(block))
    time.sleep(0.25)
"""
MIB = 1 << 20

APPLICATIONS = "applications"
SLOWEST_API_REQUEST = "full node: slowest API request, s"
FAILED_API_REQUESTS = "full node: failed API requests"
ELECTIONS = "new terms of Raft"


class KernelCounters(NamedTuple):
    uptime: float
    stalled_seconds: float
    read_mebibytes: float
    swapped_mebibytes: float
    zram_mebibytes: float


def read_counters(guest: Guest) -> KernelCounters:
    output = guest.run("cat /proc/uptime /proc/pressure/memory /sys/block/zram0/mm_stat /sys/block/vd[ab]/stat")
    uptime, _, full_pressure, zram, *disks = (line.split() for line in output.splitlines())
    return KernelCounters(
        uptime=float(uptime[0]),
        stalled_seconds=int(full_pressure[-1].removeprefix("total=")) / 1e6,
        read_mebibytes=sum(int(disk[2]) for disk in disks) * 512 / MIB,
        swapped_mebibytes=int(zram[0]) / MIB,
        zram_mebibytes=int(zram[2]) / MIB,
    )


def end_reason(status: dict[str, Any]) -> str | None:
    """Why a pod has ended, such as `Evicted`, `OOMKilled` or `Completed`."""
    if status["phase"] not in ("Succeeded", "Failed"):
        return None
    return status.get("reason") or status["containerStatuses"][0]["state"]["terminated"]["reason"]


class NodeResults(NamedTuple):
    values: dict[str, float]
    failures: list[str]


class MeasuredNode:
    def __init__(self, label: str, guest: Guest, results: NodeResults) -> None:
        self.label, self.guest = label, guest
        self.values, self.failures = results
        self.api = ApiClient(guest.directory)
        self.connection = self.api.new_connection(timeout=60)
        self.api_latencies: list[float] = []
        self.failed_api_requests = 0
        self.applications: list[Application] = []
        # The `end_reason` of each pod in the last list.
        self.pods: dict[str, str | None] = {}

    def print_progress(self, text: str) -> None:
        print(f"{time.strftime('%T')} {self.label}: {text}", file=sys.stderr, flush=True)

    def probe_api(self, method: str, path: str, body: Any = None) -> Any:
        """Returns None if the request fails."""
        start = time.monotonic()
        try:
            return self.api.request(method, f"{NAMESPACE}/{path}", body, self.connection)
        except REQUEST_ERRORS as error:
            self.print_progress(f"{method} {path} failed: {error}")
            self.failed_api_requests += 1
            self.connection.close()
            return None
        finally:
            self.api_latencies.append(time.monotonic() - start)

    def observe_until(self, description: str, condition: Callable[[], object]) -> None:
        """Lists the pods every few seconds. On the full node, it also writes an object."""

        def observe() -> object:
            time.sleep(3)
            if APPLICATIONS in self.values:
                self.probe_api("PUT", "configmaps/probe", {"metadata": {"name": "probe"}, "data": {"time": str(time.time())}})
            pods = self.probe_api("GET", "pods")
            if pods:
                self.pods = {pod["metadata"]["name"]: end_reason(pod["status"]) for pod in pods["items"]}
            return pods and condition()

        wait_until(description, observe)

    def observe_for(self, seconds: float, ends_early: Callable[[], object]) -> None:
        deadline = time.monotonic() + seconds
        self.observe_until("the API", lambda: ends_early() or time.monotonic() > deadline)

    def create(self, resource: str, manifest: dict[str, Any]) -> None:
        self.api.request("POST", f"{NAMESPACE}/{resource}", manifest)

    def read_term(self) -> int:
        connection = http.client.HTTPConnection("127.0.0.1", self.guest.ports[STATUS_PORT], timeout=60)
        connection.request("GET", "/metrics")
        return int(first_match(r"^bramble_raft_term (\d+)", connection.getresponse().read().decode()))

    def prepare(self) -> None:
        """Loads the image, and fills a volume for the backup."""
        self.guest.run(f"mount -m -o noatime /dev/vdb {MOUNT_POINT}")
        self.guest.run(f"until kube-config load {MOUNT_POINT}/busybox.tar; do sleep 3; done")
        self.create("configmaps", {"metadata": {"name": "probe"}})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        self.create("persistentvolumeclaims", {"metadata": {"name": "files"}, "spec": claim})
        volumes = {"files": {"persistentVolumeClaim": {"claimName": "files"}}}
        self.create("pods", pod_manifest("writer", ["busybox", "cp", "/usr/bin/python3", "/files"], volumes))
        self.observe_until("the pod that fills the volume", lambda: self.pods["writer"])
        if self.pods["writer"] != "Completed":
            raise GuestError(f"the pod that fills the volume ended with {self.pods['writer']}")
        allocatable = self.api.request("GET", "/api/v1/nodes/node1")["status"]["allocatable"]["memory"]
        self.values["allocatable memory, MiB"] = int(allocatable.removesuffix("Ki")) / 1024

    def list_faults(self) -> list[str]:
        return [f"{app.name} {fault}" for app in self.applications if (fault := self.pods.get(app.name) or app.failure)]

    def add_application(self) -> None:
        """Uses the lowest free number, so that the mix of kinds depends only on the number of applications."""
        number = min(set(range(MAX_APPLICATIONS)) - {app.number for app in self.applications})
        application = Application(number, self.guest.ports[FIRST_NODE_PORT + number])
        self.print_progress(f"starting {application.name}")
        self.create("pods", application.manifest())
        self.applications.append(application)
        threading.Thread(target=application.send_requests, daemon=True).start()
        self.observe_until(application.name, lambda: application.has_answered or self.list_faults())
        self.observe_for(PAUSE_SECONDS, self.list_faults)

    def reduce_to(self, count: int) -> None:
        """Removes the applications after the first `count`, and the applications that do not run."""
        removed = [app for app in self.applications if app.number >= count or self.pods[app.name] or not app.has_answered]
        for application in removed:
            application.stopped.set()
            self.applications.remove(application)
            self.api.request("DELETE", f"{NAMESPACE}/pods/{application.name}")
        self.observe_until("the removal of pods", lambda: not any(app.name in self.pods for app in removed))
        for application in self.applications:
            application.failure = None
        # The node may have evicted another pod before the removed pods had freed their memory.
        if any(self.pods[app.name] for app in self.applications):
            self.reduce_to(count)

    def fill(self, count: int) -> None:
        while len(self.applications) < count and not self.list_faults():
            self.add_application()

    @contextmanager
    def measured_phase(self, phase: str) -> Generator[None]:
        running = [app for app in self.applications if not self.pods[app.name]]
        for application in running:
            application.latencies.clear()
        before = read_counters(self.guest)
        yield
        after = read_counters(self.guest)
        seconds = after.uptime - before.uptime
        survivors = [app for app in running if not self.pods[app.name]]
        values = {
            "slowest answer of an application, s": max((value for app in survivors for value in app.latencies), default=0.0),
            "time in which all tasks waited for memory, %": 100 * (after.stalled_seconds - before.stalled_seconds) / seconds,
            "reads from the card, MiB/s": (after.read_mebibytes - before.read_mebibytes) / seconds,
        }
        if phase == "idle":
            values |= {"data in zram, MiB": after.swapped_mebibytes, "memory of zram, MiB": after.zram_mebibytes}
        else:
            values |= {"duration, s": seconds, "evicted applications": len(running) - len(survivors)}
        self.values |= {f"{phase}: {name}": value for name, value in values.items()}

    def find_capacity(self) -> None:
        self.fill(MAX_APPLICATIONS)
        for count in range(len(self.applications), 0, -1):
            self.fill(count)
            if not self.list_faults():
                self.api_latencies.clear()
                self.failed_api_requests = 0
                with self.measured_phase("idle"):
                    self.observe_for(HOLD_SECONDS, self.list_faults)
            if not self.list_faults():
                self.values[APPLICATIONS] = count
                return
            self.print_progress(f"{count} applications are too many: {', '.join(self.list_faults())}")
            self.reduce_to(count - 1)
        raise GuestError("no application keeps running")

    def check_backup(self) -> None:
        self.print_progress(f"making a backup beside {len(self.applications)} applications")
        with self.measured_phase("backup"), ThreadPoolExecutor() as pool:
            backup = pool.submit(self.guest.run, "kube-config auto-backup enable /dev/sda")
            self.observe_until("the backup", backup.done)
        if backup.exception():
            self.print_progress(str(backup.exception()))
            self.failures.append("the backup failed")

    def check_leak(self) -> None:
        self.print_progress("starting a pod that leaks")
        with self.measured_phase("leak"):
            self.create("pods", pod_manifest("leak", ["python3", "-c", LEAK_PROGRAM], {}))
            self.observe_for(LEAK_TIMEOUT, lambda: self.pods["leak"])
        if self.pods["leak"] != "Evicted":
            self.failures.append(f"the leaking pod was not evicted, but is {self.pods['leak'] or 'still there'}")

    def measure(self) -> None:
        self.prepare()
        first_term = self.read_term()
        self.find_capacity()
        self.check_backup()
        self.check_leak()
        self.values[SLOWEST_API_REQUEST] = max(self.api_latencies)
        self.values[FAILED_API_REQUESTS] = self.failed_api_requests
        self.values[ELECTIONS] = self.read_term() - first_term
        if faults := [fault for fault in self.list_faults() if not fault.endswith("Evicted")]:
            self.failures.append(f"during the backup or the leak: {', '.join(faults)}")

    def close(self) -> None:
        for application in self.applications:
            application.stopped.set()
