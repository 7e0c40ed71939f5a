"""Measures what default copies cost in a household. This is a part of `hack/bench daily-writes`."""

import argparse
import json
import os
import random
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from benchmarks.board.copy_costs import RECEIVER, SENDER, evict_from_page_cache, read_disk_counters, sync_disk
from benchmarks.harness import lab, report
from benchmarks.storage.volumes import create_empty_volume

INTERVAL_SECONDS = 900
COPIES_PER_DAY = 96
WRITTEN_LIMIT_MB = 1000
TIME_LIMIT_PERCENT = 2
ROW_BYTES = 200


class Application(NamedTuple):
    """The new and the changed rows and the new files are those of one interval."""

    database_mb: int
    files: int
    new_rows: int = 0
    changed_rows: int = 0
    new_files: int = 0


APPLICATIONS = {
    "home-automation": Application(60, 200, new_rows=900, changed_rows=20),
    "dns-filter": Application(40, 20, new_rows=600),
    "uptime-monitor": Application(10, 5, new_rows=300, changed_rows=10),
    "feed-reader": Application(20, 100, new_rows=20, changed_rows=20),
    "git-server": Application(5, 2000, new_rows=2, changed_rows=2, new_files=3),
    "media-index": Application(20, 1000, changed_rows=5),
    "message-broker": Application(1, 2, changed_rows=50),
    "passwords": Application(1, 50, changed_rows=1),
    "recipes": Application(2, 300),
    "wiki": Application(5, 500),
}


def write_data(volume: Path, new_rows: int, changed_rows: int, new_files: int) -> None:
    with closing(sqlite3.connect(volume / "app.db")) as database, database:
        database.execute("create table if not exists events (id integer primary key, topic integer, value blob)")
        database.execute("create index if not exists topics on events (topic)")
        database.executemany(f"insert into events values (null, ?, randomblob({ROW_BYTES}))", draw_numbers(new_rows, 20))
        (count,) = database.execute("select count(*) from events").fetchone()
        database.executemany(f"update events set value = randomblob({ROW_BYTES}) where id = ?", draw_numbers(changed_rows, count))
    for _ in range(new_files):
        (volume / f"{random.getrandbits(64):x}").write_bytes(os.urandom(10_000))


def draw_numbers(count: int, limit: int) -> list[tuple[int]]:
    return [(random.randint(1, limit),) for _ in range(count)]


def copy_now(api: lab.ApiClient, volume: Path) -> None:
    """On the volume's own node, a verification is a regular copy."""
    path, identity = f"/api/v1/nodes/node{SENDER}/proxy/volumes/{volume.name}/verify", str(time.monotonic())
    while (progress := api.request("POST", path, identity)) == "Running":
        pass
    if progress != "Done":
        sys.exit(f"the copy has failed: {json.dumps(progress)}")


def measure_default_copies(args: argparse.Namespace) -> tuple[str, list[str]]:
    """**The default copies of ten applications.** The volumes are on one of two modelled boards. Each has an SQLite database
    of 1 to 60 MB and up to 2,000 small files, whose sizes and rates of change are estimates for a household. Each round makes
    the changes of 15 minutes, empties the page cache of the databases, and copies all volumes. The results are extrapolated
    from these copies, so they show the cost before the interval grows. The limits are 1,000 MB a day and 2 % of the time."""
    written: list[float] = []
    percentages: list[float] = []
    with lab.temporary_cluster(args.bin, "--nodes", "2", "--no-workload", "--board", args.board):
        api, volumes = lab.ApiClient(), {name: create_empty_volume(name, has_default_copy=True) for name in APPLICATIONS}
        for name, application in APPLICATIONS.items():
            write_data(volumes[name], application.database_mb * 1_000_000 // ROW_BYTES, 0, application.files)
            copy_now(api, volumes[name])
        for _ in range(min(args.rounds, 3)):
            for name, application in APPLICATIONS.items():
                write_data(volumes[name], application.new_rows, application.changed_rows, application.new_files)
            for node in (SENDER, RECEIVER):
                sync_disk(node)
            for volume in volumes.values():
                evict_from_page_cache(volume / "app.db")
            before, started_at = read_disk_counters(RECEIVER), time.monotonic()
            for volume in volumes.values():
                copy_now(api, volume)
            percentages.append(100 * (time.monotonic() - started_at) / INTERVAL_SECONDS)
            sync_disk(RECEIVER)
            written.append((read_disk_counters(RECEIVER).written_mb - before.written_mb) * COPIES_PER_DAY)
    return report.format_limited_table(
        [
            ("written by the receiver, MB a day", written, WRITTEN_LIMIT_MB),
            ("time of the copies, %", percentages, TIME_LIMIT_PERCENT),
        ]
    )
