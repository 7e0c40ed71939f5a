"""Measures how long a cluster accepts no writes when its leader fails, and serves no site when its address has to move."""

import argparse
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.harness import lab
from benchmarks.harness.keepalived import Keepalived, VrrpInstance
from benchmarks.harness.lab import ApiClient, agent_pids, run_command, run_on_node
from benchmarks.harness.report import Results

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
# The longest outage that is measured, in seconds.
OUTAGE_LIMIT = 60
# How long a fault lasts at least, in seconds. After a shorter one, the cluster assumes that its nodes are overloaded, and waits
# longer before the next election.
FAULT_DURATION = 8
# How long the cluster is complete before the next fault, in seconds. Its nodes have to follow the leader again.
PAUSE_BETWEEN_FAULTS = 1
# Maximum of the median and of the 99th percentile in milliseconds, without and with --load. The cluster address has only the
# second limit.
IDLE_LIMITS = (1000, 2000)
LOADED_LIMITS = (2000, 4000)
# The last octet of the cluster address.
CLUSTER_ADDRESS_HOST = 50
ADDRESS_ROW = "power cut -> HTTP response at the cluster address"
KEEPALIVED_ROWS = {
    "the same with keepalived, default settings": VrrpInstance(51),
    "the same with keepalived, advertisements every 200 ms": VrrpInstance(52, ("version 3", "advert_int 0.2")),
}
# How long the addresses may take to arrive on their nodes before a power cut, in seconds.
HOLDER_TIMEOUT = 20


def find_leader() -> int:
    for number in (1, 2, 3):
        if leaders := lab.find_raft_nodes(number, "leader"):
            return leaders[0]
    sys.exit("the cluster has no leader")


