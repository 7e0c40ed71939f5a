"""Measures how much of its heap a node returns after a burst of pods."""

import argparse
import statistics
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks import api
from benchmarks.board import workloads
from benchmarks.cluster import HEAP_TRIM_SECONDS, process_usage
from benchmarks.harness import lab
from benchmarks.harness.programs import load_generator
from benchmarks.harness.report import BRAMBLE, Comparison, Results, format_table

MAX_ROUNDS = 3
# The store removes the history of a burst at its second compaction, and compacts every five minutes.
HISTORY_SECONDS = 600
SETTLING_SECONDS = 30
BEFORE, WITH_PODS, AFTER = "heap before the pods, MiB", "heap with 1,000 pods, MiB", "heap after their deletion, MiB"
MAX_RATIO = 1.5


def read_heap(pid: int) -> float:
    time.sleep(HEAP_TRIM_SECONDS)
    return process_usage([pid])["anonymous"]


def run_burst(client: Path, pid: int, results: Results) -> None:
    pod = {"metadata": {"name": "resident"}, "spec": workloads.shell_pod_spec("exec sleep 9999")}
    lab.ApiClient().request("POST", "/api/v1/namespaces/kube-public/pods", pod)
    time.sleep(SETTLING_SECONDS)
    results[BEFORE].append(read_heap(pid))
    benchmark = api.ApiBenchmark(client, {BRAMBLE: api.first_node()}, Comparison())
    benchmark.run_steps("create-parallel", "read")
    results[WITH_PODS].append(read_heap(pid))
    benchmark.run_steps("delete")


def measure_heap(args: argparse.Namespace) -> tuple[str, list[str]]:
    """A node with one running pod gets the 1,000 pods of the [API benchmark](#api), which cause no events. They are read and
    deleted, and the node rests for ten minutes. The heap is the agent's anonymous memory. Each round has its own node."""
    client = load_generator("api-bench", args.client)
    results: Results = {BEFORE: [], WITH_PODS: [], AFTER: []}
    with ExitStack() as stack:
        pids: list[int] = []
        for number in range(min(args.rounds, MAX_ROUNDS)):
            with lab.selected_cluster(f"-{number}"):
                stack.enter_context(lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"))
                pids.append(lab.agent_pids()[1])
                run_burst(client, pids[-1], results)
        time.sleep(HISTORY_SECONDS)
        results[AFTER] = [read_heap(pid) for pid in pids]
    ratio = statistics.median(after / before for before, after in zip(results[BEFORE], results[AFTER], strict=True))
    missed = f"After the deletion of 1,000 pods, the heap is {ratio:.1f} times as large as before them; the goal is {MAX_RATIO}."
    return format_table(results), [missed] if ratio > MAX_RATIO else []
