"""Measures cards of both sizes, and judges the results."""

import argparse
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from benchmarks.capacity import node
from benchmarks.capacity.applications import FIRST_NODE_PORT, MAX_APPLICATIONS, STALL_SECONDS
from benchmarks.capacity.cards import bake_x86_card
from benchmarks.capacity.disk import CACHE, prepare_disk
from benchmarks.capacity.guest import X86_MACHINE, GuestError, new_guest
from benchmarks.capacity.node import MeasuredNode, NodeResults
from benchmarks.harness.lab import REPO
from benchmarks.harness.report import format_number

MEBIBYTES = {"1 GB": 1024, "512 MB": 512}
MIN_APPLICATIONS = {"1 GB": 18, "512 MB": 6}
LIMITS = {
    node.SLOWEST_API_REQUEST: STALL_SECONDS,
    node.FAILED_API_REQUESTS: 0,
    node.ELECTIONS: 0,
    "leak: time in which all tasks waited for memory, %": 25,
    "backup: evicted applications": 0,
    # The kubelet evicts the largest pod, which is an application until the leak has grown.
    "leak: evicted applications": 1,
}


def measure_card(size: str, card: Path, disk: Path) -> NodeResults:
    """A node that fails keeps its results so far, and does not end the measurements of the other nodes."""
    results, log = NodeResults({}, []), CACHE / f"{size}.log".replace(" ", "-").lower()
    try:
        ports = range(FIRST_NODE_PORT, FIRST_NODE_PORT + MAX_APPLICATIONS)
        with new_guest(X86_MACHINE, card, ports) as guest, guest.powered_on(MEBIBYTES[size], log, disk) as qemu:
            guest.save_kubeconfig(qemu)
            try:
                with closing(MeasuredNode(size, guest, results)) as measured_node:
                    measured_node.measure()
            finally:
                with suppress(GuestError), log.open("a") as file:
                    file.write(guest.run("journalctl -u bramble"))
    except node.REQUEST_ERRORS as error:
        print(f"{size}: {error}", file=sys.stderr, flush=True)
        results.failures.append("the measurement ended early")
    for failure in results.failures:
        print(f"{size}: {failure}; see {log.relative_to(REPO)}", file=sys.stderr, flush=True)
    results.failures.extend(
        f'"{row}" is above its limit of {limit}' for row, limit in LIMITS.items() if results.values.get(row, 0) > limit
    )
    return results


def format_results(results: dict[str, NodeResults]) -> str:
    lines = [f"| memory of the node | {' | '.join(results)} |", "|---" * (len(results) + 1) + "|"]
    for row in dict.fromkeys([node.APPLICATIONS, *(row for result in results.values() for row in result.values)]):
        values = (result.values.get(row) for result in results.values())
        cells = ("" if value is None else str(value) if isinstance(value, int) else format_number(value) for value in values)
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines)


def measure_capacity(args: argparse.Namespace) -> tuple[str, list[str]]:
    """A master boots the card of `qemu-x86_64` with one emulated core, and with the throughput of an SD card. It gets
    PostgreSQL, nginx, Node.js, Caddy and Flask from Debian 13 in turn, as Burstable pods without memory limits. Each application
    serves 60,000 records of Debian's package index, and gets a request for a random page every 20 seconds. The web servers read
    files, and each other application has all records in its memory.
    When a pod is evicted or a request takes ten seconds, the number of applications is lowered until all answer for a minute.
    The goal is 18 applications with 1 GB, and 6 with 512 MB.

    The full node then makes its first backup to a USB disk. Finally, a pod leaks up to 4 MiB of random data per second, and
    has to be evicted. Meanwhile, no application may stall, the API has to answer, and the term of Raft must not change.
    The backup may evict no application, and the leak at most one.

    Applications of one kind share the pages of their program, as containers of one image do. Fewer applications fit if each has
    another image, or if they use all their memory often. The times are from emulation, not from a Pi. One slow request ends the
    search, so a busy or slow host can halve the result."""
    card, disk = bake_x86_card(args.bin), prepare_disk()
    # Each guest needs a core of its own, because a guest that waits for the host would measure stalls.
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        runs = {size: pool.submit(measure_card, size, card, disk) for size in MEBIBYTES}
    results = {size: run.result() for size, run in runs.items()}
    missed = [f"With {size}, {failure}." for size, result in results.items() for failure in result.failures]
    missed += [
        f"With {size}, fewer than {count} applications fit."
        for size, count in MIN_APPLICATIONS.items()
        if results[size].values.get(node.APPLICATIONS, 0) < count
    ]
    return format_results(results), missed
