"""Formats results as tables, and writes them to docs/internals/measurements.md."""

import argparse
import inspect
import os
import platform
import re
import statistics
import sys
from pathlib import Path

from benchmarks.harness.lab import REPO, first_match, run_command

# All measured values of each row of a table.
Results = dict[str, list[float]]
# The options of hack/bench that change what is measured.
DEFAULT_OPTIONS = {"rounds": 20, "load": 0, "minutes": 60, "services": 2000, "board": "pi3", "files": 1_000_000, "seed": 1}
# The sides of a comparison.
BRAMBLE, UPSTREAM = "Bramble", "upstream"
RESULTS_PAGE = REPO / "docs/internals/measurements.md"
# The commit and the machine follow these words, at the top of the page and in a section.
COMMON_ORIGIN, MEASURED = "Unless a section says otherwise, its results were measured", "measured these results"
# Begins the last paragraph of a section whose benchmark missed a goal.
MISSED_GOALS = "**Missed goals.**"


def format_table(results: Results) -> str:
    lines = ["| what | min | median | max | n |", "|---|---|---|---|---|"]
    for name, values in results.items():
        if values:
            spread = f"{min(values):.1f} | {statistics.median(values):.1f} | {max(values):.1f}"
            lines.append(f"| {name} | {spread} | {len(values)} |")
    return "\n".join(lines)


def format_limited_table(results: list[tuple[str, list[float], float | None]]) -> tuple[str, list[str]]:
    """Formats the values of each row. Also returns the rows in which a value reaches its limit."""
    missed = [name for name, values, limit in results if limit and max(values) >= limit]
    return format_table({name: values for name, values, _ in results}), missed


def format_number(value: float) -> str:
    return f"{value:.{0 if value >= 100 or value == 0 else 1 if value >= 10 else 2 if value >= 0.1 else 3}f}"


def format_spread(values: list[float]) -> str:
    """The median, followed by the range if there are several values."""
    if len(values) < 2:
        return "".join(map(format_number, values))
    return f"{format_number(statistics.median(values))} ({format_number(min(values))} to {format_number(max(values))})"


class Comparison:
    """The values of Bramble and of a peer in each row, one for each round."""

    def __init__(self, peer: str = UPSTREAM) -> None:
        self.peer = peer
        self.rows: dict[str, Results] = {}
        # The row and the side of each measurement that failed.
        self.failures: list[tuple[str, str]] = []

    def add(self, name: str, side: str, value: float) -> None:
        self.rows.setdefault(name, {BRAMBLE: [], self.peer: []})[side].append(value)

    def add_failure(self, name: str, side: str, reason: str) -> None:
        self.rows.setdefault(name, {BRAMBLE: [], self.peer: []})
        self.failures.append((name, side))
        print(f"{name}: {side} failed: {reason}", file=sys.stderr, flush=True)

    def format_cell(self, name: str, side: str) -> str:
        values = self.rows[name][side]
        if (name, side) not in self.failures:
            return format_spread(values)
        failure = f"failed in round {len(values) + 1}"
        return f"{format_spread(values)}; {failure}" if values else failure

    def ratios(self, name: str) -> list[float]:
        ours, theirs = self.rows[name][BRAMBLE], self.rows[name][self.peer]
        return [own / other for own, other in zip(ours, theirs, strict=False)] if all(theirs) else []

    def format_table(self) -> str:
        lines = [f"| median (min to max) | Bramble | {self.peer} | Bramble / {self.peer} | rounds |", "|---|---|---|---|---|"]
        for name, sides in self.rows.items():
            cells = (self.format_cell(name, BRAMBLE), self.format_cell(name, self.peer), format_spread(self.ratios(name)))
            lines.append(f"| {name} | {' | '.join(cells)} | {len(sides[BRAMBLE])} |")
        return "\n".join(lines)


def is_release_build(program: str | None) -> bool:
    """A program does not record its profile, so this relies on the name of cargo's output directory."""
    return not program or Path(program).resolve().parent.name == "release"


def describe_build(program: str | None) -> str:
    """Empty for the builds that the page's section on the method describes."""
    return "" if is_release_build(program) else f"\nThe agent {program} does not have the profile `release`."


def describe_commit() -> str:
    return run_command("git", "rev-parse", "--short=10", "HEAD", check=False).strip() or "unknown"


def describe_machine() -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    total = int(first_match(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())) // (1024 * 1024)
    name = cpu[1] if cpu else platform.machine()
    kernel = ".".join(platform.release().split(".")[:2])
    return f"{os.cpu_count()} cores ({name}), {total} GiB, Linux {kernel}"


