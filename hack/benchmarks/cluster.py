"""Benchmarks of a cluster of three nodes."""

import argparse
import os
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks import failover
from benchmarks.harness import lab, report, upstream
from benchmarks.harness.lab import ApiClient, agent_processes, first_match
from benchmarks.harness.report import BRAMBLE, UPSTREAM, Comparison

IDLE_SECONDS = 20
MAX_IDLE_ROUNDS = 5
# The last events about the start are written a minute later.
SETTLING_SECONDS = 75
# Pods that are not measured, because the nodes pull the image for them.
WARM_UP_PODS = 6


def process_usage(pids: list[int]) -> dict[str, float]:
    """Memory in MiB, CPU time in seconds, and written bytes of these processes together."""
    usage = {"rss": 0.0, "peak": 0.0, "cpu": 0.0, "written": 0.0}
    for process in (Path(f"/proc/{pid}") for pid in pids):
        stat = (process / "stat").read_text().rsplit(")", 1)[1].split()
        status = (process / "status").read_text()
        usage["rss"] += int(first_match(r"^VmRSS:\s+(\d+)", status)) / 1024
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
    without requests. A node's figures are those of its agent and its service forwarder, so they include the kubelet and the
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


def measure_pod_start(rounds: int) -> str:
    """From the create request to the watch event with the phase Running, image present."""
    api, path = ApiClient(), "/api/v1/namespaces/default/pods"
    times_ms: list[float] = []
    for number in range(rounds + WARM_UP_PODS):
        name = f"start-{number}-{os.getpid()}"
        version = api.request("GET", path)["metadata"]["resourceVersion"]
        events = api.watch(f"{path}?watch=true&resourceVersion={version}&fieldSelector=metadata.name={name}")
        connection = api.new_connection()
        connection.connect()
        start_time = time.monotonic()
        api.request("POST", path, pod_manifest(name), connection)
        for event in events:
            if event["object"].get("status", {}).get("phase") == "Running":
                break
        elapsed_ms = (time.monotonic() - start_time) * 1000
        api.request("DELETE", f"{path}/{name}?gracePeriodSeconds=0")
        if number >= WARM_UP_PODS:
            times_ms.append(elapsed_ms)
        time.sleep(0.3)
    return report.format_table({"API create -> Running, ms": times_ms})


BENCHMARKS = {"memory": measure_memory, "pod-start": measure_pod_start}


def run_benchmarks(args: argparse.Namespace, names: list[str]) -> None:
    if "memory" in names:
        # A missing installer is reported before the agent is built.
        upstream.install()
    with lab.temporary_cluster(args.bin):
        failover.wait_until_ready()
        for name in names:
            report.publish_section(name, args, BENCHMARKS[name].__doc__ or "", BENCHMARKS[name](args.rounds))
