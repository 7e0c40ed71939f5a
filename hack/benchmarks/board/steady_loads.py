"""Measures what a cluster in a steady state writes to its cards, and extrapolates it to a day."""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from benchmarks.board import workloads
from benchmarks.board.card_trace import EXT4_JOURNAL, EXT4_METADATA, CardTrace
from benchmarks.board.connection import NodeApi, bramble_api, read_metric, retry_until_true
from benchmarks.board.workloads import CORE_API, DEPLOYMENTS, PODS
from benchmarks.faults import failover
from benchmarks.harness import lab

# The bytes per day of each node and source.
DailyWrites = dict[int, dict[str, float]]

NODES = (1, 2, 3)
# The node with the crash loop or the CronJob.
LOADED_NODE = 2
APPLICATION_NODES = {f"app-{node}-{number}": node for node in (1, 3) for number in range(5)}
SECONDS_PER_DAY = 86_400
# Bytes per day.
CRASH_LOOP_LIMITS = dict.fromkeys(NODES, 30_000_000) | {LOADED_NODE: 74_000_000}
CRON_JOB_LIMITS = dict.fromkeys(NODES, 50_000_000) | {LOADED_NODE: 225_000_000}
CRON_JOBS = "/apis/batch/v1/namespaces/default/cronjobs"
CRON_JOB_RUNS = 4
# At this second of a minute, all writes of the CronJob's last run have reached the card.
QUIET_SECOND = 52
# The kubelet's longest delay between restarts, in seconds.
MAX_BACKOFF = 300
# How long the crashing container runs.
CRASH_SECONDS = 1
# The files and events of new pods are written after this time.
SETTLE_SECONDS = 90
REQUEST_INTERVAL = 10
LOGGING_SECONDS = 180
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
TOTAL_ROW = "**total**"


def create_crash_loop(api: NodeApi) -> None:
    crash = workloads.shell_pod_spec(f"echo cannot connect to the database; sleep {CRASH_SECONDS}; exit 1")
    api.request("POST", DEPLOYMENTS, workloads.deployment("crash", crash | {"nodeName": f"node{LOADED_NODE}"}))


def create_applications(api: NodeApi) -> None:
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
    print(f"{lab.CLUSTER.name}: node{node} wrote {dict(written.most_common())}, with {growth} zeros", file=sys.stderr, flush=True)
    written[RAFT_LOG] -= growth


def measure_steady_state(traces: dict[int, CardTrace], seconds: int) -> DailyWrites:
    agent_logs, raft_logs = ({node: size(node) for node in traces} for size in (agent_log_bytes, raft_log_bytes))
    results: DailyWrites = {}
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


@contextmanager
def traced_cluster(args: argparse.Namespace) -> Generator[tuple[NodeApi, dict[int, CardTrace]]]:
    with lab.temporary_cluster(args.bin, "--board", args.board, "--no-workload"):
        failover.wait_until_ready()
        yield bramble_api(1), {node: CardTrace(node) for node in NODES}


def settle(traces: dict[int, CardTrace], seconds: float) -> None:
    """Waits, and discards the writes up to then."""
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining, TRACE_INTERVAL))
        for trace in traces.values():
            trace.sync_if_due()
            trace.skip_new_writes()


