"""Measures what the copies of a volume cost the cards of both nodes. These are parts of `hack/bench daily-writes`."""

import argparse
import os
import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.board import workloads
from benchmarks.board.card_trace import CardTrace
from benchmarks.harness import lab
from benchmarks.harness.report import Results, format_table
from benchmarks.storage.volumes import create_empty_volume, enable_copies

SENDER, RECEIVER = 1, 2
COPY_TIMEOUT = 900
POLL_SECONDS = 0.5
PAGE_BYTES = 4096
LINE_LIMIT_KIB = 100
# A hundredth of the database.
RECEIVER_READ_LIMIT_MB = 18
# `READ_SPEED` of hack/lib/sd-card.
CARD_READ_MB_PER_SECOND = 20
TIME_LIMIT_PERCENT = 10


class DiskCounters(NamedTuple):
    read_mb: float
    written_mb: float


def read_disk_counters(node: int) -> DiskCounters:
    device = lab.node_file(node, "/").stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return DiskCounters(int(fields[2]) * 512 / 1e6, int(fields[6]) * 512 / 1e6)


def sync_disk(node: int) -> None:
    lab.run_command("sync", "--file-system", lab.node_file(node, "/"))


@contextmanager
def temporary_volume(program: str | None, *options: str) -> Generator[Path]:
    with lab.temporary_cluster(program, "--nodes", "2", "--no-workload", *options):
        yield create_empty_volume()


def list_copy_files(pattern: str) -> list[Path]:
    return list(lab.node_file(RECEIVER, "/var/lib/bramble/volumes/.copies").glob(f"*/{pattern}"))


def wait_for_commit(meanwhile: Callable[[], None] = lambda: None) -> None:
    """Waits until the receiver has committed another copy."""

    def read_times() -> list[int]:
        return [path.stat().st_mtime_ns for path in list_copy_files("info")]

    old_times, deadline = read_times(), time.monotonic() + COPY_TIMEOUT
    while read_times() == old_times or list_copy_files("journal"):
        if time.monotonic() > deadline:
            sys.exit(f"no copy was made within {COPY_TIMEOUT} s")
        meanwhile()
        time.sleep(POLL_SECONDS)


