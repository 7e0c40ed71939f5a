"""Checks that a cluster keeps its leader, and accepts writes quickly, while its nodes are overloaded."""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.faults.pressure import CONFIG_MAPS, PODS, PressureReport, pod_manifest, wait_for_pods
from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient, run_command
from benchmarks.harness.sampler import Sampler

NODES = (1, 2, 3)
DEFAULT_LOAD = 20
MAX_WRITE_MS = 1000
IMAGE_MIB = 150
# Pause between two images that all nodes pull, in seconds.
PULL_INTERVAL = 120
PULL_TIMEOUT = 600
# Writes 32 MiB to the node's disk again and again.
DISK_LOAD = "while :; do dd if=/dev/zero of=/root/load bs=1M count=32 conv=fsync 2>/dev/null; sleep 1; done"
CPU_LOAD = "while :; do :; done"


@contextmanager
def node_process(number: int, script: str) -> Generator[int]:
    """Runs a script on a node, and yields its process ID on this machine."""
    command = ["hack/node", "--name", lab.CLUSTER.name, str(number), "sh", "-c", f"echo started; {script}"]
    process = subprocess.Popen(command, cwd=lab.REPO, stdout=subprocess.PIPE, start_new_session=True)
    try:
        assert process.stdout
        if not process.stdout.readline():
            sys.exit("the load did not start")
        yield process.pid
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def running_process_count() -> int:
    """How many processes of this machine run or wait for a processor."""
    return int(Path("/proc/loadavg").read_text().split()[3].split("/")[0])


class CpuLoad(Sampler):
    """Keeps a number of processes runnable. Those of other programs on this machine count as well."""

    def __init__(self, groups: list[int], target: int) -> None:
        super().__init__(pause_seconds=0.5)
        self.groups, self.target, self.active_count = groups, target, len(groups)
        self.samples: list[int] = []

    def sample(self) -> None:
        running_count = running_process_count()
        self.samples.append(running_count)
        if running_count > self.target and self.active_count > 0:
            self.active_count -= 1
            os.killpg(self.groups[self.active_count], signal.SIGSTOP)
        elif running_count < self.target and self.active_count < len(self.groups):
            os.killpg(self.groups[self.active_count], signal.SIGCONT)
            self.active_count += 1


class Writer(Sampler):
    """Creates ConfigMaps, and records how long each request takes."""

    def __init__(self, api: ApiClient) -> None:
        super().__init__(pause_seconds=0.1)
        self.api, self.connection = api, api.new_connection()
        self.times_ms: list[float] = []
        self.errors: list[str] = []

    def sample(self) -> None:
        name, start_time = f"write-{len(self.times_ms)}", time.monotonic()
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}
        try:
            self.api.request("POST", CONFIG_MAPS, body, self.connection)
            self.times_ms.append((time.monotonic() - start_time) * 1000)
            self.api.request("DELETE", f"{CONFIG_MAPS}/{name}", connection=self.connection)
        except Exception as error:
            self.errors.append(f"{name}: {error!r}")
            self.connection = self.api.new_connection()


def leader_changes() -> set[str]:
    """The terms in which the leader changed, from the logs of the nodes."""
    logs = [(lab.CLUSTER.directory / f"n{number}.log").read_text() for number in NODES]
    return {match[1] for log in logs for match in re.finditer(r"leader (?:changed|elected again) .*term=(\d+)", log)}


def pull_image(api: ApiClient, number: int) -> bool:
    """Lets all nodes pull a new image at the same time, and start a pod with it."""
    name = f"bench/large-{number}"
    registry = f"http://{lab.registry_address()}"
    run_command(*lab.client_module_command("large_image", registry, name, IMAGE_MIB, network="lan"))
    pods = [f"pull-{number}-{node}" for node in NODES]
    for node, pod in zip(NODES, pods, strict=True):
        manifest = pod_manifest(pod, "sleep 100000")
        manifest["spec"]["nodeName"] = f"node{node}"
        manifest["spec"]["containers"][0]["image"] = name
        api.request("POST", PODS, manifest)
    have_started = wait_for_pods(api, pods, PULL_TIMEOUT)
    for pod in pods:
        api.request("DELETE", f"{PODS}/{pod}")
    return have_started


def measure_overload(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Three nodes on a machine with 20 runnable processes. Each node also writes to its disk all the time, and every two minutes
    all nodes pull a new image of 150 MiB. Meanwhile, a client creates up to ten ConfigMaps per second."""
    load, report, pulled_images = args.load or DEFAULT_LOAD, PressureReport(), 0
    with lab.temporary_cluster(args.bin, "--nodes", "3", "--no-workload"):
        api, earlier_changes = ApiClient(), leader_changes()
        with ExitStack() as stack:
            groups = [stack.enter_context(node_process(number % 3 + 1, CPU_LOAD)) for number in range(load)]
            for number in NODES:
                stack.enter_context(node_process(number, DISK_LOAD))
            cpu_load, writer = stack.enter_context(CpuLoad(groups, load)), stack.enter_context(Writer(api))
            end_time = time.monotonic() + args.minutes * 60
            while time.monotonic() < end_time:
                next_pull = time.monotonic() + PULL_INTERVAL
                report.check(f"image {pulled_images} is pulled", pull_image(api, pulled_images))
                pulled_images += 1
                time.sleep(max(0, min(next_pull, end_time) - time.monotonic()))
        changes = leader_changes() - earlier_changes
    report.add("duration", args.minutes, "min")
    report.add("runnable processes, mean", sum(cpu_load.samples) / max(1, len(cpu_load.samples)), "")
    report.add("images pulled by each node", pulled_images, "")
    report.add("leader changes", len(changes), "")
    report.check("the leader does not change", not changes, changes)
    times_ms = sorted(writer.times_ms)
    report.add(f"write, median of {len(times_ms)}", times_ms[len(times_ms) // 2], "ms")
    report.add("write, p99", times_ms[len(times_ms) * 99 // 100], "ms", MAX_WRITE_MS)
    report.add("failed writes", len(writer.errors), "")
    report.check("all writes succeed", not writer.errors, writer.errors[:3])
    return "\n".join(report.rows), report.missed
