"""Measures how long a cluster accepts no writes when its leader fails."""

import argparse
import os
import re
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient, agent_pids, run_command, run_on_node

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
# The longest outage that is measured, in seconds.
OUTAGE_LIMIT = 60
# How long a fault lasts at least, in seconds. After a shorter one, the cluster assumes that its nodes are overloaded, and waits
# longer before the next election.
FAULT_DURATION = 8
# How long the cluster is complete before the next fault, in seconds. Its nodes have to follow the leader again.
PAUSE_BETWEEN_FAULTS = 1
# Maximum of the median and of the 99th percentile in milliseconds, without and with --load.
IDLE_LIMITS = (1000, 2000)
LOADED_LIMITS = (2000, 4000)


def find_leader() -> int:
    for number in (1, 2, 3):
        leader = re.search(r"^leader: node(\d)", run_on_node(number, "kube-config", "info", check=False), re.M)
        if leader:
            return int(leader[1])
    sys.exit("the cluster has no leader")


def wait_until_ready() -> None:
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        nodes = run_on_node(1, "kubectl", "get", "nodes", "--no-headers", check=False)
        voters = re.search(r"^voters: (.*)", run_on_node(1, "kube-config", "info", check=False), re.M)
        if len(re.findall(r"\sReady\s", nodes)) == 3 and voters and len(voters[1].split()) == 3:
            return
        time.sleep(0.5)
    sys.exit("the cluster was not Ready after two minutes")


def change_node(number: int, action: str) -> None:
    run_command("hack/node", "--name", lab.CLUSTER.name, number, action)


def send_signal(leader: int, number: signal.Signals) -> None:
    os.kill(agent_pids()[leader], number)


def kill(leader: int) -> float:
    send_signal(leader, signal.SIGKILL)
    moment = time.monotonic()
    # Without this, the node would start its agent again.
    change_node(leader, "--kill")
    return moment


def freeze(leader: int) -> float:
    send_signal(leader, signal.SIGSTOP)
    return time.monotonic()


def set_network(leader: int, state: str) -> float:
    run_command("ip", "-n", f"{lab.CLUSTER.name}-lan", "link", "set", f"n{leader}", state)
    return time.monotonic()


def set_disk(leader: int, option: str) -> float:
    disk = lab.CLUSTER.directory / f"n{leader}/disk"
    if not os.path.ismount(disk):
        sys.exit(f"{disk} is not mounted, so {option} would change the file system of this machine")
    run_command("fsfreeze", option, disk)
    return time.monotonic()


# How the leader fails, which returns the time, and how it is repaired. The names are those of the rows in the results.
FAULTS: dict[str, tuple[Callable[[int], float], Callable[[int], object]]] = {
    "leader killed": (kill, lambda leader: change_node(leader, "--start")),
    "leader frozen": (freeze, lambda leader: send_signal(leader, signal.SIGCONT)),
    "leader disconnected": (lambda leader: set_network(leader, "down"), lambda leader: set_network(leader, "up")),
    "disk of the leader blocked": (
        lambda leader: set_disk(leader, "--freeze"),
        lambda leader: set_disk(leader, "--unfreeze"),
    ),
}


