"""Measures what the nodes use while a command runs."""

import http.client
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.sampler import Sampler

CGROUPS = Path("/sys/fs/cgroup")
# Nodes check each pod every 30 seconds. A shorter sample can miss that work, which then counts as the cost of a slow command.
IDLE_SECONDS = 30
MEMORY_SAMPLE_SECONDS = 0.02
# Controllers collect changes for up to a second before they act.
QUIET_SECONDS = 1.5
# In a large cluster, the controllers of sites and certificates pause for up to five seconds before each pass.
PASS_DELAY_SECONDS = 5.5
MAX_SETTLING_SECONDS = 60
# The nodes are quiet below twice their idle processor time plus this share of a core.
QUIET_MARGIN = 0.03


class Cost(NamedTuple):
    seconds: float
    cpu_ms: float
    memory_mib: float
    requests: float
    written_kib: float


def read_cgroup_counter(node: int, controller: str, file: str, pattern: str) -> int | None:
    """`controller` is empty for cgroup v2. Returns None if the machine has the other version."""
    path = CGROUPS / controller / f"bramble-lab.{lab.CLUSTER.name}.n{node}" / file
    return int(lab.first_match(pattern, path.read_text())) if path.exists() else None


def read_cpu_seconds(node: int) -> float:
    nanoseconds = read_cgroup_counter(node, "cpuacct", "cpuacct.usage", r"(\d+)")
    return nanoseconds / 1e9 if nanoseconds else (read_cgroup_counter(node, "", "cpu.stat", r"^usage_usec (\d+)") or 0) / 1e6


def read_anonymous_mib(node: int) -> float:
    version_1 = read_cgroup_counter(node, "memory", "memory.stat", r"^total_rss (\d+)")
    return (version_1 or read_cgroup_counter(node, "", "memory.stat", r"^anon (\d+)") or 0) / 2**20


def read_written_bytes(node: int) -> int:
    """The counters of a process include its ended children, such as restic."""
    init = int((lab.CLUSTER.directory / f"n{node}/pid").read_text())
    total = 0
    for pid in [init, *Path(f"/proc/{init}/task/{init}/children").read_text().split()]:
        with suppress(OSError):
            total += int(lab.first_match(r"^write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text()))
    return total


def read_request_counts() -> dict[str, float]:
    """The leader's counters by their labels. Heartbeats and watches are left out, because they are renewed by a timer."""
    with suppress(OSError, http.client.HTTPException):
        connection = lab.ApiClient().new_connection()
        connection.request("GET", "/metrics")
        series = re.findall(r"^apiserver_request_total{(.*)} (\S+)$", connection.getresponse().read().decode(), re.M)
        return {labels: float(count) for labels, count in series if not re.search('"leases"|"WATCH"', labels)}
    return {}


def count_new_requests(before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """The counters begin at zero when the API server restarts."""
    has_restarted = any(after.get(labels, 0) < count for labels, count in before.items())
    return after if has_restarted else {labels: count - before.get(labels, 0) for labels, count in after.items()}


def has_site_without_certificate() -> bool:
    """Sends two requests."""
    client = lab.ApiClient()
    ingresses = client.request("GET", "/apis/networking.k8s.io/v1/ingresses")["items"]
    secrets = client.request("GET", "/api/v1/secrets?fieldSelector=type=kubernetes.io/tls")["items"]
    present = {(secret["metadata"]["namespace"], secret["metadata"]["name"]) for secret in secrets}
    wanted = {(site["metadata"]["namespace"], tls["secretName"]) for site in ingresses for tls in site["spec"].get("tls", [])}
    return not wanted <= present


class MemorySampler(Sampler):
    """Finds the largest growth of the anonymous memory of one node."""

    def __init__(self, nodes: range) -> None:
        super().__init__(MEMORY_SAMPLE_SECONDS)
        self.baseline = {node: read_anonymous_mib(node) for node in nodes}
        self.growth = 0.0

    def sample(self) -> None:
        self.growth = max(self.growth, *(read_anonymous_mib(node) - before for node, before in self.baseline.items()))


class CostMeter:
    """Subtracts what the idle cluster uses in the same time."""

    def __init__(self, nodes: range) -> None:
        self.nodes = nodes
        self.last_requests: dict[str, float] = {}
        self.site_writes = 0.0
        self.own_requests = 0
        self.idle_second = Cost(1, 0, 0, 0, 0)
        # The cluster is quiet when one sample is no longer clearly cheaper than the sample before it.
        sample = self.measure_idle_second()
        while (next_sample := self.measure_idle_second()).cpu_ms < 0.7 * sample.cpu_ms:
            sample = next_sample
        self.idle_second = Cost(*map(min, sample, next_sample))

    def measure_idle_second(self) -> Cost:
        def sleep() -> int:
            time.sleep(IDLE_SECONDS)
            return 0

        return Cost(*(value / IDLE_SECONDS for value in self.measure(sleep, waits_until_quiet=False)))

    def total_cpu_seconds(self) -> float:
        return sum(map(read_cpu_seconds, self.nodes))

    def wait_for_certificates(self) -> None:
        """The nodes are quiet during the pauses, so the certificates would otherwise count for the next command."""
        deadline = time.monotonic() + MAX_SETTLING_SECONDS
        is_waiting = True
        while is_waiting:
            is_waiting = has_site_without_certificate() and time.monotonic() < deadline
            self.own_requests += 2
            time.sleep(PASS_DELAY_SECONDS)

    def wait_until_quiet(self) -> None:
        self.own_requests += 1
        requests = read_request_counts()
        site_writes = sum(count for labels, count in requests.items() if re.search('"ingresses".*verb="(POST|PATCH)"', labels))
        if site_writes != self.site_writes:
            self.site_writes = site_writes
            self.wait_for_certificates()
        deadline = time.monotonic() + MAX_SETTLING_SECONDS
        while time.monotonic() < deadline:
            before = self.total_cpu_seconds()
            time.sleep(QUIET_SECONDS)
            if (self.total_cpu_seconds() - before) / QUIET_SECONDS < 2 * self.idle_second.cpu_ms / 1000 + QUIET_MARGIN:
                return

    def measure(self, run: Callable[[], int], waits_until_quiet: bool) -> Cost:
        """`run` returns the bytes that the command itself has written."""
        requests_before, written_before = read_request_counts(), sum(map(read_written_bytes, self.nodes))
        # Each reading of the counters is a request too.
        self.own_requests = 1
        with MemorySampler(self.nodes) as memory:
            cpu_before, started_at = self.total_cpu_seconds(), time.monotonic()
            written = run()
            seconds = time.monotonic() - started_at
            if waits_until_quiet:
                self.wait_until_quiet()
            cpu_seconds, observed_seconds = self.total_cpu_seconds() - cpu_before, time.monotonic() - started_at
        written += sum(map(read_written_bytes, self.nodes)) - written_before
        self.last_requests = count_new_requests(requests_before, read_request_counts())
        idle = Cost(*(value * observed_seconds for value in self.idle_second))
        return Cost(
            seconds=seconds,
            cpu_ms=max(1000 * cpu_seconds - idle.cpu_ms, 0),
            memory_mib=memory.growth,
            requests=max(round(sum(self.last_requests.values()) - self.own_requests - idle.requests), 0),
            # An idle cluster writes only hourly. Subtracting a write that fell into the idle sample would hide real writes.
            written_kib=max(round(written / 1024), 0),
        )
