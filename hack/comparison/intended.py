"""Reads intended.toml, and decides whether it excuses a difference."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple

from comparison.answers import Difference


class IntendedDifference(NamedTuple):
    reason: str
    request: str = ""
    difference: str = ""
    upstream_before: str | None = None

    def excuses(self, request: str, difference: Difference) -> bool:
        if re.match(r"code: Bramble 5\d\d", str(difference)):
            return False
        return bool(re.search(self.request, request) and re.search(self.difference, str(difference)))


def minor_version(version: str) -> int:
    return int(version.split(".")[1])


def load_intended_differences(upstream_version: str) -> list[IntendedDifference]:
    """The entries that apply to this version of kube-apiserver."""
    tables = tomllib.loads(Path(__file__).with_name("intended.toml").read_text())["intended"]
    entries = [IntendedDifference(**table) for table in tables]
    minor = minor_version(upstream_version)
    return [entry for entry in entries if not entry.upstream_before or minor < minor_version(entry.upstream_before)]
