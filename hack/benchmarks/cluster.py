"""Benchmarks of a cluster of three nodes."""

import argparse
import math
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.faults import failover
from benchmarks.harness import lab, report, upstream
from benchmarks.harness.lab import ApiClient, agent_processes, first_match
from benchmarks.harness.report import BRAMBLE, UPSTREAM, Comparison

IDLE_SECONDS = 20
MAX_IDLE_ROUNDS = 5
# The last events about the start are written a minute later.
SETTLING_SECONDS = 75
# Pods that are not measured, because the nodes pull the image for them.
WARM_UP_PODS = 6
PODS_PATH = "/api/v1/namespaces/default/pods"
BURST_PODS = 30
# With the default of 20 rounds, the bursts have about 1,000 pods together.
BURST_PODS_PER_ROUND = 50
CLEANUP_TIMEOUT_SECONDS = 120
# The agent returns freed memory to the system within this time.
HEAP_TRIM_SECONDS = 15


def process_usage(pids: list[int]) -> dict[str, float]:
    """Memory in MiB, CPU time in seconds, and written bytes of these processes together."""
    usage = {"rss": 0.0, "anonymous": 0.0, "peak": 0.0, "cpu": 0.0, "written": 0.0}
    for process in (Path(f"/proc/{pid}") for pid in pids):
        stat = (process / "stat").read_text().rsplit(")", 1)[1].split()
        status = (process / "status").read_text()
        usage["rss"] += int(first_match(r"^VmRSS:\s+(\d+)", status)) / 1024
        usage["anonymous"] += int(first_match(r"^RssAnon:\s+(\d+)", status)) / 1024
        usage["peak"] += int(first_match(r"^VmHWM:\s+(\d+)", status)) / 1024
        usage["cpu"] += (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
        usage["written"] += int(first_match(r"^write_bytes: (\d+)", (process / "io").read_text()))
    return usage


def measure_idle_usage(groups: dict[str, list[int]]) -> dict[str, dict[str, float]]:
    """What each group of processes uses during the same interval."""
    before = {name: process_usage(pids) for name, pids in groups.items()}
    time.sleep(IDLE_SECONDS)
    after = {name: process_usage(pids) for name, pids in groups.items()}
    return {
        name: {
            "memory, MiB": usage["rss"],
            "CPU, % of one core": 100 * (usage["cpu"] - before[name]["cpu"]) / IDLE_SECONDS,
            "disk writes, KiB/min": (usage["written"] - before[name]["written"]) / 1024 * 60 / IDLE_SECONDS,
        }
        for name, usage in after.items()
    }


def measure_memory(rounds: int) -> str:
    """Three nodes with one small workload, and [upstream's control plane](#method) without nodes, during the same rounds of 20 s
    without requests. A node's figures cover its agent and its service forwarder, so they include the kubelet and the
    container runtime, which upstream's do not. The leader also runs the controllers and the scheduler. Memory is the sum of the
    processes' RSS."""
    versions, results = upstream.install(), Comparison()
    with upstream.running_control_plane() as peer:
        time.sleep(SETTLING_SECONDS)
        leader, nodes = failover.find_leader(), agent_processes()
        groups = {BRAMBLE: nodes.pop(leader), UPSTREAM: peer.pids, "follower": nodes[min(nodes)]}
        for _ in range(min(rounds, MAX_IDLE_ROUNDS)):
            for group, usage in measure_idle_usage(groups).items():
                role, side = ("follower", BRAMBLE) if group == "follower" else ("leader", group)
                for name, value in usage.items():
                    results.add(f"{role}: {name}", side, value)
        if failover.find_leader() != leader:
            sys.exit("the leader changed during the measurement: repeat it on an idle machine")
    return f"{results.format_table()}\n\n{versions}"


def pod_manifest(name: str) -> dict[str, Any]:
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000000"]}
    spec = {"terminationGracePeriodSeconds": 0, "containers": [container]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def measure_single_starts(api: ApiClient, rounds: int, *, has_probe: bool) -> list[float]:
    times_ms: list[float] = []
    for number in range(rounds + WARM_UP_PODS):
        name = f"start-{number}-{os.getpid()}{'-probe' if has_probe else ''}"
        pod = pod_manifest(name)
        if has_probe:
            pod["spec"]["containers"][0]["readinessProbe"] = {"exec": {"command": ["true"]}}
        version = api.request("GET", PODS_PATH)["metadata"]["resourceVersion"]
        events = api.watch(f"{PODS_PATH}?watch=true&resourceVersion={version}&fieldSelector=metadata.name={name}")
        connection = api.new_connection()
        connection.connect()
        start_time = time.monotonic()
        api.request("POST", PODS_PATH, pod, connection)
        for event in events:
            if event["object"].get("status", {}).get("phase") == "Running":
                break
        elapsed_ms = (time.monotonic() - start_time) * 1000
        api.request("DELETE", f"{PODS_PATH}/{name}?gracePeriodSeconds=0")
        if number >= WARM_UP_PODS:
            times_ms.append(elapsed_ms)
        time.sleep(0.3)
    return times_ms


def start_burst(api: ApiClient, node: int) -> float:
    """Starts `BURST_PODS` pods on one node. Returns the time in ms until all of them run."""
    connection = api.new_connection()
    version = api.request("GET", PODS_PATH, connection=connection)["metadata"]["resourceVersion"]
    pending = {f"burst-{version}-{number}" for number in range(BURST_PODS)}
    start_time = time.monotonic()
    for name in pending:
        pod = pod_manifest(name)
        pod["metadata"]["labels"] = {"burst": "true"}
        pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": f"node{node}"}
        api.request("POST", PODS_PATH, pod, connection)
    for event in api.watch(f"{PODS_PATH}?watch=true&resourceVersion={version}&fieldSelector=status.phase=Running"):
        pending.discard(event["object"]["metadata"].get("name"))
        if not pending:
            return (time.monotonic() - start_time) * 1000
    sys.exit(f"the watch ended before these pods ran: {', '.join(sorted(pending))}")


def delete_burst(api: ApiClient, agent: Path) -> None:
    """Deletes the pods of a burst, and waits until the node has removed their logs, which it does at the end."""
    api.request("DELETE", f"{PODS_PATH}?labelSelector=burst")
    logs, deadline = agent / "root/var/log/pods", time.monotonic() + CLEANUP_TIMEOUT_SECONDS
    while any(name.startswith("default_burst-") for name in os.listdir(logs)):
        if time.monotonic() > deadline:
            sys.exit(f"the node did not remove the deleted pods within {CLEANUP_TIMEOUT_SECONDS} s")
        time.sleep(0.05)


def read_memory_kib(process: Path, field: str) -> int:
    return int(first_match(rf"^{field}:\s+(\d+)", (process / "smaps_rollup").read_text()))


def anonymous_memory_kib(process: Path) -> int:
    return read_memory_kib(process, "Anonymous")


def find_shims(agent: Path) -> list[Path]:
    """The shims on the node of this agent, and their spawner."""
    shims: list[Path] = []
    namespace = os.readlink(agent / "ns/pid")
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/pid") == namespace and (process / "cmdline").read_bytes().split(b"\0")[1:2] == [b"shim"]:
                shims.append(process)
    return shims


def measure_pod_start(rounds: int) -> str:
    """From the create request to the watch event with the phase Running, image present. The bursts of 30 pods run on the
    leader, so its agent runs the control plane and the kubelet. The heap is read 15 s after the last pod is gone,
    while the store still has the events of all pods. A pod with a readiness probe reports Running when its container starts.
    A pod without probes, as in the bursts, reports Running 500 ms later, when it becomes ready."""
    api, node = ApiClient(), failover.find_leader()
    agent = Path(f"/proc/{lab.agent_pids()[node]}")
    heap_before_kib = anonymous_memory_kib(agent)
    probe_times_ms = measure_single_starts(api, rounds, has_probe=True)
    single_times_ms = measure_single_starts(api, rounds, has_probe=False)
    burst_times_ms: list[float] = []
    for _ in range(math.ceil(rounds * BURST_PODS_PER_ROUND / BURST_PODS)):
        burst_times_ms.append(start_burst(api, node))
        delete_burst(api, agent)
    time.sleep(HEAP_TRIM_SECONDS)
    heap, pod_count = "heap (anonymous memory) of the agent", len(burst_times_ms) * BURST_PODS
    return report.format_table(
        {
            "API create -> Running, with a readiness probe, ms": probe_times_ms,
            "API create -> Running, without probes, ms": single_times_ms,
            f"{BURST_PODS} pods at once on one node, ms": burst_times_ms,
            f"{heap} before, MiB": [heap_before_kib / 1024],
            f"{heap} after {pod_count:,} pods came and went, MiB": [anonymous_memory_kib(agent) / 1024],
        }
    )


BENCHMARKS = {"memory": measure_memory, "pod-start": measure_pod_start}


def run_benchmarks(args: argparse.Namespace, names: list[str]) -> None:
    if "memory" in names:
        # A missing installer is reported before the agent is built.
        upstream.install()
    with lab.temporary_cluster(args.bin):
        failover.wait_until_ready()
        for name in names:
            report.publish_section(name, args, BENCHMARKS[name].__doc__ or "", BENCHMARKS[name](args.rounds))
