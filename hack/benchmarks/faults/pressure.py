"""Puts nodes with little memory and a small disk under pressure, and checks that they stay usable.

hack/up limits the memory, the processes and the disk of the nodes, so this machine is not affected.
"""

import argparse
import http.client
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient
from benchmarks.harness.sampler import Sampler

PODS = "/api/v1/namespaces/default/pods"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
NODE_MEMORY = ["1G", "512M"]
# The node of `--busy` leaves its pods as much memory as a node with 512 MB. It reserves 128 MiB more, because the agent and 30
# shims of a development build fill the default reserve. The kernel would then drop the agent's code again and again.
BUSY_NODE_MEMORY = "640M"
BUSY_NODE_SETTINGS = 'reserved.memory = "288Mi"'
NODE_DISK = "1G"
# 30 pods that use 2 GB: a few with requests, which have to survive, and BestEffort pods.
GUARANTEED_PODS = 3
GUARANTEED_MIB = 20
BEST_EFFORT_PODS = 27
BEST_EFFORT_MIB = 72
# The limit for the duration of a pressure, and how long a measurement observes the node afterwards.
RECOVERY_SECONDS = 60
STABLE_SECONDS = 10
# Ends a step or a request that hangs. On a busy machine, a node without free memory can stall for a minute.
DEADLINE_SECONDS = 360
# The API closes a connection after 90 s without a request.
MAX_IDLE_SECONDS = 45
# `eviction.pressure_transition_period`: how long a node reports a pressure after its end. This is not recovery time.
TRANSITION_SECONDS = 30
# The target for the 99th percentile of the API's response times.
MAX_RESPONSE_MS = 100
PRESSURE_CONDITIONS = ["MemoryPressure", "DiskPressure", "PIDPressure"]


class KeepAliveApiClient(ApiClient):
    """Sends its requests over one connection, because the agent ends a TLS handshake during which it has stalled."""

    def __init__(self) -> None:
        super().__init__()
        self.connection, self.last_use = self.new_connection(), time.monotonic()

    def new_connection(self, timeout: float = DEADLINE_SECONDS) -> http.client.HTTPSConnection:
        return super().new_connection(timeout)

    def request(self, method: str, path: str, body: Any = None, connection: http.client.HTTPSConnection | None = None) -> Any:
        if connection:
            return super().request(method, path, body, connection)
        if time.monotonic() - self.last_use > MAX_IDLE_SECONDS:
            # The request opens it again.
            self.connection.close()
        response = super().request(method, path, body, self.connection)
        self.last_use = time.monotonic()
        return response


class ResponseTimes(Sampler):
    """Reads a pod and writes a ConfigMap again and again, and records how long the API takes."""

    def __init__(self, api: ApiClient) -> None:
        super().__init__(pause_seconds=0.02)
        self.api, self.connection = api, api.new_connection()
        self.times_ms: dict[str, list[float]] = {"read": [], "write": []}
        self.errors: list[str] = []
        self.request_count = 0

    def sample(self) -> None:
        self.request_count += 1
        kind = "write" if self.request_count % 5 == 0 else "read"
        start_time = time.monotonic()
        try:
            if kind == "read":
                self.api.request("GET", f"{PODS}/keep-0", connection=self.connection)
            else:
                data = {"n": str(self.request_count)}
                body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "probe"}, "data": data}
                self.api.request("PUT", f"{CONFIG_MAPS}/probe", body, self.connection)
        except Exception as error:
            self.errors.append(f"{kind}: {error!r}")
            self.connection = self.api.new_connection()
        self.times_ms[kind].append((time.monotonic() - start_time) * 1000)

    def __enter__(self) -> Self:
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "probe"}}
        self.api.request("POST", CONFIG_MAPS, body)
        return super().__enter__()

    def __exit__(self, *exception: object) -> None:
        super().__exit__(*exception)
        self.api.request("DELETE", f"{CONFIG_MAPS}/probe")


class PressureReport:
    """The rows of the table, and what went wrong."""

    def __init__(self, has_limits: bool = True) -> None:
        self.has_limits = has_limits
        self.observation_seconds = STABLE_SECONDS if has_limits else 0
        self.rows: list[str] = ["| what | measured |", "|---|---|"]
        self.missed: list[str] = []

    def add(self, what: str, value: float, unit: str, limit: float | None = None) -> None:
        decimals = 0 if isinstance(value, int) or value >= 100 else 1
        self.rows.append(f"| {what} | {value:.{decimals}f} {unit} |")
        if self.has_limits and limit and value > limit:
            self.missed.append(f"{what}: {value:.{decimals}f} {unit}, above {limit} {unit}")

    def check(self, what: str, is_ok: bool, details: object = "") -> None:
        if not is_ok:
            self.missed.append(f"{what} {details}".strip())