def evict_from_page_cache(path: Path) -> None:
    with suppress(FileNotFoundError), path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Database:
    """A file in which each row has a page of its own."""

    def __init__(self, volume: Path, megabytes: int) -> None:
        self.path, content = volume / "database", os.urandom(1_000_000)
        with self.path.open("wb") as file:
            file.writelines([content] * megabytes)
        sync_disk(SENDER)
        evict_from_page_cache(self.path)

    def change_rows(self, count: int = 1) -> None:
        with self.path.open("r+b") as file:
            for page in random.sample(range(self.path.stat().st_size // PAGE_BYTES), count):
                os.pwrite(file.fileno(), os.urandom(PAGE_BYTES), page * PAGE_BYTES)
            os.fdatasync(file.fileno())

    def prepare_next_copy(self) -> None:
        """On a board, applications displace both files from the page cache between two copies."""
        self.change_rows(100)
        for path in (self.path, *list_copy_files("objects/*/*"), *list_copy_files("digests/*")):
            evict_from_page_cache(path)


def list_missed_limit(results: Results, row: str, limit: float) -> list[str]:
    return [f'"{row}" is above its limit of {limit}.'] if statistics.median(results[row]) > limit else []


def measure_line(args: argparse.Namespace) -> tuple[str, list[str]]:
    """**The copy of one appended line.** Two modelled boards copy a volume with 200 small files and a log. Each round appends a
    line, waits for the copy, syncs the receiver's card, and counts all writes to that card. The median may be 100 KiB."""
    results: Results = defaultdict(list)
    row = "written by the receiver for one line, KiB"
    with temporary_volume(args.bin, "--board", args.board) as volume:
        for name in ("log", *map(str, range(200))):
            (volume / name).write_bytes(os.urandom(5000))
        enable_copies()
        wait_for_commit()
        trace = CardTrace(RECEIVER)
        # The rounds below zero let the writes of the new cluster end.
        for number in range(-3, min(args.rounds, 9)):
            with (volume / "log").open("a") as log:
                print(f"line {number}", file=log)
            wait_for_commit()
            sync_disk(RECEIVER)
            written = trace.read_new_writes()
            if number >= 0:
                owners = {owner.split("/", 7)[-1]: length for owner, length in written.most_common()}
                print(f"the receiver wrote these bytes: {owners}", file=sys.stderr, flush=True)
                results[row].append(written.total() / 1024)
    return format_table(results), list_missed_limit(results, row, LINE_LIMIT_KIB)


def measure_database(args: argparse.Namespace) -> tuple[str, list[str]]:
    """**The copy of a busy database.** A file of 1.8 GB gets 100 changed pages before each copy, and two more each second. Both
    nodes have 900 MB of memory and disks without delays, whose traffic is counted. The receiver may read a hundredth of the file.
    The sender reads the whole file, because ext4 does not record which blocks have changed."""
    results: Results = defaultdict(list)
    row = "read by the receiver, MB"
    with temporary_volume(args.bin, "--disk", "4G", "--memory", "900M") as volume:
        database = Database(volume, 1800)
        enable_copies()
        wait_for_commit()
        for _ in range(min(args.rounds, 3)):
            sender, receiver = read_disk_counters(SENDER), read_disk_counters(RECEIVER)
            database.prepare_next_copy()
            wait_for_commit(database.change_rows)
            results["read by the sender, MB"].append(read_disk_counters(SENDER).read_mb - sender.read_mb)
            results[row].append(read_disk_counters(RECEIVER).read_mb - receiver.read_mb)
            results["written by the receiver, MB"].append(read_disk_counters(RECEIVER).written_mb - receiver.written_mb)
    return format_table(results), list_missed_limit(results, row, RECEIVER_READ_LIMIT_MB)


def is_postponement_reported() -> bool:
    return "is copied less often" in " ".join(lab.run_on_node(SENDER, "kube-config", "info", check=False).split())


def measure_time(args: argparse.Namespace) -> tuple[str, list[str]]:
    """**The time of a card.** Two modelled boards copy a changing file of 200 MB at an interval of 5 s. When Bramble has reported
    that it cannot keep this interval, the benchmark measures from the end of a copy to the end of the next copy. The time of the
    sender's card is computed from the bytes that it reads. The limit is 10 %."""
    results: Results = defaultdict(list)
    row = "time that the sender's card reads, %"
    missed: list[str] = []
    with temporary_volume(args.bin, "--board", args.board) as volume:
        pod = workloads.shell_pod_spec("sleep 9999") | {"nodeName": f"node{SENDER}"}
        workloads.add_volume(pod, "/data", {"name": "data", "persistentVolumeClaim": {"claimName": "data"}})
        lab.ApiClient().request("POST", workloads.PODS, {"metadata": {"name": "database"}, "spec": pod})
        database = Database(volume, 200)
        enable_copies()
        wait_for_commit()
        is_steady, started_at, before = False, time.monotonic(), read_disk_counters(SENDER)
        for _ in range(15):
            database.prepare_next_copy()
            wait_for_commit()
            seconds, read_mb = time.monotonic() - started_at, read_disk_counters(SENDER).read_mb - before.read_mb
            started_at, before = time.monotonic(), read_disk_counters(SENDER)
            percent = 100 * read_mb / CARD_READ_MB_PER_SECOND / seconds
            print(f"the sender read {read_mb:.0f} MB in {seconds:.0f} s", file=sys.stderr, flush=True)
            if is_steady:
                results[row].append(percent)
                break
            # A shorter round was not postponed, and the question could outlast the next copy.
            is_steady = seconds > 60 and is_postponement_reported()
        else:
            missed.append("The copies of a large file were not postponed.")
    return format_table(results), missed or list_missed_limit(results, row, TIME_LIMIT_PERCENT)
