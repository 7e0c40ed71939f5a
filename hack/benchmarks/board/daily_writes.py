"""Runs the loads of `hack/bench daily-writes`, and joins their results."""

import argparse
import inspect
import sys

from benchmarks.board import copy_costs, default_copies, steady_loads
from benchmarks.board.connection import STEP_ERRORS
from benchmarks.harness import lab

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
    """Each load runs with this version and with the previous release. The first three loads use three
    [modelled boards](#the-model-of-a-pi-3), and are extrapolated from minutes to a day. Each write that reaches a card counts for
    the owner of its block. The cards are synced every 30 s, which stands for the default writeback of Linux. On a card image
    in QEMU, five slow logs wrote 1 to 18 % more with these syncs than with the kernel's own writeback.

    Two rows are computed. Snapshots and copies are too rare to observe, so each counts with the size of the cluster's state.
    The agent's log counts with the size of its text, which a card image saves every 15 minutes. Not included are
    the operating system, the zeros with which a new Raft log file grows, the hourly status of Nodes, other rare events, and the
    write amplification inside a card."""
    args.baseline = args.baseline or lab.run_command("hack/old-agent", "--release").strip()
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