def pod_manifest(name: str, script: str, memory_mib: int | None = None, volumes: list[Any] | None = None) -> dict[str, Any]:
    resources = {"limits": {"cpu": "50m", "memory": f"{memory_mib}Mi"}} if memory_mib else {}
    container: dict[str, Any] = {"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent"}
    container |= {"command": ["sh", "-c", script], "resources": resources}
    container["volumeMounts"] = [{"name": volume["name"], "mountPath": f"/{volume['name']}"} for volume in volumes or []]
    spec = {"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes or []}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def use_memory(mebibytes: int) -> str:
    """A script that fills its memory at 4 MiB/s and keeps it. `tail` stores its input, because it has no line ends."""
    write = f"i=0; while [ $i -lt {mebibytes // 4} ]; do head -c 4194304 /dev/zero; i=$((i+1)); sleep 1; done"
    return f"{{ {write}; sleep 100000; }} | tail"


def true_conditions(api: ApiClient) -> set[str]:
    """The conditions of the node that are true."""
    node = api.request("GET", "/api/v1/nodes/node1")
    return {condition["type"] for condition in node["status"]["conditions"] if condition["status"] == "True"}


def wait_for_pods(api: ApiClient, names: list[str], seconds: float = DEADLINE_SECONDS) -> bool:
    """Waits until all of these pods run."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        phases = {pod["metadata"]["name"]: pod["status"].get("phase") for pod in api.request("GET", PODS)["items"]}
        if all(phases.get(name) == "Running" for name in names):
            return True
        time.sleep(0.5)
    return False


def wait_for_recovery(api: ApiClient, report: PressureReport, expected_pressure: str) -> float | None:
    """Waits for the pressure, and until the node has had none for a while. Returns how long the pressure lasted in seconds,
    without the transition period, or `None` if there was none or if it did not end."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    start_time = end_time = None
    while time.monotonic() < deadline:
        conditions, now = true_conditions(api), time.monotonic()
        if expected_pressure in conditions:
            start_time, end_time = start_time or now, None
        elif start_time and not conditions.intersection(PRESSURE_CONDITIONS):
            end_time = end_time or now
            if now - end_time >= report.observation_seconds:
                return max(0, end_time - start_time - TRANSITION_SECONDS)
        time.sleep(0.5)
    return None


def delete_pods(api: ApiClient, report: PressureReport, prefix: str) -> None:
    """Deletes the pods whose names begin with `prefix`, which has to succeed while they use all their resources."""
    deadline = time.monotonic() + (RECOVERY_SECONDS if report.has_limits else DEADLINE_SECONDS)
    while names := [name for pod in api.request("GET", PODS)["items"] if (name := pod["metadata"]["name"]).startswith(prefix)]:
        for name in names:
            api.request("DELETE", f"{PODS}/{name}?gracePeriodSeconds=0")
        if time.monotonic() > deadline:
            report.check(f"pods {prefix}* were deleted", False, names)
            return
        time.sleep(1)


def exceed_memory(api: ApiClient, report: PressureReport, memory: str) -> None:
    """Starts pods that use 2 GB. BestEffort pods have to be evicted until the others fit."""
    for number in range(BEST_EFFORT_PODS):
        api.request("POST", PODS, pod_manifest(f"eager-{number}", use_memory(BEST_EFFORT_MIB)))
    duration = wait_for_recovery(api, report, "MemoryPressure")
    report.check(f"{memory}: memory pressure begins and ends", duration is not None, true_conditions(api))
    report.add(f"{memory}: memory pressure", duration or 0, "s", RECOVERY_SECONDS)
    evicted = [pod for pod in api.request("GET", PODS)["items"] if pod["status"].get("reason") == "Evicted"]
    qos_classes = {pod["status"].get("qosClass") for pod in evicted}
    report.check(f"{memory}: only BestEffort pods are evicted", qos_classes == {"BestEffort"}, qos_classes)
    report.add(f"{memory}: evicted pods", len(evicted), f"of {BEST_EFFORT_PODS}")
    delete_pods(api, report, "eager-")


def fill_disk(api: ApiClient, report: PressureReport, memory: str) -> None:
    """Starts a pod that fills the node's disk at the speed of an SD card. It has to be evicted."""
    script = "i=0; while dd if=/dev/zero of=/data/$i bs=1M count=4 2>/dev/null; do i=$((i+1)); sleep 0.1; done; sleep 100000"
    api.request("POST", PODS, pod_manifest("full-disk", script, volumes=[{"name": "data", "emptyDir": {}}]))
    duration = wait_for_recovery(api, report, "DiskPressure")
    report.check(f"{memory}: disk pressure begins and ends", duration is not None, true_conditions(api))
    report.add(f"{memory}: disk pressure", duration or 0, "s", RECOVERY_SECONDS)
    reason = api.request("GET", f"{PODS}/full-disk")["status"].get("reason")
    report.check(f"{memory}: the pod that fills the disk is evicted", reason == "Evicted", reason)
    delete_pods(api, report, "full-disk")


def has_refused_fork() -> bool:
    """Whether the limit of processes has stopped a fork in a cgroup of the node."""
    node = f"bramble-lab.{lab.CLUSTER.name}.n1"
    for root in (Path("/sys/fs/cgroup", node), Path("/sys/fs/cgroup/pids", node)):
        # The cgroups of deleted pods disappear during the search.
        with suppress(OSError):
            if any(int(events.read_text().split()[1]) > 0 for events in root.rglob("pids.events")):
                return True
    return False


def wait_for_refused_fork() -> bool:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        if has_refused_fork():
            return True
        time.sleep(0.5)
    return False


def start_fork_bomb(api: ApiClient, report: PressureReport, memory: str) -> None:
    """Starts a pod whose processes multiply without end. Other pods still have to start."""
    api.request("POST", PODS, pod_manifest("fork-bomb", "bomb() { bomb | bomb & }; bomb; sleep 100000"))
    report.check(f"{memory}: the fork bomb starts", wait_for_pods(api, ["fork-bomb"]))
    report.check(f"{memory}: the fork bomb reaches its limit", wait_for_refused_fork())
    time.sleep(report.observation_seconds)
    api.request("POST", PODS, pod_manifest("bystander", "sleep 100000"))
    report.check(f"{memory}: another pod starts beside a fork bomb", wait_for_pods(api, ["bystander"]))
    delete_pods(api, report, "fork-bomb")
    delete_pods(api, report, "bystander")


@contextmanager
def checked_node(report: PressureReport, memory: str, settings: str, program: str | None) -> Generator[ApiClient]:
    """A node with Guaranteed pods. At the end, checks that these and the agent still run, and how fast the API was."""
    options = ["--nodes", "1", "--no-workload", "--memory", memory, "--disk", NODE_DISK]
    with lab.temporary_cluster(program, *options, prepare=lambda: lab.write_node_settings(settings)):
        api, agents = KeepAliveApiClient(), lab.agent_pids()
        kept_pods = [f"keep-{number}" for number in range(GUARANTEED_PODS)]
        for name in kept_pods:
            api.request("POST", PODS, pod_manifest(name, use_memory(GUARANTEED_MIB), 2 * GUARANTEED_MIB))
        report.check(f"{memory}: the Guaranteed pods start", wait_for_pods(api, kept_pods))
        with ResponseTimes(api) as responses:
            yield api
        report.check(f"{memory}: the agent was not restarted", lab.agent_pids() == agents)
        for name in kept_pods:
            status = api.request("GET", f"{PODS}/{name}")["status"]
            restarts = sum(container["restartCount"] for container in status.get("containerStatuses", []))
            report.check(f"{memory}: {name} runs", (status["phase"], restarts) == ("Running", 0), (status["phase"], restarts))
        report.check(f"{memory}: all requests succeed", not responses.errors, responses.errors[:3])
        for kind, times_ms in responses.times_ms.items():
            p99 = sorted(times_ms)[len(times_ms) * 99 // 100]
            report.add(f"{memory}: API {kind}, p99 of {len(times_ms)}", p99, "ms", MAX_RESPONSE_MS)


def measure_pressure(args: argparse.Namespace) -> tuple[str, list[str]]:
    """One node with 1 GB of memory, and one with 512 MB, both with a disk of 1 GB. On each, 30 pods need 2 GB of memory, then a
    pod fills the disk, and another one is a fork bomb. Meanwhile, a client reads and writes 50 times per second. Only
    BestEffort pods may be evicted, and neither the agent nor other pods may restart. The time of a pressure does not include
    the 30 seconds for which the node reports it after its end (`eviction.pressure_transition_period`)."""
    report = PressureReport(has_limits=not args.busy)
    for memory in [BUSY_NODE_MEMORY] if args.busy else NODE_MEMORY:
        with checked_node(report, memory, BUSY_NODE_SETTINGS if args.busy else "", args.bin) as api:
            exceed_memory(api, report, memory)
            fill_disk(api, report, memory)
            start_fork_bomb(api, report, memory)
    return "\n".join(report.rows), report.missed
