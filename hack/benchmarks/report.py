"""Formats results as tables, and writes them to docs/reference/benchmarks.md and README.md."""

import argparse
import inspect
import os
import platform
import re
import statistics
import time
from pathlib import Path

from benchmarks.lab import REPO, first_match, run_command

# All measured values of each row of a table.
Results = dict[str, list[float]]
# The options of hack/bench that change what is measured.
DEFAULT_OPTIONS = {"rounds": 20, "load": 0, "minutes": 60, "services": 2000}


def format_table(results: Results) -> str:
    lines = ["| what | min | median | max | n |", "|---|---|---|---|---|"]
    for name, values in results.items():
        if values:
            spread = f"{min(values):.1f} | {statistics.median(values):.1f} | {max(values):.1f}"
            lines.append(f"| {name} | {spread} | {len(values)} |")
    return "\n".join(lines)


def format_limited_table(results: list[tuple[str, list[float], float | None]]) -> tuple[str, list[str]]:
    """Formats the values of each row next to their limit. Also returns the rows in which a value reaches its limit."""
    lines = ["| what | min | median | max | n | limit |", "|---|---|---|---|---|---|"]
    missed: list[str] = []
    for name, values, limit in results:
        spread = f"{min(values):.1f} | {statistics.median(values):.1f} | {max(values):.1f}"
        lines.append(f"| {name} | {spread} | {len(values)} | {limit or ''} |")
        if limit and max(values) >= limit:
            missed.append(name)
    return "\n".join(lines), missed


def describe_machine() -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    total = int(first_match(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())) // (1024 * 1024)
    name = cpu[1] if cpu else platform.machine()
    kernel = ".".join(platform.release().split(".")[:2])
    return f"{os.cpu_count()} cores ({name}), {total} GiB, Linux {kernel}"


# Titles of the sections in docs/reference/benchmarks.md. By default, the title is the name of the benchmark.
SECTION_TITLES = {
    "memory": "Memory and CPU",
    "pod-start": "Pod start",
    "failover": "Failover",
    "overload": "Overloaded nodes",
    "pressure": "Resource pressure",
    "pull": "Image pulls",
    "page": "Status page",
    "proxy": "Services",
    "services": "Thousands of services",
    "image": "Card images",
    "api": "API",
    "dns": "DNS",
    "store": "Store",
    "wear": "Writes to the card",
    "loop": "Development loop",
}
# Rows of the summaries in docs/reference/benchmarks.md and README.md. Each shows the median of a row in a section, multiplied by a factor:
# title of the section, name of the row, factor, unit.
SUMMARY_ROWS = {
    "memory of an agent, idle": ("Memory and CPU", "agent RSS, MiB", 1, "MiB"),
    "CPU of an agent, idle": ("Memory and CPU", "idle CPU, % of one core", 1, "% of a core"),
    "pod start, image present": ("Pod start", "API create -> Running, ms", 1, "ms"),
    "objects created per second, one client": ("API", "create, one connection", 1, ""),
    "list of 1,000 pods": ("API", "list of 1,000 pods as JSON", 1, "ms"),
    "writes accepted again after the leader was killed": ("Failover", "leader killed -> write acknowledged, ms", 0.001, "s"),
}


def split_sections(text: str) -> dict[str, str]:
    """The sections of a Markdown page by title. The text before the first one has an empty title."""
    head, *parts = re.split(r"^## ", text, flags=re.M)
    return {"": head} | {part.split("\n", 1)[0]: part.split("\n", 1)[1] for part in parts}


def update_summary(text: str, sections: dict[str, str]) -> str:
    """Replaces the values in the summary table of a page by those in the sections."""
    for label, (title, row, factor, unit) in SUMMARY_ROWS.items():
        match = re.search(rf"^\| {re.escape(row)} \| [^|]*\| *([\d.]+)", sections.get(title, ""), re.M)
        if match:
            value = float(match[1]) * factor
            result = f"{value:.{0 if value >= 100 else 1}f} {unit}".strip()
            text = re.sub(rf"^(\| {re.escape(label)} \| )[^|]*", rf"\g<1>{result} ", text, flags=re.M)
    return text


def describe_command(name: str, args: argparse.Namespace) -> str:
    """The command that repeats a measurement."""
    options = [f"--{option} {value}" for option, default in DEFAULT_OPTIONS.items() if (value := vars(args)[option]) != default]
    options += [f"--part {part}" for part in args.parts or []]
    return " ".join(["hack/bench", name, *options])


def write_section(name: str, args: argparse.Namespace, description: str, table: str) -> None:
    """Replaces or adds the section of a benchmark in docs/reference/benchmarks.md, and updates the summaries."""
    page, readme = REPO / "docs/reference/benchmarks.md", REPO / "README.md"
    sections = split_sections(page.read_text())
    commit = run_command("git", "rev-parse", "--short=10", "HEAD", check=False).strip() or "unknown"
    origin = f"`{describe_command(name, args)}` at commit {commit} on {time.strftime('%Y-%m-%d')}: {describe_machine()}."
    title = "Failover under load" if name == "failover" and args.load else SECTION_TITLES.get(name, name)
    sections[title] = f"\n{inspect.cleandoc(description)}\n\n{origin}\n\n{table}\n"
    text = sections.pop("").rstrip("\n") + "\n"
    text += "".join(f"\n## {title}\n{body.rstrip(chr(10))}\n" for title, body in sections.items())
    page.write_text(update_summary(text, sections))
    readme.write_text(update_summary(readme.read_text(), sections))
