"""Compares this version with the previous release."""

import argparse
import statistics
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks import api
from benchmarks.board import power_cut
from benchmarks.board.control_planes import record_step
from benchmarks.harness import lab
from benchmarks.harness.programs import load_generator
from benchmarks.harness.report import BRAMBLE, Comparison
from benchmarks.harness.rounds import alternate_order

PREVIOUS = "previous release"
MAX_ROUNDS = 7
MAX_POWER_CUTS = 3
# Differences up to this factor can be noise.
TOLERANCE = 1.1


@contextmanager
def selected_cluster(side: str) -> Generator[None]:
    name = lab.CLUSTER.name
    lab.CLUSTER.name = name if side == BRAMBLE else f"{name}-old"
    try:
        yield
    finally:
        lab.CLUSTER.name = name


@contextmanager
def both_clusters(agents: dict[str, str | None], *options: str) -> Generator[None]:
    with ExitStack() as stack:
        for side, agent in agents.items():
            with selected_cluster(side):
                stack.enter_context(lab.temporary_cluster(agent, "--no-workload", *options))
        yield


def compare_api(results: Comparison, client: Path, rounds: int) -> None:
    benchmark = api.ApiBenchmark(client, {}, results)
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            benchmark.servers[side] = api.first_node()
    # The cluster that was created first must not have had more time to free its memory.
    time.sleep(api.MEMORY_DELAY)
    benchmark.measure_memory("of an idle node")
    benchmark.run_steps("delete", "create", "delete", "create-parallel", "read", rounds=rounds)
    benchmark.measure_memory("with 1,000 pods")


def compare_power_cuts(results: Comparison, rounds: int) -> None:
    for side in (BRAMBLE, PREVIOUS):
        with selected_cluster(side):
            power_cut.create_sites()
    for number in range(rounds):
        for side in alternate_order((BRAMBLE, PREVIOUS), number):
            # Only this version is checked for wrong pages. With commit f4480a1e, pods take each other's addresses.
            measure = partial(power_cut.measure_power_cut, allows_wrong_page=side == PREVIOUS)
            with selected_cluster(side):
                record_step(results, power_cut.ROW, side, measure)


def has_fallen_behind(results: Comparison, row: str) -> bool:
    """A row that could not be compared also fails the benchmark."""
    if (row, BRAMBLE) in results.failures or not results.ratios(row):
        return True
    ratio = statistics.median(results.ratios(row))
    return (1 / ratio if row.endswith("1/s") else ratio) > TOLERANCE


def measure_baseline(args: argparse.Namespace) -> tuple[str, list[str]]:
    """This version and the previous release take turns in the first steps of the [API benchmark](#api), and in the
    [power cut of three modelled boards](#on-the-model-of-a-pi-3). The benchmark fails if a median ratio is more than
    10 % worse. This version is behind in two respects:

    * **Reads.** In a profile of gets and lists, the limits that protect a node from noisy clients take 6 % of the time.
    * **Idle memory.** The agent has more code, and RSS counts its mapped pages, which Linux can reclaim.
      Linking with `--icf=all` makes the program 0.9 MiB smaller, but does not lower the RSS of a node."""
    previous = lab.run_command("hack/old-agent", "--release").strip()
    agents, client = {BRAMBLE: args.bin, PREVIOUS: previous}, load_generator("api-bench", args.client)
    results = Comparison(peer=PREVIOUS)
    with both_clusters(agents, "--nodes", "1"):
        compare_api(results, client, min(args.rounds, MAX_ROUNDS))
    with both_clusters(agents, "--board", args.board):
        compare_power_cuts(results, min(args.rounds, MAX_POWER_CUTS))
    table = f"{results.format_table()}\n\nThe previous release is commit {Path(previous).parents[1].name[:8]}."
    return table, [row for row in results.rows if has_fallen_behind(results, row)]
