"""Decides from the samples of a run whether something grows."""

import itertools
import math
import statistics
from collections import defaultdict
from typing import NamedTuple, TypedDict

FAILED_STEPS = "failed steps"
# The first events expire after an hour, and their deletions stay in the history of watches for up to ten minutes.
FIRST_JUDGED_MINUTE = 70
DEFAULT_JUDGED_MINUTES = 50
# After an election, the new leader fills its caches and the former leader frees them.
SETTLING_SAMPLES = 3
# The pairs of 20 samples without an election.
MIN_PAIRS = 190
MAX_FAILED_STEPS_PER_SAMPLE = 0.25
UNTAGGED_IMAGES = "untagged images in the registry"
KEPT_FILES = "files of images, of deleted volumes and of Raft"
KEPT_DIRECTORIES = ("images", "layers", "registry", "volumes", "volume-records", "raft")
# The allowed growth for 1,000 Jobs, which are 50 rounds. A count exceeds its limit if the cluster keeps one thing for each round.
LIMITS: dict[str, int | None] = {
    "heap of the leader's agent, KiB": 1024,
    "heap of a follower's agent, KiB": 1024,
    "heap of the forwarder, KiB": 128,
    "heap of the ingress, KiB": 256,
    "heap of the shims, KiB": 128,
    "stored objects, KiB": 512,
    "processes": 5,
    "threads": 5,
    "descriptors": 5,
    "inotify watches": 5,
    "mounts": 5,
    "cgroups": 5,
    "network interfaces": 5,
    "BPF map entries": 5,
    "metric series": 5,
    KEPT_FILES: None,
    "other files": 5,
    UNTAGGED_IMAGES: None,
}


class Sample(TypedDict):
    minute: float
    # The work since the start, by kind.
    totals: dict[str, int]
    nodes: list[dict[str, int]]
    untagged_images: int


class Point(NamedTuple):
    minute: float
    jobs: int
    term: int
    value: int


def row_values(sample: Sample, node: dict[str, int]) -> dict[str, int | None]:
    files = sum(count for name, count in node.items() if name.startswith("files in "))
    kept_files = sum(node.get(f"files in /var/lib/bramble/{name}", 0) for name in KEPT_DIRECTORIES)
    return {
        **node,
        f"heap of {'the leader' if node['is leader'] else 'a follower'}'s agent, KiB": node.get("heap of the agent, KiB"),
        "stored objects, KiB": node["stored bytes"] // 1024,
        KEPT_FILES: kept_files,
        "other files": files - kept_files,
        UNTAGGED_IMAGES: sample["untagged_images"],
    }


def current_term(sample: Sample) -> int:
    return max(node["term"] for node in sample["nodes"])


def collect_series(samples: list[Sample], row: str) -> list[list[Point]]:
    """One series for the leader and for each follower. After an election, another node continues the leader's series."""
    series: dict[int, list[Point]] = defaultdict(list)
    for index, (term, samples_of_term) in enumerate(itertools.groupby(samples, current_term)):
        for sample in list(samples_of_term)[SETTLING_SAMPLES if index else 0 :]:
            for position, node in enumerate(sorted(sample["nodes"], key=lambda node: -node["is leader"])):
                if (value := row_values(sample, node).get(row)) is not None:
                    series[position].append(Point(sample["minute"], sample["totals"].get("Jobs", 0), term, value))
    return list(series.values())


def growth_per_thousand_jobs(points: list[Point]) -> float | None:
    """The estimator of Theil and Sen, which ignores single outliers. The step at an election is in no pair."""
    pairs = itertools.combinations((point for point in points if point.minute >= FIRST_JUDGED_MINUTE), 2)
    slopes = [
        (new.value - old.value) / (new.jobs - old.jobs) for old, new in pairs if old.term == new.term and old.jobs < new.jobs
    ]
    return 1000 * statistics.median(slopes) if len(slopes) >= MIN_PAIRS else None


def value_near(points: list[Point], minute: float) -> int:
    return statistics.median_low(point.value for point in sorted(points, key=lambda point: abs(point.minute - minute))[:3])


def find_restarts(samples: list[Sample]) -> list[str]:
    """A restart frees the heap, so it would hide a leak."""
    pids: dict[str, set[int]] = defaultdict(set)
    for sample in samples:
        for number, node in enumerate(sample["nodes"], 1):
            for name in (name for name in node if name.startswith("PID of ")):
                pids[f"{name.removeprefix('PID of ')} of node{number}"].add(node[name])
    return [f'The process "{process}" restarted.' for process, values in pids.items() if len(values) > 1]


def judge_samples(samples: list[Sample]) -> tuple[str, list[str]]:
    """Returns the table and the failed checks."""
    if not samples:
        return "", ["No round finished."]
    end, totals = samples[-1]["minute"], samples[-1]["totals"]
    minutes = [1, *(minute for minute in (FIRST_JUDGED_MINUTE, (FIRST_JUDGED_MINUTE + end) / 2) if minute < end), end]
    titles = ["what", *(f"minute {minute:.0f}" for minute in minutes), "growth for 1,000 Jobs", "limit"]
    lines, failed_checks = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"], find_restarts(samples)
    length_factor = max(1, (end - FIRST_JUDGED_MINUTE) / DEFAULT_JUDGED_MINUTES)
    for row, default_limit in LIMITS.items():
        limit = default_limit and math.ceil(default_limit / length_factor)
        slopes = [(growth_per_thousand_jobs(points), points) for points in collect_series(samples, row)]
        slope, points = max(slopes, key=lambda pair: (pair[0] is None, pair[0] or 0), default=(None, list[Point]()))
        if slope is None:
            failed_checks.append("The run has too few samples to judge the growth of each row.")
        elif limit and slope >= limit:
            name, unit = row.removesuffix(", KiB"), " KiB" if row.endswith(", KiB") else ""
            failed_checks.append(f"Every 1,000 Jobs add {slope:,.0f}{unit} to the {name}; the limit is {limit:,}{unit}.")
        values = " | ".join(str(value_near(points, minute)) if points else "" for minute in minutes)
        lines.append(f"| {row} | {values} | {'unknown' if slope is None else round(slope)} | {limit or 'none'} |")
    if totals.get(FAILED_STEPS, 0) > MAX_FAILED_STEPS_PER_SAMPLE * len(samples):
        failed_checks.append("Too many steps of the load failed.")
    work = ", ".join(f"{count:,} {kind}" for kind, count in totals.items())
    elections = len(set(map(current_term, samples))) - 1
    return "\n".join([*lines, "", f"The run had {work} and {elections} elections."]), list(dict.fromkeys(failed_checks))
