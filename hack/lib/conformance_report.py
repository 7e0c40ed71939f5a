"""Reads the JUnit report of e2e.test, and writes its results to the manual and README.md."""

import re
import time
import xml.etree.ElementTree as xml
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.harness import report
from benchmarks.harness.lab import REPO

# Test cases without this prefix are the steps before and after the suite.
SPEC_PREFIX = "[It] "
# Ginkgo's message for a spec that was not selected. A spec that skips itself adds its reason.
UNSELECTED_MESSAGE = "skipped"
# Says why Ginkgo ended a run early. The specs that it did not reach look like those that were not selected.
EARLY_END_PROPERTY = ".//property[@name='SpecialSuiteFailureReason']"


class IncompleteRunError(Exception):
    """The report does not say which specs pass."""


@dataclass
class SuiteResults:
    """The names of the selected specs, by result."""

    seconds: float
    passed: list[str] = field(default_factory=list[str])
    failed: list[str] = field(default_factory=list[str])
    # These specs found that the cluster lacks what they test, such as a cloud provider or SSH access to the nodes.
    skipped: list[str] = field(default_factory=list[str])


def read_results(junit: Path) -> SuiteResults:
    root = xml.parse(junit).getroot()
    for early_end in root.iterfind(EARLY_END_PROPERTY):
        if reason := early_end.get("value"):
            raise IncompleteRunError(f"the run ended early ({reason})")
    results = SuiteResults(seconds=float(root.attrib["time"]))
    for case in root.iter("testcase"):
        name, status = case.attrib["name"], case.attrib["status"]
        spec = name.removeprefix(SPEC_PREFIX)
        if status in ("interrupted", "aborted"):
            raise IncompleteRunError(f"the run was {status} in {name}")
        if not name.startswith(SPEC_PREFIX):
            if status not in ("passed", "skipped"):
                raise IncompleteRunError(f"{name} {status}")
        elif status == "passed":
            results.passed.append(spec)
        elif (skipped := case.find("skipped")) is None:
            results.failed.append(spec)
        elif status == "skipped" and skipped.get("message") != UNSELECTED_MESSAGE:
            results.skipped.append(spec)
    if not (results.passed or results.failed or results.skipped):
        raise IncompleteRunError("no spec was selected")
    return results


def count_by_area(specs: list[str]) -> Counter[str]:
    """The name of each spec begins with its special interest group, such as `[sig-node]`."""
    return Counter(spec.split("]", 1)[0].removeprefix("[sig-") for spec in specs)


def format_results(results: SuiteResults) -> str:
    columns = [count_by_area(specs) for specs in (results.passed, results.failed, results.skipped)]
    lines = ["| area | passed | failed | skipped themselves |", "|---|---|---|---|"]
    for area in sorted({area for column in columns for area in column}):
        lines.append(f"| {area} | {' | '.join(str(column[area]) for column in columns)} |")
    lines.append(f"| **all** | {' | '.join(f'**{column.total()}**' for column in columns)} |")
    if results.failed:
        lines += ["", "Failed:", "", "```", *sorted(results.failed), "```"]
    return "\n".join(lines)


def publish(suite: str, results: SuiteResults, command: str, setup: str, should_write: bool) -> None:
    """Prints the section of a suite, and optionally puts it into the manual."""
    title = f"{suite.capitalize()} specs"
    origin = f"{command} on {time.strftime('%Y-%m-%d')}, in {results.seconds / 60:.0f} minutes.\n{setup}."
    body = f"\n{origin}\n\n{format_results(results)}\n"
    print(f"## {title}\n{body}", flush=True)
    if not should_write:
        return
    directory = "docs/reference" if suite == "conformance" else "docs/internals/development"
    report.replace_section(REPO / directory / "conformance.md", title, body)
    if suite == "conformance":
        readme = REPO / "README.md"
        total = len(results.passed) + len(results.failed) + len(results.skipped)
        headline = f"{len(results.passed)} of the {total} conformance specs"
        readme.write_text(re.sub(r"\d+ of the \d+ conformance specs", headline, readme.read_text()))
