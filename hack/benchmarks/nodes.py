"""Grows one cluster to 90 nodes, and measures at each size what its operations cost the leader."""

import argparse
import fcntl
import http.client
import itertools
import os
import signal
import sys
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.cluster import process_usage
from benchmarks.harness import lab
from benchmarks.harness.report import format_number

DEFAULT_NODE_COUNTS = (3, 30, 90)
# A smaller cluster has only one voter. The upper limit is that of hack/up.
VALID_NODE_COUNTS = range(3, 91)
# One of them belongs to the DaemonSet.
PODS_PER_NODE = 10
DEPLOYMENTS_PER_SERVICE = 10
# A node fetches its first copy of the cluster's state within a minute after it has joined.
SETTLING_SECONDS = 62
IDLE_SECONDS = 20
TIMEOUT_SECONDS = 300
# Relative to the other nodes.
VOTER_CPU_WEIGHT = 30
NODES_PATH = "/api/v1/nodes"
PODS_PATH = "/api/v1/namespaces/default/pods"
APPS_PATH = "/apis/apps/v1/namespaces/default"

IDLE_MEMORY = "idle: leader's memory, MiB"
IDLE_CPU = "idle: leader's CPU, % of one core"
PEAK_MEMORY = "leader's peak memory, MiB"
MEMORY_LIMIT_MIB = 200
LINEAR_ROWS = (IDLE_MEMORY, IDLE_CPU, PEAK_MEMORY, "DaemonSet rollout: leader's CPU time, s")
# How much the cost per node may rise from one size to the next. More nodes compete for the caches of the same cores. A quadratic
# cost per node would triple from 30 to 90 nodes.
LINEAR_TOLERANCE = 1.5

# The namespaces of one kernel share these limits, while each real node has its own.
SHARED_KERNEL_LIMITS = {
    "fs/inotify/max_user_instances": 4096,
    "net/core/netdev_max_backlog": 16384,
    "net/ipv4/neigh/default/gc_thresh2": 65536,
    "net/ipv4/neigh/default/gc_thresh3": 65536,
    "net/ipv6/neigh/default/gc_thresh2": 65536,
    "net/ipv6/neigh/default/gc_thresh3": 65536,
}


@contextmanager
def raised_kernel_limits() -> Generator[None]:
    previous_values: dict[Path, str] = {}
    try:
        for name, minimum in SHARED_KERNEL_LIMITS.items():
            path = Path("/proc/sys", name)
            if path.exists() and int(value := path.read_text()) < minimum:
                path.write_text(str(minimum))
                previous_values[path] = value
        yield
    finally:
        for path, value in previous_values.items():
            path.write_text(value)


def run_lab_script(script: str) -> None:
    """Calls functions of hack/lib/lab.sh without the cluster's lock, with which hack/node changes one node at a time."""
    setup = 'source hack/lib/common.sh; source hack/lib/lab.sh; use_cluster "$0"; exec {LOCK_FD}</dev/null'
    lab.run_command("bash", "-euo", "pipefail", "-c", f"{setup}; {script}", lab.CLUSTER.name)


def run_for_nodes(script: str, nodes: Iterable[int], parallelism: int = 8) -> None:
    with ThreadPoolExecutor(parallelism) as pool:
        list(pool.map(run_lab_script, (f"node={node}; {script}" for node in nodes)))


def agent_pid(node: int) -> int:
    init = int((lab.CLUSTER.directory / f"n{node}/pid").read_text())
    for child in Path(f"/proc/{init}/task/{init}/children").read_text().split():
        if Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")[1:2] == [b"agent"]:
            return int(child)
    sys.exit(f"the agent of node{node} does not run: repeat with BRAMBLE_KEEP_LAB=1, and see its log")


def cpu_seconds(pid: int) -> float:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)


