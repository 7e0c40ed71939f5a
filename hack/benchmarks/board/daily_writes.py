"""Runs the loads of `hack/bench daily-writes`, and joins their results."""

import argparse
import inspect
import sys

from benchmarks.board import copy_costs, default_copies, steady_loads
from benchmarks.board.connection import STEP_ERRORS

PARTS = {
    "crash-loop": steady_loads.measure_crash_loop,
    "logs": steady_loads.measure_logging,
    "cron-job": steady_loads.measure_cron_job,
    "copy-line": copy_costs.measure_line,
    "copy-database": copy_costs.measure_database,
    "copy-time": copy_costs.measure_time,
    "default-copies": default_copies.measure_default_copies,
}


def measure_daily_writes(args: argparse.Namespace) -> tuple[str, list[str]]:
    """The loads `crash-loop`, `logs` and `cron-job` use three [modelled boards](#the-model-of-a-pi-3), and are extrapolated from
    minutes to a day. Each write that reaches a card counts for the owner of its block. The cards are synced every 30 s, which
    stands for the default writeback of Linux. Snapshots, daily copies and the agent's log are too rare to observe, so their rows
    are computed from their sizes. The operating system and the write amplification inside a card are not included."""
    sections: list[str] = []
    failed_checks: list[str] = []
    for name in args.parts or PARTS:
        try:
            table, missed = PARTS[name](args)
        except (SystemExit, *STEP_ERRORS) as error:
            # The other loads take many minutes, so their results are kept.
            print(f"{name} failed: {error}", file=sys.stderr, flush=True)
            table, missed = "This load has no result.", [f"The measurement of the load `{name}` failed."]
        print(f"{name}:\n{table}", file=sys.stderr, flush=True)
        sections.append(f"### The load `{name}`\n\n{inspect.getdoc(PARTS[name])}\n\n{table}")
        failed_checks += missed
    return "\n\n".join(sections), failed_checks
