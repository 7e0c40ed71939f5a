"""Measures what the leader of three nodes with ten sites needs while nothing happens."""

import time
from contextlib import suppress
from pathlib import Path

from benchmarks.cluster import process_usage
from benchmarks.faults import failover
from benchmarks.harness import lab

CPU_ROW = "idle leader with ten sites: CPU seconds in a minute"
WAKE_UP_ROW = "idle leader with ten sites: wake-ups in a minute"
# A thread for blocking work ends after half a second without work, and its count is then lost.
SAMPLE_INTERVAL = 0.1


def read_wake_ups(pid: int) -> dict[str, int]:
    """The voluntary context switches of each thread."""
    counts = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            counts[thread.name] = int(lab.first_match(r"^voluntary_ctxt_switches:\s+(\d+)", (thread / "status").read_text()))
    return counts


def measure_idle_leader() -> dict[str, float]:
    pid = lab.agent_pids()[failover.find_leader()]
    first_counts, first_cpu = read_wake_ups(pid), process_usage([pid])["cpu"]
    counts, end = dict(first_counts), time.monotonic() + 60
    while time.monotonic() < end:
        time.sleep(SAMPLE_INTERVAL)
        counts |= read_wake_ups(pid)
    return {CPU_ROW: process_usage([pid])["cpu"] - first_cpu, WAKE_UP_ROW: sum(counts.values()) - sum(first_counts.values())}
