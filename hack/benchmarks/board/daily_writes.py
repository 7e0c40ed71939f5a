"""Measures what a cluster in a steady state writes to its cards, and extrapolates it to a day."""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from benchmarks.board import workloads
from benchmarks.board.card_trace import EXT4_JOURNAL, EXT4_METADATA, CardTrace
from benchmarks.board.connection import NodeApi, bramble_api, read_metric, retry_until_true
from benchmarks.board.workloads import CORE_API, DEPLOYMENTS, PODS
from benchmarks.faults import failover
from benchmarks.harness import lab

NODE_TITLES = {1: "node 1", 2: "node 2, with the crash loop", 3: "node 3"}
CRASH_LOOP_NODE = 2
APPLICATION_NODES = {f"app-{node}-{number}": node for node in (1, 3) for number in range(5)}
SECONDS_PER_DAY = 86_400
LIMIT_BYTES_PER_DAY = 30_000_000
# The kubelet's longest delay between restarts, in seconds.
MAX_BACKOFF = 300
# How long the crashing container runs.
CRASH_SECONDS = 1
# All changes have reached the card after this time.
WRITEBACK_SECONDS = 45
# The files and events of new pods are written after this time.
SETTLE_SECONDS = 2 * WRITEBACK_SECONDS
REQUEST_INTERVAL = 10
LOGGING_SECONDS = 120
TRACE_INTERVAL = 2
# `StoreConfig::snapshot_bytes`.
LOG_BYTES_PER_SNAPSHOT = 4 << 20
# journalctl puts the time, the host and the unit before each line.
JOURNAL_PREFIX_BYTES = 48

RAFT_LOG = "/var/lib/bramble/raft/log"
# The first source with a matching prefix gets a write.
SOURCES = {
    "Raft log": ("/var/lib/bramble/raft/",),
    "files of containers and pods": ("/var/lib/bramble/containers/", "/var/lib/bramble/pods/"),
    "container logs": ("/var/log/pods/", "/var/lib/bramble/logs/"),
    "ext4 journal": (EXT4_JOURNAL,),
    "ext4 inodes, directories and bitmaps": (EXT4_METADATA,),
    "other and short-lived files": ("",),
}
TOTAL_ROW = "**total with the crash loop and silent applications**"
LOGGING_ROW = f"**total without the crash loop, if each application logs a line every {REQUEST_INTERVAL} s**"


def create_crash_loop(api: NodeApi) -> None:
    crash = workloads.shell_pod_spec(f"echo cannot connect to the database; sleep {CRASH_SECONDS}; exit 1")
    api.request("POST", DEPLOYMENTS, workloads.deployment("crash", crash | {"nodeName": f"node{CRASH_LOOP_NODE}"}))


def create_applications(api: NodeApi) -> None:
    api.request("POST", f"{CORE_API}/services", workloads.service("no-endpoints"))
    for name, node in APPLICATION_NODES.items():
        workloads.create_application(api, name, workloads.web_pod_spec() | {"nodeName": f"node{node}"})
    for name in APPLICATION_NODES:
        api.watch_until(DEPLOYMENTS, name, workloads.is_rolled_out)


def read_crash_status(api: NodeApi) -> Any:
    """Empty until the kubelet has reported the container."""
    pods = api.request("GET", f"{PODS}?labelSelector=app=crash")["items"]
    return next((status for pod in pods for status in pod["status"].get("containerStatuses", [])), dict[str, Any]())


def has_max_backoff(api: NodeApi) -> bool:
    return "back-off 5m" in read_crash_status(api).get("state", {}).get("waiting", {}).get("message", "")


def collect_writes(traces: dict[int, CardTrace], seconds: float) -> dict[int, Counter[str]]:
    written, deadline = {node: Counter[str]() for node in traces}, time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining, TRACE_INTERVAL))
        for node, trace in traces.items():
            trace.sync_if_due()
            written[node] += trace.read_new_writes()
    return written


def agent_log_bytes(node: int) -> int:
    log = (lab.CLUSTER.directory / f"n{node}.log").read_bytes()
    return len(log) + JOURNAL_PREFIX_BYTES * log.count(b"\n")


def raft_log_bytes(node: int) -> int:
    return lab.node_file(node, RAFT_LOG).stat().st_size


def subtract_raft_log_growth(node: int, written: Counter[str], initial_size: int) -> None:
    """A new log file grows in large steps of zeros. That ends when the store reuses its old files."""
    growth = max(0, raft_log_bytes(node) - initial_size)
    print(f"node{node} wrote these bytes, {growth} of them zeros: {dict(written.most_common())}", file=sys.stderr, flush=True)
    written[RAFT_LOG] -= growth


def measure_steady_state(traces: dict[int, CardTrace], seconds: int) -> dict[int, dict[str, float]]:
    """The bytes per day of each node and source."""
    agent_logs, raft_logs = ({node: size(node) for node in traces} for size in (agent_log_bytes, raft_log_bytes))
    results: dict[int, dict[str, float]] = {}
    for node, written in collect_writes(traces, seconds).items():
        subtract_raft_log_growth(node, written, raft_logs[node])
        daily = results[node] = dict.fromkeys(SOURCES, 0.0)
        for owner, length in written.items():
            source = next(source for source, prefixes in SOURCES.items() if owner.startswith(prefixes))
            daily[source] += length * SECONDS_PER_DAY / seconds
        state_bytes = read_metric(node, "etcd_mvcc_db_total_size_in_bytes")
        daily["Raft snapshots and the daily copy (computed)"] = state_bytes * (1 + daily["Raft log"] / LOG_BYTES_PER_SNAPSHOT)
        daily["the agent's log (computed)"] = (agent_log_bytes(node) - agent_logs[node]) * SECONDS_PER_DAY / seconds
        daily[TOTAL_ROW] = sum(daily.values())
    return results


