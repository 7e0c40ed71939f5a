"""Compares this version with the previous release."""

import argparse
import statistics
import time
from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from benchmarks import api
from benchmarks.board import idle_leader, power_cut
from benchmarks.board.control_planes import record_step
from benchmarks.cluster import process_usage
from benchmarks.harness import lab
from benchmarks.harness.programs import load_generator
from benchmarks.harness.report import BRAMBLE, Comparison, join_names
from benchmarks.harness.rounds import alternate_order

PREVIOUS = "previous release"
MAX_ROUNDS = 7
MAX_POWER_CUTS = 3
MAX_IDLE_ROUNDS = 5
MAX_IDLE_MINUTES = 3
# Most periodic checks of a node run every 30 s or more often.
IDLE_SECONDS = 30
IDLE_HEAP_ROW = "anonymous memory of an idle node, MiB"


def selected_cluster(side: str) -> AbstractContextManager[None]:
    return lab.selected_cluster("" if side == BRAMBLE else "-old")


def describe_previous_release(args: argparse.Namespace) -> str:
    if args.baseline:
        return "The previous release was given with `--baseline`."
    return f"The previous release is commit {lab.run_command('hack/old-agent', '--commit')[:8]}."


@contextmanager
def both_clusters(agents: dict[str, str | None], *options: str) -> Generator[None]:
    with ExitStack() as stack:
        for side, agent in agents.items():
            with selected_cluster(side):
                stack.enter_context(lab.temporary_cluster(agent, "--no-workload", *options))
        yield


def compare_idle_nodes(results: Comparison) -> None:
    time.sleep(IDLE_SECONDS)
    processes = {}
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            processes[side] = lab.agent_processes()[1]
    cpu_before = {side: process_usage(pids)["cpu"] for side, pids in processes.items()}
    time.sleep(IDLE_SECONDS)
    for side, pids in processes.items():
        usage = process_usage(pids)
        results.add(IDLE_HEAP_ROW, side, usage["anonymous"])
        results.add("memory of an idle node, MiB", side, usage["rss"])
        results.add("CPU of an idle node, % of one core", side, 100 * (usage["cpu"] - cpu_before[side]) / IDLE_SECONDS)


def compare_idle_leaders(results: Comparison, rounds: int) -> None:
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            power_cut.create_sites()
    time.sleep(IDLE_SECONDS)
    for number in range(rounds):
        for side in alternate_order((BRAMBLE, PREVIOUS), number):
            with selected_cluster(side):
                for row, value in idle_leader.measure_idle_leader().items():
                    results.add(row, side, value)


def compare_api(results: Comparison, client: Path, rounds: int) -> None:
    benchmark = api.ApiBenchmark(client, {}, results)
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            benchmark.servers[side] = api.first_node()
    benchmark.run_steps("delete", "create", "delete", "create-parallel", "read", rounds=rounds)
    benchmark.measure_memory("with 1,000 pods")


def compare_power_cuts(results: Comparison, rounds: int) -> None:
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            power_cut.create_sites()
    for number in range(rounds):
        for side in alternate_order((BRAMBLE, PREVIOUS), number):
            with selected_cluster(side):
                record_step(results, power_cut.ROW, side, power_cut.measure_power_cut)


def has_fallen_behind(results: Comparison, row: str) -> bool:
    """Only the spread of the previous release counts, so that an erratic version does not raise its own limit. A row that could
    not be compared also fails the benchmark."""
    if (row, BRAMBLE) in results.failures or not results.ratios(row):
        return True
    ours, theirs = results.rows[row][BRAMBLE], results.rows[row][PREVIOUS]
    increase = statistics.median(ours) - statistics.median(theirs)
    return (-increase if row.endswith("1/s") else increase) > max(theirs) - min(theirs)


def measure_baseline(args: argparse.Namespace) -> tuple[str, list[str]]:
    """This version and the previous release take turns in the first steps of `hack/bench api`, and in the
    power cut of `hack/bench board`. Each round of the rows for an idle node measures the agent
    and the forwarder of two new nodes, one minute after their start.

    The benchmark judges the anonymous memory of an idle node, the rates of the API, the time of a list and the time after the
    power cut. It fails if a median is worse than the previous release's median by more than that release's range.
    The rows without the word "anonymous" include the mapped pages of the program, which Linux can reclaim."""
    previous = args.baseline or lab.run_command("hack/old-agent", "--release").strip()
    agents, client = {BRAMBLE: args.bin, PREVIOUS: previous}, load_generator("api-bench", args.client)
    results = Comparison(peer=PREVIOUS)
    for number in range(min(args.rounds, MAX_IDLE_ROUNDS)):
        with both_clusters({side: agents[side] for side in alternate_order(agents, number)}, "--nodes", "1"):
            compare_idle_nodes(results)
    with both_clusters(agents, "--nodes", "3"):
        compare_idle_leaders(results, min(args.rounds, MAX_IDLE_MINUTES))
    with both_clusters(agents, "--nodes", "1"):
        compare_api(results, client, min(args.rounds, MAX_ROUNDS))
    with both_clusters(agents, "--board", args.board):
        compare_power_cuts(results, min(args.rounds, MAX_POWER_CUTS))
    judged_rows = [row for row in results.rows if row in (IDLE_HEAP_ROW, power_cut.ROW) or row.endswith(("1/s", ", ms"))]
    table = f"{results.format_table()}\n\n{describe_previous_release(args)}"
    missed = [f'"{row}"' for row in judged_rows if has_fallen_behind(results, row)]
    return table, [f"Bramble does not match the previous release in {join_names(missed)}."] if missed else []