def wait_until_ready() -> None:
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        nodes = run_on_node(1, "kubectl", "get", "nodes", "--no-headers", check=False)
        if len(re.findall(r"\sReady\s", nodes)) == 3 and len(lab.find_raft_nodes(1, "voters")) == 3:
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
class Client:
    """A process that sends requests all the time, and those that have succeeded: name, start and end."""

    process: subprocess.Popen[str]
    requests: list[tuple[str, float, float]] = field(default_factory=list)

    def read_requests(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            name, start, end = line.split()
            self.requests.append((name, float(start), float(end)))

    def wait_for_success_after(self, moment: float, wanted_name: str | None = None) -> float:
        """The time at which the first request succeeded that began after this moment."""
        while time.monotonic() < moment + OUTAGE_LIMIT:
            for name, start, end in self.requests:
                if start > moment and wanted_name in (None, name):
                    return end
            time.sleep(0.01)
        sys.exit(f"no request to {wanted_name or 'the API'} succeeded within {OUTAGE_LIMIT} seconds")


@contextmanager
def running_client(module: str, *arguments: object) -> Generator[Client]:
    process = subprocess.Popen(lab.client_module_command(module, *arguments, network="lan"), stdout=subprocess.PIPE, text=True)
    client = Client(process)
    reader = threading.Thread(target=client.read_requests)
    reader.start()
    try:
        yield client
    finally:
        process.kill()
        process.wait()
        reader.join()


def running_writer(api: ApiClient, node: int, prefix: str) -> AbstractContextManager[Client]:
    return running_client("writer", lab.node_address(node), *(api.files[name] for name in ("ca", "cert", "key")), prefix)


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
        writer.wait_for_success_after(time.monotonic())
        start_time = fail(leader)
        try:
            end_time = writer.wait_for_success_after(start_time)
            time.sleep(max(0, start_time + FAULT_DURATION - time.monotonic()))
        finally:
            repair(leader)
    wait_until_ready()
    names = {item["metadata"]["name"] for item in request_repeatedly(api, "GET", CONFIG_MAPS)["items"]}
    request_repeatedly(api, "DELETE", CONFIG_MAPS)
    return (end_time - start_time) * 1000, sum(write not in names for write, _, _ in writer.requests)


def create_site() -> None:
    """Creates an Ingress for all host names, with a pod on each node."""
    api, labels = ApiClient(), {"app": "site"}
    container = {"name": "nginx", "image": "luxas/nginx-test", "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1}}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    for group, plural, spec in [
        ("apis/apps/v1", "daemonsets", {"selector": {"matchLabels": labels}, "template": template}),
        ("api/v1", "services", {"selector": labels, "ports": [{"port": 80}]}),
        ("apis/networking.k8s.io/v1", "ingresses", {"defaultBackend": {"service": {"name": "site", "port": {"number": 80}}}}),
    ]:
        api.request("POST", f"/{group}/namespaces/default/{plural}", {"metadata": {"name": "site"}, "spec": spec})


def wait_for_responses(client: Client, addresses: list[str], moment: float) -> list[float]:
    """For each address, the milliseconds from this moment to the first response to a later request."""
    return [(client.wait_for_success_after(moment, address) - moment) * 1000 for address in addresses]


def wait_until_site_is_ready() -> None:
    """A node that was off for only a few seconds stays Ready in the API, so this also sends requests to each node."""
    addresses = [lab.node_address(number) for number in (1, 2, 3)]
    with running_client("http_probe", *addresses) as client:
        wait_for_responses(client, addresses, time.monotonic())
    wait_until_ready()
    for number in (1, 2, 3):
        run_on_node(number, "kube-config", "healthy", "--wait", "120")
    run_on_node(1, "kubectl", "rollout", "status", "daemonset", "site", "--timeout=120s")


def find_holders(addresses: list[str]) -> list[int]:
    """The nodes that have any of these addresses. It is empty if an address is on no node."""
    listings = {number: run_command("ip", "-n", f"{lab.CLUSTER.name}-n{number}", "-o", "address") for number in (1, 2, 3)}
    holders = [{number for number, listing in listings.items() if f" {address}/" in listing} for address in addresses]
    return sorted(set[int]().union(*holders)) if all(holders) else []


def wait_for_common_holder(addresses: list[str]) -> int | None:
    """The node that has all these addresses, while the others have none of them."""
    deadline = time.monotonic() + HOLDER_TIMEOUT
    while len(holders := find_holders(addresses)) != 1:
        if time.monotonic() > deadline:
            return None
        time.sleep(0.2)
    return holders[0]


def measure_power_cut(keepalived: Keepalived, load: int) -> list[float]:
    """The outages in milliseconds of the cluster address and of the addresses of keepalived, in the same power cut."""
    instances = list(KEEPALIVED_ROWS.values())
    addresses = [lab.lan_address(CLUSTER_ADDRESS_HOST), *(instance.address for instance in instances)]
    # The cluster address can move to a more suitable node while keepalived starts.
    for _ in range(3):
        wait_until_site_is_ready()
        holder = wait_for_common_holder(addresses[:1]) or sys.exit(f"{addresses[0]} is not on exactly one node")
        with keepalived.running(instances, holder):
            if wait_for_common_holder(addresses) != holder:
                continue
            with running_load(load), running_client("http_probe", *addresses) as client:
                wait_for_responses(client, addresses, time.monotonic())
                # Otherwise each power cut would have about the same distance to keepalived's last advertisement.
                time.sleep(PAUSE_BETWEEN_FAULTS + random.random())
                if find_holders(addresses) != [holder]:
                    continue
                start_time = set_network(holder, "down")
                change_node(holder, "--kill")
                outages = wait_for_responses(client, addresses, start_time)
        change_node(holder, "--start")
        return outages
    sys.exit(f"{', '.join(addresses)} did not stay on one node; BRAMBLE_KEEP_LAB=1 keeps the logs of the nodes")


def measure_address_moves(keepalived: Keepalived, rounds: int, load: int) -> Results:
    create_site()
    run_on_node(1, "kube-config", "cluster-address", lab.lan_address(CLUSTER_ADDRESS_HOST))
    results: Results = {name: [] for name in (ADDRESS_ROW, *KEEPALIVED_ROWS)}
    for _ in range(rounds):
        for name, outage in zip(results, measure_power_cut(keepalived, load), strict=True):
            print(f"{name}: {outage:.0f} ms", file=sys.stderr, flush=True)
            results[name].append(outage)
    return results


def measure_leader_faults(rounds: int, load: int) -> Results:
    results: Results = {}
    for round_number in range(rounds):
        for name in FAULTS:
            outage, lost_writes = measure_fault(name, round_number, load)
            print(f"{name}: {outage:.0f} ms", file=sys.stderr, flush=True)
            if lost_writes:
                sys.exit(f"{name}: {lost_writes} acknowledged writes were lost")
            results.setdefault(f"{name} -> write acknowledged", []).append(outage)
    return results


def mount_disks() -> None:
    """Gives each node a file system of its own, which can be frozen. hack/down removes them."""
    for number in (1, 2, 3):
        directory = lab.CLUSTER.directory / f"n{number}"
        (directory / "disk").mkdir(parents=True)
        image = directory / "disk.img"
        run_command("truncate", "--size=2G", image)
        run_command("mkfs.ext4", "-q", image)
        run_command("mount", "-o", "loop", image, directory / "disk")


def format_results(results: Results, limits: tuple[int, int]) -> tuple[str, list[str]]:
    """Formats outages in milliseconds as a table, and lists the faults after which they were too long."""
    lines = ["| what | min | median | p99 | n |", "|---|---|---|---|---|"]
    missed: list[str] = []
    for name, outages in results.items():
        outages.sort()
        median, p99 = statistics.median(outages), outages[len(outages) * 99 // 100]
        spread = f"{outages[0]:.0f} | {median:.0f} | {p99:.0f} | {len(outages)}"
        lines.append(f"| {name}, ms | {spread} |")
        is_median_missed = name != ADDRESS_ROW and median > limits[0]
        if name not in KEEPALIVED_ROWS and (is_median_missed or p99 > limits[1]):
            missed.append(name)
    return "\n".join(lines), missed


def measure_failover(args: argparse.Namespace) -> tuple[str, list[str]]:
    """From the moment at which the leader of three nodes fails to the first acknowledged write that began afterwards, through
    another node. The faults take turns. No acknowledged write was lost. With fewer than 100 values, p99 is the largest.

    Then the node with the [cluster address](../how-to/network/cluster-address.md) loses its power. In the same power cuts,
    it also has two addresses of Debian's keepalived. A client requests a page of an Ingress at each address every 20 ms,
    over new connections. By default, keepalived advertises an address every second. Bramble does so every 200 ms, and waits
    longer than keepalived with this interval, so that a holder that was only cut off has released the address."""
    keepalived = Keepalived()
    with lab.temporary_cluster(args.bin, prepare=mount_disks):
        results = measure_leader_faults(args.rounds, args.load)
        results |= measure_address_moves(keepalived, args.rounds, args.load)
    table, missed = format_results(results, LOADED_LIMITS if args.load else IDLE_LIMITS)
    return f"{table}\n\nThe peer is keepalived {keepalived.version()}.", missed
