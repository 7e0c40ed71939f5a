"""Derives the rounded figures and the missed goals in docs/reference/benchmarks.md and README.md from the full results."""

import re
from typing import NamedTuple

from benchmarks.harness import report
from benchmarks.harness.lab import REPO

SUMMARY_PAGE = REPO / "docs/reference/benchmarks.md"
README = REPO / "README.md"
# The goals of these sections do not concern owners.
DEVELOPER_SECTIONS = [report.SECTION_TITLES["loop"]]


class Figure(NamedTuple):
    label: str
    benchmark: str
    row: str
    # Each number in braces selects a column of the row. Column 0 has the row's name.
    template: str
    # In a section with several tables, the figure is in the first table at or after this text.
    table: str = ""


IDLE_MEMORY = Figure("memory of Bramble on an idle node with the control plane", "board", "idle memory, MiB", "about {1} MiB")
POWER_CUT = Figure(
    "time until ten sites on three nodes answer after a power cut, once Linux has booted",
    "board",
    "three nodes: power returns -> ten sites answer, s",
    "about {1} s",
)
APPLICATIONS = Figure("small applications that fit on a node with 1 GB, in QEMU", "capacity", "applications", "{1}")
README_FIGURES = [APPLICATIONS, IDLE_MEMORY, POWER_CUT]
# The figures of each section of the summary page.
FIGURES = {
    "On the model of a Pi 3": [
        IDLE_MEMORY._replace(template="{1} MiB (upstream: {2} MiB)"),
        Figure("memory with 1,000 unscheduled pods", "board", "memory with 1,000 pods, MiB", "{1} MiB (upstream: {2} MiB)"),
        Figure("pod objects created per second", "board", "create pods, eight connections, 1/s", "{1} (upstream: {2})"),
        Figure("`helm install` of a large chart", "board", "helm install, s", "{1} s (upstream: {2} s)"),
        Figure("start of a pod whose image is present", "board", "three nodes: pod start, s", "{1} s"),
        Figure("start of a pod that pulls 19 MB", "board", "three nodes: pod start with a pull, s", "{1} s"),
        Figure(
            "pause of API writes when the leader dies", "board", "three nodes: leader killed -> write acknowledged, s", "{1} s"
        ),
        POWER_CUT._replace(template="{1} s"),
        Figure(
            "daily card writes for five applications that each log a line every 10 s",
            "daily-writes",
            "**total**",
            "{1} MB on one node, {3} MB on another",
            "load `logs`",
        ),
        Figure(
            "daily card writes of a node that runs a Job each minute", "daily-writes", "**total**", "{2} MB", "load `cron-job`"
        ),
    ],
    "Cards": [
        APPLICATIONS,
        Figure("small applications that fit on a node with 512 MB, in QEMU", "capacity", "applications", "{2}"),
        Figure("size of the compressed image for a Pi 3", "image", "compressed image, rpi-3", "{1} MiB"),
        Figure("time from the kernel's start to a ready node, in QEMU", "image", "virt: kernel start to Node Ready", "{1} s"),
    ],
    "On a PC": [
        Figure(
            "outage of the cluster address when its node loses power",
            "failover",
            "power cut -> HTTP response at the cluster address, ms",
            "{2} ms",
        ),
        Figure(
            "HTTPS requests per second, with HTTP/1.1",
            "ingress",
            "HTTP/1.1 with TLS, requests/s",
            "{1} (nginx: {2}; Traefik: {3})",
        ),
        Figure("peak memory of the ingress", "ingress", "peak memory, MiB", "{1} MiB (nginx: {2} MiB; Traefik: {3} MiB)"),
        Figure("requests per second from a pod to a Service", "proxy", "requests/s", "{4} (nftables: {2})"),
        Figure("pause of a pod while its volume with 10,000 files moves", "moves", "10,000 files: pod stopped, s", "{2} s"),
    ],
}


def round_cell(cell: str) -> str:
    """Rounds the first number of a cell to two significant digits."""
    number = re.match(r"[\d.]+", cell)
    return f"{float(f'{float(number[0]):.2g}'):,g}" if number else ""


def format_figure(figure: Figure, section: str) -> str | None:
    """Returns None if the section lacks the figure's row."""
    _, marker, rest = section.partition(figure.table or "\n")
    table = re.search(r"(^\|.*\n)+", (marker + rest).split("\n### ")[0], re.M)
    row = table and re.search(rf"^\| ({re.escape(figure.row)} \|.*)\|$", table[0], re.M)
    if not row:
        return None
    cells = [cell.strip() for cell in row[1].split("|")]
    values = [round_cell(cell) for cell in cells]
    columns = [int(column) for column in re.findall(r"\{(\d)\}", figure.template)]
    if not all(values[column] for column in columns):
        return "the measurement failed"
    failed_sides = [report.BRAMBLE if column == 1 else report.UPSTREAM for column in columns if "failed" in cells[column]]
    return figure.template.format(*values) + "".join(f"; {side} failed in one round" for side in failed_sides)


def link_to_results(text: str, title: str, docs_directory: str) -> str:
    anchor = re.sub(r"[^\w -]", "", title).lower().replace(" ", "-")
    return f"[{text}]({docs_directory}/internals/{report.RESULTS_PAGE.name}#{anchor})"


def replace_table(text: str, figures: list[Figure], results: dict[str, str], docs_directory: str) -> str:
    lines = ["| what | measured |", "|---|---|"]
    for figure in figures:
        title = report.SECTION_TITLES[figure.benchmark]
        if value := format_figure(figure, results.get(title, "")):
            lines.append(f"| {figure.label} | {link_to_results(value, title, docs_directory)} |")
    return re.sub(r"(^\|.*\n)+", "\n".join(lines) + "\n", text, count=1, flags=re.M)


def list_missed_goals(results: dict[str, str]) -> str:
    lines = [
        f"* {link_to_results(title, title, '..')}: {' '.join(sentences.split())}"
        for title, section in results.items()
        if title not in DEVELOPER_SECTIONS and (sentences := section.partition(report.MISSED_GOALS)[2])
    ]
    return "\n".join(lines) or "All benchmarks meet their goals."


def write_summaries() -> None:
    """Keeps the text around the tables."""
    results = report.split_sections(report.RESULTS_PAGE.read_text())
    for page, docs_directory, tables in ((SUMMARY_PAGE, "..", FIGURES), (README, "docs", {"Measurements": README_FIGURES})):
        sections = report.split_sections(page.read_text())
        for title, figures in tables.items():
            report.replace_section(page, title, replace_table(sections[title], figures, results, docs_directory))
    report.replace_section(SUMMARY_PAGE, "Missed goals", f"\n{list_missed_goals(results)}")