# Titles of the sections in docs/internals/measurements.md. By default, the title is the name of the benchmark.
SECTION_TITLES = {
    "board": "On the model of a Pi 3",
    "baseline": "Comparison with the previous release",
    "daily-writes": "Writes per day",
    "ageing": "Ageing",
    "heap": "Heap after a burst of pods",
    "capacity": "Applications on one board",
    "boot": "Boot after a power cut",
    "commands": "Commands and pages",
    "nodes": "Nodes",
    "memory": "Memory and CPU",
    "pod-start": "Pod start",
    "shims": "Shims",
    "failover": "Failover",
    "overload": "Overloaded nodes",
    "noisy-clients": "Noisy clients",
    "delays": "Delays",
    "pressure": "Resource pressure",
    "pull": "Image pulls",
    "proxy": "Services",
    "ingress": "Ingress",
    "encryption": "Encryption of pod traffic",
    "services": "Thousands of services",
    "volumes": "Copies of volumes",
    "moves": "Moves of volumes",
    "image": "Card images",
    "api": "API",
    "store": "Store",
    "wear": "Writes to the card",
    "loop": "Build and test times",
}
# The manual describes only this version. These results belong in commit messages.
COMPARISONS_OF_VERSIONS = ("baseline", "boot")


def split_sections(text: str) -> dict[str, str]:
    """The sections of a Markdown page by title. The text before the first one has an empty title."""
    head, *parts = re.split(r"^## ", text, flags=re.M)
    return {"": head} | {part.split("\n", 1)[0]: part.split("\n", 1)[1] for part in parts}


def replace_section(page: Path, title: str, body: str) -> None:
    """Appends the section if the Markdown page has none with this title."""
    sections = split_sections(page.read_text()) | {title: body}
    text = sections.pop("").rstrip("\n") + "\n"
    page.write_text(text + "".join(f"\n## {title}\n{body.rstrip(chr(10))}\n" for title, body in sections.items()))


def format_missed_goals(missed: list[str]) -> str:
    """Each entry is a whole sentence with a full stop, or the name of a result."""
    sentences = [goal if goal.endswith(".") else f'Bramble misses its goal for "{goal}".' for goal in missed]
    return "\n".join([MISSED_GOALS, *sentences])


def join_names(names: list[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def describe_command(name: str, args: argparse.Namespace) -> str:
    """The command that repeats a measurement."""
    options = [f"--{option} {value}" for option, default in DEFAULT_OPTIONS.items() if (value := vars(args)[option]) != default]
    options += [f"--part {part}" for part in args.parts or []]
    options += [f"--nodes {count}" for count in args.node_counts or []]
    options += ["--client PATH"] if args.client else []
    return " ".join(["hack/bench", name, *options])


def state_origin_once(text: str) -> str:
    """Moves the commit and the machine of most sections to the top of the page. The other sections name their own."""
    old_origin = first_match(rf"{COMMON_ORIGIN}\n(.*)", text)
    text = text.replace(f"{MEASURED}.", f"{MEASURED} {old_origin}")
    new_origin = statistics.mode(re.findall(rf"{MEASURED} (.*)", text))
    text = text.replace(f"{MEASURED} {new_origin}", f"{MEASURED}.")
    return text.replace(f"{COMMON_ORIGIN}\n{old_origin}", f"{COMMON_ORIGIN}\n{new_origin}")


def write_sections(output: str) -> None:
    """Puts the sections in the standard output of hack/bench into the page of results."""
    sections = {title: body for title, body in split_sections(output).items() if title and MEASURED in body}
    if not sections:
        sys.exit("found no section to publish; pass a file with the standard output of hack/bench")
    for title, body in sections.items():
        if title.startswith(tuple(SECTION_TITLES[name] for name in COMPARISONS_OF_VERSIONS)):
            print(f'not published, because the manual compares no versions: "{title}"', file=sys.stderr)
            continue
        replace_section(RESULTS_PAGE, title, body)
    RESULTS_PAGE.write_text(state_origin_once(RESULTS_PAGE.read_text()))


def publish_section(name: str, args: argparse.Namespace, description: str, table: str) -> None:
    """Prints the section of a benchmark. With --write, also puts it into the page of results."""
    origin = f"`{describe_command(name, args)}` {MEASURED} at commit {describe_commit()} on {describe_machine()}."
    title = SECTION_TITLES.get(name, name)
    if name == "failover" and args.load:
        title += " under load"
        description = f"As [without load](#failover), while {args.load} busy loops run on the three nodes together."
    if name in ("board", "baseline", "daily-writes", "noisy-clients") and args.board != DEFAULT_OPTIONS["board"]:
        title += f" ({args.board})"
    # The --bin of boot is a card image.
    build = "" if name == "boot" else describe_build(args.bin)
    body = f"\n{inspect.cleandoc(description)}\n\n{origin}{build}\n\n{table}\n"
    print(f"## {title}\n{body}", flush=True)
    if args.write:
        write_sections(f"## {title}\n{body}")
