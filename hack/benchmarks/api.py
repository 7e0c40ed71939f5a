"""Compares the API server with that of upstream Kubernetes."""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.cluster import process_usage
from benchmarks.harness import lab, upstream
from benchmarks.harness.lab import run_command
from benchmarks.harness.programs import load_generator
from benchmarks.harness.report import BRAMBLE, UPSTREAM, Comparison
from benchmarks.harness.rounds import alternate_order
from benchmarks.harness.upstream import ApiServer

MAX_ROUNDS = 5
# The servers count as idle if together they use less than this part of a core for `IDLE_INTERVAL` seconds.
IDLE_CPU = 0.15
IDLE_INTERVAL = 0.2
IDLE_TIMEOUT = 10
# Seconds in which a server can free the memory that a burst of requests needed.
MEMORY_DELAY = 12
DISK_SYNCS = 200


class ApiBenchmark:
    """Runs the steps of api-bench on both servers."""

    def __init__(self, program: Path, servers: dict[str, ApiServer], results: Comparison) -> None:
        self.program, self.servers, self.results = program, servers, results

    def wait_until_idle(self) -> None:
        """Keeps the background work of one step, such as that of controllers, out of the next one."""
        pids = [pid for server in self.servers.values() for pid in server.pids]
        deadline = time.monotonic() + IDLE_TIMEOUT
        while time.monotonic() < deadline:
            before = process_usage(pids)["cpu"]
            time.sleep(IDLE_INTERVAL)
            if process_usage(pids)["cpu"] - before < IDLE_CPU * IDLE_INTERVAL:
                return

    def run_steps(self, *steps: str, rounds: int = 1) -> None:
        for number in range(rounds):
            print(f"{', '.join(steps)}: round {number + 1} of {rounds}", file=sys.stderr, flush=True)
            for step in steps:
                for side in alternate_order(self.servers, number):
                    self.run_step(step, side)

    def run_step(self, step: str, side: str) -> None:
        server = self.servers[side]
        self.wait_until_idle()
        command = [self.program, step, server.address, *server.credentials, *server.pids]
        for line in run_command("nsenter", f"--net=/run/netns/{server.namespace}", *command).splitlines():
            result = json.loads(line)
            self.results.add(result["what"], side, result["value"])

    def measure_memory(self, state: str) -> None:
        time.sleep(MEMORY_DELAY)
        for side, server in self.servers.items():
            usage = process_usage(server.pids)
            self.results.add(f"memory {state}, MiB", side, usage["rss"])
            self.results.add(f"anonymous memory {state}, MiB", side, usage["anonymous"])
            self.results.add(f"peak memory {state}, MiB", side, usage["peak"])


def first_node() -> ApiServer:
    credentials = list(lab.ApiClient().files.values())
    return ApiServer(f"{lab.CLUSTER.name}-n1", f"{lab.node_address(1)}:6443", credentials, lab.agent_processes()[1])


@contextmanager
def new_servers(agent: str | None) -> Generator[dict[str, ApiServer]]:
    with lab.temporary_cluster(agent, "--nodes", "1", "--no-workload"), upstream.running_control_plane() as peer:
        yield {BRAMBLE: first_node(), UPSTREAM: peer}


def measure_disk_sync_rate() -> float:
    with tempfile.TemporaryFile(dir=lab.LAB_DIRECTORY, buffering=0) as file:
        start_time = time.monotonic()
        for _ in range(DISK_SYNCS):
            file.write(b"x" * 4096)
            os.fdatasync(file.fileno())
        return DISK_SYNCS / (time.monotonic() - start_time)


def measure_api(args: argparse.Namespace) -> tuple[str, list[str]]:
    """One node and [upstream's control plane](#method) take turns in each round. The same client sends the same JSON requests
    over loopback, with TLS and an administrator's certificate. Both write to the same disk before they answer. The pods are
    never scheduled. A time is the median of its round, unless it says p99. CPU time and memory (RSS) are the sums of all
    processes of a side. The 2,200 pods (2 KB each) and the 100 CustomResourceDefinitions (9 MiB) are created on new servers.
    After the latter, all OpenAPI documents are read."""
    versions, program = upstream.install(), load_generator("api-bench", args.client)
    results, rounds = Comparison(), min(args.rounds, MAX_ROUNDS)
    with new_servers(args.bin) as servers:
        benchmark = ApiBenchmark(program, servers, results)
        sync_rate = measure_disk_sync_rate()
        benchmark.run_steps("delete", "create", "delete", "create-parallel", rounds=rounds)
        benchmark.run_steps("read", rounds=rounds)
        benchmark.measure_memory("with 1,000 pods")
        benchmark.run_steps("report-running")
        benchmark.run_steps("list", "watch", "many-watchers", "read-during-creation", rounds=rounds)
    with new_servers(args.bin) as servers:
        benchmark = ApiBenchmark(program, servers, results)
        benchmark.run_steps("churn")
        benchmark.measure_memory("after creating 2,200 pods and deleting 1,000")
    with new_servers(args.bin) as servers:
        benchmark = ApiBenchmark(program, servers, results)
        benchmark.run_steps("create-definitions", "read-openapi")
        benchmark.measure_memory("with 100 CustomResourceDefinitions")
    disk = f"The disk appends and syncs 4 KiB {sync_rate:.0f} times per second."
    return f"{results.format_table()}\n\n{versions} {disk}", []
