"""Benchmarks of a cluster of three nodes."""

import argparse
import os
import time
from pathlib import Path
from typing import Any

from benchmarks import failover, lab, report
from benchmarks.lab import ApiClient, agent_processes, first_match
from benchmarks.report import Results

IDLE_SECONDS = 60
# The last events about the start are written a minute later.
SETTLING_SECONDS = 75
# Pods that are not measured, because the nodes pull the image for them.
WARM_UP_PODS = 6


def process_usage(pids: list[int]) -> dict[str, float]:
    """Memory in MiB, CPU time in seconds, and written bytes of these processes together."""
    usage = {"rss": 0.0, "pss": 0.0, "cpu": 0.0, "written": 0.0}
    for process in (Path(f"/proc/{pid}") for pid in pids):
        stat = (process / "stat").read_text().rsplit(")", 1)[1].split()
        usage["rss"] += int(first_match(r"^VmRSS:\s+(\d+)", (process / "status").read_text())) / 1024
        usage["pss"] += int(first_match(r"^Pss:\s+(\d+)", (process / "smaps_rollup").read_text())) / 1024
        usage["cpu"] += (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
        usage["written"] += int(first_match(r"^write_bytes: (\d+)", (process / "io").read_text()))
    return usage


def measure_memory(rounds: int) -> Results:
    """Each agent and its service forwarder in a cluster of three nodes with one small workload, during 60 s without requests."""
    results: Results = {"agent RSS, MiB": [], "agent PSS, MiB": [], "idle CPU, % of one core": [], "idle writes, bytes/min": []}
    time.sleep(SETTLING_SECONDS)
    for _ in range(max(1, rounds // 10)):
        before = {node: process_usage(pids) for node, pids in agent_processes().items()}
        time.sleep(IDLE_SECONDS)
        for node, pids in agent_processes().items():
            after = process_usage(pids)
            results["agent RSS, MiB"].append(after["rss"])
            results["agent PSS, MiB"].append(after["pss"])
            results["idle CPU, % of one core"].append(100 * (after["cpu"] - before[node]["cpu"]) / IDLE_SECONDS)
            results["idle writes, bytes/min"].append((after["written"] - before[node]["written"]) * 60 / IDLE_SECONDS)
    return results


def pod_manifest(name: str) -> dict[str, Any]:
    container = {"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000000"]}
    spec = {"terminationGracePeriodSeconds": 0, "containers": [container]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def measure_pod_start(rounds: int) -> Results:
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
    return {"API create -> Running, ms": times_ms}


BENCHMARKS = {"memory": measure_memory, "pod-start": measure_pod_start}


def run_benchmarks(args: argparse.Namespace, names: list[str]) -> None:
    with lab.temporary_cluster(args.bin):
        failover.wait_until_ready()
        for name in names:
            print(f"## {name}", flush=True)
            table = report.format_table(BENCHMARKS[name](args.rounds))
            print(table, flush=True)
            if args.write:
                report.write_section(name, args, BENCHMARKS[name].__doc__ or "", table)