def run_crash_loop(args: argparse.Namespace) -> DailyWrites:
    periods = max(1, args.minutes * 60 // MAX_BACKOFF)
    with traced_cluster(args) as (api, traces), repeated_requests("no-endpoints"):
        api.request("POST", f"{CORE_API}/services", workloads.service("no-endpoints"))
        create_crash_loop(api)
        create_applications(api)
        retry_until_true("the longest back-off", lambda: has_max_backoff(api), TRACE_INTERVAL, 2 * MAX_BACKOFF)
        settle(traces, SETTLE_SECONDS)
        initial_restarts = read_crash_status(api)["restartCount"]
        results = measure_steady_state(traces, periods * (MAX_BACKOFF + CRASH_SECONDS))
        restarts = read_crash_status(api)["restartCount"] - initial_restarts
        if restarts != periods:
            sys.exit(f"no steady state: {restarts} restarts in {periods} periods; repeat it on a less busy machine")
        return results


def run_logging(args: argparse.Namespace) -> DailyWrites:
    with traced_cluster(args) as (api, traces):
        create_applications(api)
        with repeated_requests(*APPLICATION_NODES):
            settle(traces, SETTLE_SECONDS)
            results = measure_steady_state(traces, LOGGING_SECONDS)
            for name in APPLICATION_NODES:
                log = lab.run_on_node(1, "kubectl", "logs", f"deployment/{name}", f"--since={LOGGING_SECONDS}s")
                if log.count("GET /") < LOGGING_SECONDS / REQUEST_INTERVAL / 2:
                    sys.exit(f"{name} has logged fewer than half of the requests; repeat it on a less busy machine")
        return results


def list_completion_times(api: NodeApi) -> list[float]:
    events = api.request("GET", f"{CORE_API}/events?fieldSelector=reason=Completed")["items"]
    return [datetime.fromisoformat(event["metadata"]["creationTimestamp"]).timestamp() for event in events]


def run_cron_job(args: argparse.Namespace) -> DailyWrites:
    pod = workloads.shell_pod_spec("date")
    pod |= {"restartPolicy": "Never", "nodeSelector": {"kubernetes.io/hostname": f"node{LOADED_NODE}"}}
    spec = {"schedule": "* * * * *", "successfulJobsHistoryLimit": 1, "jobTemplate": {"spec": {"template": {"spec": pod}}}}
    with traced_cluster(args) as (api, traces):
        api.request("POST", CRON_JOBS, {"metadata": {"name": "date"}, "spec": spec})
        # The first run pulls the image, and deletes no earlier run.
        retry_until_true("two runs of the CronJob", lambda: len(list_completion_times(api)) >= 2, TRACE_INTERVAL, 300)
        settle(traces, (QUIET_SECOND - time.time()) % 60)
        start, seconds = time.time(), CRON_JOB_RUNS * 60
        results = measure_steady_state(traces, seconds)
        runs = sum(start <= completion < start + seconds for completion in list_completion_times(api))
        if runs != CRON_JOB_RUNS:
            sys.exit(f"no steady state: {runs} runs in {CRON_JOB_RUNS} minutes; repeat it on a less busy machine")
        return results


def format_results(writes: DailyWrites) -> str:
    rows = [["MB per day and card", *(f"node {node}" for node in NODES)], ["---"] * (len(NODES) + 1)]
    rows += [[row, *(f"{writes[node][row] / 1e6:.1f}" for node in NODES)] for row in writes[1]]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def judge_results(writes: DailyWrites, load: str, limits: dict[int, int]) -> tuple[str, list[str]]:
    return format_results(writes), [
        f"With {load}, node {node} writes {writes[node][TOTAL_ROW] / 1e6:.0f} MB a day; the goal is {limit / 1e6:.0f} MB."
        for node, limit in limits.items()
        if writes[node][TOTAL_ROW] > limit
    ]


def measure_crash_loop(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Node 2 has a crash loop, and nodes 1 and 3 run five silent applications each. An application is nginx with two probes, a
    ConfigMap, a Secret and a Service. The measurement covers whole periods of five minutes between restarts. The goal is 74 MB a
    day for node 2, and 30 MB for other nodes. Most writes of a restart are metadata of ext4. Files on tmpfs would avoid these
    writes, but a power cut would then lose the exit code and the log of the crash."""
    return judge_results(run_crash_loop(args), "a crash loop", CRASH_LOOP_LIMITS)


def measure_logging(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Nodes 1 and 3 run five applications each, which log a line every 10 s for three minutes. Buffered logs would cause fewer
    writes, but would [disturb their readers](pods.md#logs)."""
    return format_results(run_logging(args)), []


def measure_cron_job(args: argparse.Namespace) -> tuple[str, list[str]]:
    """A CronJob prints a line on node 2 each minute, and keeps one finished Job. Four runs are measured, before events expire.
    The goal is 225 MB a day for node 2, and 50 MB for other nodes. Each voter stores about 20 changes for a run, and each change
    has the whole object. Node 2 commits the ext4 journal twice: to make the exit code and the log durable, and to delete the
    earlier run's files."""
    return judge_results(run_cron_job(args), "a CronJob each minute", CRON_JOB_LIMITS)