@dataclass
class Writer:
    """A process that writes all the time, and its acknowledged writes: name, start and end."""

    process: subprocess.Popen[str]
    writes: list[tuple[str, float, float]] = field(default_factory=list)

    def read_writes(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            name, start, end = line.split()
            self.writes.append((name, float(start), float(end)))

    def wait_for_write_after(self, moment: float) -> float:
        """The time at which the first write was acknowledged that began after this moment."""
        while time.monotonic() < moment + OUTAGE_LIMIT:
            for _, start, end in self.writes:
                if start > moment:
                    return end
            time.sleep(0.01)
        sys.exit(f"no write succeeded within {OUTAGE_LIMIT} seconds")


@contextmanager
def running_writer(api: ApiClient, node: int, prefix: str) -> Generator[Writer]:
    files = [str(api.files[name]) for name in ("ca", "cert", "key")]
    command = lab.client_module_command("writer", lab.node_address(node), *files, prefix, network="lan")
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    writer = Writer(process)
    reader = threading.Thread(target=writer.read_writes)
    reader.start()
    try:
        yield writer
    finally:
        process.kill()
        process.wait()
        reader.join()


@contextmanager
def running_load(processes: int) -> Generator[None]:
    """Keeps the processors busy with processes on the nodes. They end with their node, so each fault needs new ones."""
    command = ["hack/node", "--name", lab.CLUSTER.name]
    script = "echo started; while :; do :; done"
    loads = [
        subprocess.Popen(
            [*command, str(number % 3 + 1), "sh", "-c", script], cwd=lab.REPO, stdout=subprocess.PIPE, start_new_session=True
        )
        for number in range(processes)
    ]
    try:
        for load in loads:
            assert load.stdout
            if not load.stdout.readline():
                sys.exit("the load did not start")
        yield
    finally:
        for load in loads:
            os.killpg(load.pid, signal.SIGKILL)
            load.wait()


def request_repeatedly(api: ApiClient, method: str, path: str) -> Any:
    """Sends a request again if its connection fails: the node that forwards it may not know the leader yet."""
    deadline = time.monotonic() + 10
    while True:
        try:
            return api.request(method, path)
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def measure_fault(name: str, round_number: int, load: int) -> tuple[float, int]:
    """The length of the outage in milliseconds, and the number of acknowledged writes that were lost."""
    fail, repair = FAULTS[name]
    wait_until_ready()
    time.sleep(PAUSE_BETWEEN_FAULTS)
    api, leader = ApiClient(), find_leader()
    other_nodes = [number for number in (1, 2, 3) if number != leader]
    prefix = f"{name.replace(' ', '-')}-{round_number}"
    with running_load(load), running_writer(api, other_nodes[round_number % 2], prefix) as writer:
        writer.wait_for_write_after(time.monotonic())
        start_time = fail(leader)
        try:
            end_time = writer.wait_for_write_after(start_time)
            time.sleep(max(0, start_time + FAULT_DURATION - time.monotonic()))
        finally:
            repair(leader)
    wait_until_ready()
    names = {item["metadata"]["name"] for item in request_repeatedly(api, "GET", CONFIG_MAPS)["items"]}
    request_repeatedly(api, "DELETE", CONFIG_MAPS)
    return (end_time - start_time) * 1000, sum(write not in names for write, _, _ in writer.writes)


def mount_disks() -> None:
    """Gives each node a file system of its own, which can be frozen. hack/down removes them."""
    for number in (1, 2, 3):
        directory = lab.CLUSTER.directory / f"n{number}"
        (directory / "disk").mkdir(parents=True)
        image = directory / "disk.img"
        run_command("truncate", "--size=2G", image)
        run_command("mkfs.ext4", "-q", image)
        run_command("mount", "-o", "loop", image, directory / "disk")


def format_results(results: dict[str, list[float]], limits: tuple[int, int]) -> tuple[str, list[str]]:
    """Formats outages in milliseconds as a table, and lists the faults after which they were too long."""
    lines = ["| what | min | median | p99 | n |", "|---|---|---|---|---|"]
    missed: list[str] = []
    for name, outages in results.items():
        outages.sort()
        median, p99 = statistics.median(outages), outages[len(outages) * 99 // 100]
        spread = f"{outages[0]:.0f} | {median:.0f} | {p99:.0f} | {len(outages)}"
        lines.append(f"| {name} -> write acknowledged, ms | {spread} |")
        if median > limits[0] or p99 > limits[1]:
            missed.append(name)
    return "\n".join(lines), missed


def measure_failover(args: argparse.Namespace) -> tuple[str, list[str]]:
    """From the moment at which the leader of three nodes fails to the first acknowledged write that began afterwards, through
    another node. The faults take turns. No acknowledged write was lost. With fewer than 100 values, p99 is the largest."""
    results: dict[str, list[float]] = {name: [] for name in FAULTS}
    with lab.temporary_cluster(args.bin, prepare=mount_disks):
        for round_number in range(args.rounds):
            for name in FAULTS:
                outage, lost_writes = measure_fault(name, round_number, args.load)
                print(f"{name}: {outage:.0f} ms", file=sys.stderr, flush=True)
                if lost_writes:
                    sys.exit(f"{name}: {lost_writes} acknowledged writes were lost")
                results[name].append(outage)
    return format_results(results, LOADED_LIMITS if args.load else IDLE_LIMITS)
