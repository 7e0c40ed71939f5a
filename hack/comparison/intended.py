"""Reads an intended.toml, and decides whether it excuses a difference."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple

ABSENT = "absent"


class Difference(NamedTuple):
    # `code`, the path of a field, or the name of a fact.
    place: str
    bramble: str
    upstream: str

    def __str__(self) -> str:
        return f"{self.place}: Bramble {self.bramble}, upstream {self.upstream}"


class IntendedDifference(NamedTuple):
    """The first lines of each intended.toml describe the fields."""

    reason: str
    request: str = ""
    difference: str = ""
    upstream_before: str | None = None
    documented_as: str | None = None
    together_with: str = ""
    ends_scenario: bool = False


def minor_version(version: str) -> int:
    return int(version.split(".")[1])


def load_intended_differences(comparison: str, upstream_version: str) -> list[IntendedDifference]:
    """The entries in the directory `comparison` that apply to this version of upstream."""
    tables = tomllib.loads((Path(__file__).with_name(comparison) / "intended.toml").read_text())["intended"]
    entries = [IntendedDifference(**table) for table in tables]
    minor = minor_version(upstream_version)
    return [entry for entry in entries if not entry.upstream_before or minor < minor_version(entry.upstream_before)]


def find_excuses(
    entries: list[IntendedDifference], request: str, differences: list[Difference]
) -> list[IntendedDifference | None]:
    """Returns the first matching entry for each difference. Nothing excuses an internal error of Bramble."""
    texts = [str(difference) for difference in differences]
    entries = [
        entry
        for entry in entries
        if any(re.search(entry.together_with, text) for text in texts) and re.search(entry.request, request)
    ]

    def find_excuse(text: str) -> IntendedDifference | None:
        return next((entry for entry in entries if re.search(entry.difference, text)), None)

    return [None if re.match(r"code: Bramble 5\d\d", text) else find_excuse(text) for text in texts]