@contextmanager
def repeated_requests(*names: str) -> Generator[None]:
    urls = " ".join(f"http://{name}.default.svc.cluster.local" for name in names)
    marker = lab.run_on_node(1, "mktemp").strip()
    lab.start_on_node(1, "sh", "-c", f"while [ -e {marker} ]; do curl -s -m 5 {urls} >/dev/null & sleep {REQUEST_INTERVAL}; done")
    yield
    lab.run_on_node(1, "rm", marker)


def sync_cards_for(traces: dict[int, CardTrace], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining, TRACE_INTERVAL))
        for trace in traces.values():
            trace.sync_if_due()


def measure_logging(traces: dict[int, CardTrace]) -> dict[int, float]:
    """The bytes per day of each node while the applications log requests, and nothing crashes."""
    sync_cards_for(traces, SETTLE_SECONDS)
    for trace in traces.values():
        trace.skip_new_writes()
    raft_logs = {node: raft_log_bytes(node) for node in traces}
    sync_cards_for(traces, LOGGING_SECONDS)
    written = {node: trace.read_new_writes() for node, trace in traces.items()}
    for node in traces:
        subtract_raft_log_growth(node, written[node], raft_logs[node])
    for name in APPLICATION_NODES:
        log = lab.run_on_node(1, "kubectl", "logs", f"deployment/{name}", f"--since={LOGGING_SECONDS}s")
        if log.count("GET /") < LOGGING_SECONDS / REQUEST_INTERVAL / 2:
            sys.exit(f"{name} has logged fewer than half of the requests; repeat it on a less busy machine")
    return {node: written[node].total() * SECONDS_PER_DAY / LOGGING_SECONDS for node in traces}


def format_results(results: dict[int, dict[str, float]]) -> str:
    lines = [f"| MB per day and card | {' | '.join(NODE_TITLES.values())} |", "|---" * (len(NODE_TITLES) + 1) + "|"]
    lines += [f"| {row} | {' | '.join(f'{results[node][row] / 1e6:.1f}' for node in NODE_TITLES)} |" for row in results[1]]
    return "\n".join(lines)


def measure_daily_writes(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Three [modelled boards](#the-model-of-a-pi-3) run ten applications, one crash loop, and one Service without endpoints that
    gets a request every 10 s. An application is nginx with two probes, a ConfigMap, a Secret and a Service. Each write that
    reaches a card counts for the owner of its block. The measurement begins when the crash loop restarts every five minutes,
    covers whole periods of it, and is extrapolated to a day. The applications are silent meanwhile, so Bramble causes the total.
    The last row is from two other minutes. It has no goal, because logs are not buffered. The cards are synced every 30 s, which
    stands for the default writeback of Linux. Nodes 1 and 3 run five applications each.

    The goal is less than 30 MB a day, and the benchmark fails above it. **A node with a crash loop misses this goal**, which is
    104 KB for each restart. A trace of the blocks shows where the writes of a restart come from:

    * The container's log, exit code and other files have 24 KiB.
    * Creating these files and deleting an earlier run's files changes about 17 blocks of metadata. ext4 writes each block to its
      journal and then to its place, which takes about 150 KiB. Files on tmpfs would avoid this, but a power cut would then lose
      the exit code and the log of the crash.
    * Every voter stores two events, and two statuses each of the pod, its ReplicaSet and its Deployment: 26 KiB.
    * Appends change the modification time of the Raft log, which costs every voter up to 16 KiB three or four times. The mount
      option `lazytime` would avoid this, but after a power cut, copies and backups could then miss a changed file of a volume.

    Two rows are computed. Snapshots and copies are too rare to observe, so each counts with the size of the cluster's state.
    The agent's log counts with the size of its text, which a card image saves every 15 minutes. Not included are
    the operating system, the zeros with which a new Raft log file grows, the hourly status of Nodes, other rare events, and the
    write amplification inside a card."""
    periods = max(1, args.minutes * 60 // MAX_BACKOFF)
    with lab.temporary_cluster(args.bin, "--board", args.board, "--no-workload"), repeated_requests("no-endpoints"):
        failover.wait_until_ready()
        api = bramble_api(1)
        create_applications(api)
        traces = {node: CardTrace(node) for node in NODE_TITLES}
        # Logs come first, because the kubelet writes the event counts of a crash loop for minutes after its pod is deleted.
        with repeated_requests(*APPLICATION_NODES):
            logging_totals = measure_logging(traces)
        create_crash_loop(api)
        print("waiting about six minutes for the steady state", file=sys.stderr, flush=True)
        retry_until_true("the longest back-off", lambda: has_max_backoff(api), TRACE_INTERVAL, 2 * MAX_BACKOFF)
        collect_writes(traces, WRITEBACK_SECONDS)
        initial_restarts = read_crash_status(api)["restartCount"]
        results = measure_steady_state(traces, periods * (MAX_BACKOFF + CRASH_SECONDS))
        restarts = read_crash_status(api)["restartCount"] - initial_restarts
        for node, daily in logging_totals.items():
            results[node][LOGGING_ROW] = daily
        if restarts != periods:
            sys.exit(f"no steady state: {restarts} restarts in {periods} periods; repeat it on a less busy machine")
    missed = [f"daily writes of node {node}" for node in results if results[node][TOTAL_ROW] >= LIMIT_BYTES_PER_DAY]
    remark = (
        f"The first total is extrapolated from {periods * MAX_BACKOFF // 60} minutes.\n"
        "These minutes can include the deletion of a downloaded layer, which happens once, 15 minutes after a pull."
    )
    return f"{format_results(results)}\n\n{remark}", missed