def find_nodes_with_role(role: str) -> list[int]:
    """Waits for the numbers of the `leader` or the `voters`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        if numbers := lab.find_raft_nodes(1, role):
            return numbers
        time.sleep(1)
    sys.exit(f"the cluster has no {role}")


def prioritize_voters(voters: Iterable[int]) -> None:
    """With equal weights, the leader would get a ninetieth of the cores while the other nodes start pods."""
    # `lan` has the registry, and forwards the requests of the benchmark.
    for host in ("lan", *(f"n{node}" for node in voters)):
        cgroup = f"bramble-lab.{lab.CLUSTER.name}.{host}"
        for name, default in ((f"{cgroup}/cpu.weight", 100), (f"cpu/{cgroup}/cpu.shares", 1024)):
            if (path := Path("/sys/fs/cgroup", name)).exists():
                path.write_text(str(VOTER_CPU_WEIGHT * default))


def cut_power(nodes: Sequence[int]) -> None:
    """Stops all agents first, because it takes seconds to remove the nodes."""
    for pid in [agent_pid(node) for node in nodes]:
        os.kill(pid, signal.SIGSTOP)
    run_for_nodes("kill_node $node", nodes)


def kill_all_nodes() -> None:
    """hack/down ends one node after the other, which takes many minutes if the others overload the machine."""
    for pid_file in lab.CLUSTER.directory.glob("n*/pid"):
        with suppress(OSError, ValueError):
            init = int(pid_file.read_text())
            if f"/bramble-lab.{lab.CLUSTER.name}." in Path(f"/proc/{init}/cgroup").read_text():
                os.kill(init, signal.SIGKILL)


def restore_power(nodes: Sequence[int], voters: Sequence[int]) -> None:
    """Returns at the moment at which all agents start. While the nodes are set up, a script waits in the place of each agent."""
    program = lab.CLUSTER.directory / "bin/bramble"
    with program.with_name("start.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        agent = program.rename(program.with_name("bramble.waiting"))
        try:
            program.write_text('#!/bin/sh\nflock --shared /usr/lib/bramble/start.lock true\nexec "$0" "$@"\n')
            program.chmod(0o755)
            run_for_nodes("start_node $node", nodes)
            prioritize_voters(voters)
        finally:
            agent.replace(program)


def workload_manifest(kind: str, name: str, version: int, **spec: object) -> dict[str, Any]:
    container = {
        "name": "main",
        "image": "busybox",
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", "trap exit TERM; sleep 1000000 & wait"],
        # The scheduler spreads the pods by their requests.
        "resources": {"requests": {"cpu": f"{20 * (os.cpu_count() or 1)}m"}},
    }
    template = {"metadata": {"labels": {"app": name, "version": str(version)}}, "spec": {"containers": [container]}}
    spec |= {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def daemon_set_manifest(version: int) -> dict[str, Any]:
    return workload_manifest("DaemonSet", "daemon", version, updateStrategy={"rollingUpdate": {"maxUnavailable": "10%"}})


def is_ready(node_or_pod: Any) -> bool:
    conditions = node_or_pod.get("status", {}).get("conditions", [])
    is_deleted = "deletionTimestamp" in node_or_pod["metadata"]
    return not is_deleted and any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def container_id(pod: Any) -> str | None:
    return pod["status"].get("containerStatuses", [{}])[0].get("containerID")


class GrowingCluster:
    """A cluster that starts with one node, and its results by row and number of nodes."""

    def __init__(self) -> None:
        self.api = lab.ApiClient()
        self.node_count = 1
        self.deployment_count = 0
        self.lost_nodes: list[int] = []
        self.results: dict[str, dict[int, float]] = {}
        self.api.request("POST", f"{APPS_PATH}/daemonsets", daemon_set_manifest(0))

    def record(self, row: str, value: float) -> None:
        print(f"{self.node_count} nodes, {row}: {format_number(value)}", file=sys.stderr, flush=True)
        self.results.setdefault(row, {})[self.node_count] = value

    def wait_until_ready(self, path: str, count: int, is_counted: Callable[[Any], bool] = lambda _: True) -> None:
        """Waits for this number of Ready objects. It watches them, because repeated lists would add to the leader's costs."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        names: set[str] = set()
        while time.monotonic() < deadline:
            try:
                listed = self.api.request("GET", path)
                names = {item["metadata"]["name"] for item in listed["items"] if is_ready(item) and is_counted(item)}
                events = self.api.watch(
                    f"{path}?watch=true&timeoutSeconds=100&resourceVersion={listed['metadata']['resourceVersion']}"
                )
                while len(names) < count and (event := next(events, None)) and event["type"] != "ERROR":
                    item = event["object"]
                    names.discard(item["metadata"]["name"])
                    if event["type"] != "DELETED" and is_ready(item) and is_counted(item):
                        names.add(item["metadata"]["name"])
                if len(names) >= count:
                    return
            except (OSError, RuntimeError, ValueError, http.client.HTTPException):
                # The API is unavailable until a leader is elected.
                time.sleep(0.2)
        sys.exit(f"{path}: only {len(names)} of {count} objects were Ready after {TIMEOUT_SECONDS} s")

    @staticmethod
    def leader_pid() -> int:
        return agent_pid(find_nodes_with_role("leader")[0])

    @contextmanager
    def measured(self, operation: str) -> Generator[None]:
        prioritize_voters(find_nodes_with_role("voters"))
        cpu_before = {pid: cpu_seconds(pid) for pid in map(agent_pid, range(1, self.node_count + 1))}
        start_time = time.monotonic()
        yield
        self.record(f"{operation}, s", time.monotonic() - start_time)
        leader = self.leader_pid()
        self.record(f"{operation}: leader's CPU time, s", cpu_seconds(leader) - cpu_before.get(leader, 0))

    def join(self, nodes: Sequence[int]) -> None:
        run_for_nodes('run_on_node $node kube-config enable-worker "$(node_ip 1)"', nodes, parallelism=len(nodes))
        self.wait_until_ready(NODES_PATH, nodes[-1])

    def grow(self, node_count: int) -> None:
        new_nodes = range(self.node_count + 1, node_count + 1)
        run_lab_script(f"NODES={node_count}; save_cluster")
        run_for_nodes("start_node $node", [*self.lost_nodes, *new_nodes])
        run_for_nodes("wait_for 60 run_on_node $node test -S /run/bramble/agent.sock", new_nodes)
        self.wait_until_ready(NODES_PATH, self.node_count)
        self.node_count = node_count
        self.record("new nodes", len(new_nodes))
        with self.measured("new nodes join at once"):
            self.join(new_nodes)

    def start_pods(self) -> None:
        connection = self.api.new_connection(TIMEOUT_SECONDS)
        with self.measured("their pods start"):
            for number in range(self.deployment_count, self.node_count):
                name = f"app-{number}"
                deployment = workload_manifest("Deployment", name, 0, replicas=PODS_PER_NODE - 1)
                self.api.request("POST", f"{APPS_PATH}/deployments", deployment, connection)
                if number % DEPLOYMENTS_PER_SERVICE == 0:
                    spec = {"selector": {"app": name}, "ports": [{"port": 80}]}
                    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}
                    self.api.request("POST", "/api/v1/namespaces/default/services", service, connection)
            self.wait_until_ready(PODS_PATH, self.node_count * PODS_PER_NODE)
        self.deployment_count = self.node_count

    def measure_idle_leader(self) -> None:
        leader = self.leader_pid()
        cpu_before = cpu_seconds(leader)
        time.sleep(IDLE_SECONDS)
        self.record(IDLE_CPU, 100 * (cpu_seconds(leader) - cpu_before) / IDLE_SECONDS)
        self.record(IDLE_MEMORY, process_usage([leader])["rss"])

    def roll_out_daemon_set(self) -> None:
        version = self.node_count
        with self.measured("DaemonSet rollout"):
            self.api.request("PUT", f"{APPS_PATH}/daemonsets/daemon", daemon_set_manifest(version))
            self.wait_until_ready(PODS_PATH, self.node_count, lambda pod: pod["metadata"]["labels"]["version"] == str(version))

    def restart_all_nodes(self) -> None:
        # The pods are still Ready in the API after the power cut.
        old_containers = {container_id(pod) for pod in self.api.request("GET", PODS_PATH)["items"]}
        nodes, voters = range(1, self.node_count + 1), find_nodes_with_role("voters")
        cut_power(nodes)
        restore_power(nodes, voters)
        start_time = time.monotonic()
        self.wait_until_ready(NODES_PATH, 0)
        self.record("start after a power cut: API answers, s", time.monotonic() - start_time)
        self.wait_until_ready(PODS_PATH, self.node_count * PODS_PER_NODE, lambda pod: container_id(pod) not in old_containers)
        self.record("start after a power cut, s", time.monotonic() - start_time)
        self.record("start after a power cut: leader's CPU time, s", cpu_seconds(self.leader_pid()))

    def lose_third_of_nodes(self) -> None:
        leader, voters = find_nodes_with_role("leader")[0], find_nodes_with_role("voters")
        # The benchmark reaches the API through node 1.
        candidates = [node for node in range(2, self.node_count + 1) if node != leader]
        lost_voters = [node for node in candidates if node in voters][: (len(voters) - 1) // 2]
        self.lost_nodes = [*lost_voters, *(node for node in candidates if node not in voters)][: self.node_count // 3]
        lost_names = {f"node{node}" for node in self.lost_nodes}
        # The pods of the DaemonSet are not replaced.
        pod_count = self.node_count * PODS_PER_NODE - len(lost_names)
        with self.measured("loss of a third of the nodes"):
            cut_power(self.lost_nodes)
            self.wait_until_ready(PODS_PATH, pod_count, lambda pod: pod["spec"]["nodeName"] not in lost_names)

    def measure_size(self, node_count: int) -> None:
        self.grow(node_count)
        settled_time = time.monotonic() + SETTLING_SECONDS
        self.start_pods()
        time.sleep(max(settled_time - time.monotonic(), 0))
        self.measure_idle_leader()
        self.roll_out_daemon_set()
        peak_before_restart = process_usage([self.leader_pid()])["peak"]
        self.restart_all_nodes()
        self.lose_third_of_nodes()
        self.record(PEAK_MEMORY, max(peak_before_restart, process_usage([self.leader_pid()])["peak"]))


def find_missed_limits(results: dict[str, dict[int, float]]) -> list[str]:
    missed = [f"{PEAK_MEMORY} at {count} nodes" for count, peak in results[PEAK_MEMORY].items() if peak >= MEMORY_LIMIT_MIB]
    for row in LINEAR_ROWS:
        for (count, cost), (next_count, next_cost) in itertools.pairwise(results[row].items()):
            if next_cost / next_count > LINEAR_TOLERANCE * cost / count:
                missed.append(f"{row} grows more than linearly from {count} to {next_count} nodes")
    return missed


def measure_nodes(args: argparse.Namespace) -> tuple[str, list[str]]:
    """One cluster grows from one node to each size. It has ten pods per node: a DaemonSet, and Deployments of nine replicas, of
    which every tenth has a Service. Each time ends when all nodes or pods are Ready. The rollout replaces a tenth of the pods at
    a time. The lost nodes include a minority of the voters, and their pods are replaced after the default 15 s.

    All nodes share the cores of one machine, so times grow with the work that real nodes would do in parallel. Voters have a
    higher CPU weight. The leader's figures cover only its agent, and memory is RSS."""
    node_counts = sorted(set(args.node_counts or DEFAULT_NODE_COUNTS))
    if any(count not in VALID_NODE_COUNTS for count in node_counts):
        sys.exit(f"--nodes must be from {VALID_NODE_COUNTS[0]} to {VALID_NODE_COUNTS[-1]}")
    with lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"), raised_kernel_limits():
        cluster = GrowingCluster()
        try:
            for count in node_counts:
                cluster.measure_size(count)
        finally:
            kill_all_nodes()
    lines = [f"| nodes | {' | '.join(map(str, node_counts))} |", "|---" * (len(node_counts) + 1) + "|"]
    for row, values in cluster.results.items():
        cells = [str(value) if isinstance(value, int) else format_number(value) for value in values.values()]
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines), find_missed_limits(cluster.results)
