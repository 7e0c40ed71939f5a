"""Benchmarks of the development loop: how long a developer waits for hack/up, hack/check, hack/test and .ci/run."""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.lab import REPO, run_command

# Variables that change builds are not passed on. Those for registries and the network are.
BUILD_VARIABLES = re.compile(r"CARGO_(HOME|TARGET_DIR|INCREMENTAL|PROFILE_.*|BUILD_.*)|RUSTC_.*|RUSTFLAGS|CLIPPY_ARGS|BRAMBLE_.*")
# Files in the cargo home directory that are needed to reach the registries.
CARGO_SETTINGS = ("config", "config.toml", "credentials", "credentials.toml")
# The file that changes between two runs of hack/check. Few crates depend on the scheduler, but the agent does.
CHANGED_FILE = "agent/cluster/scheduler/src/lib.rs"


class Measurement(NamedTuple):
    name: str
    value: float
    target: float
    unit: str


class FreshClone:
    """A clone of the repository with an empty cargo cache."""

    def __init__(self, directory: Path) -> None:
        self.repo = directory / "bramble"
        run_command("git", "clone", "--quiet", REPO, self.repo)
        cargo_home = directory / "cargo"
        cargo_home.mkdir()
        user_cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
        for name in CARGO_SETTINGS:
            if (user_cargo_home / name).exists():
                shutil.copy(user_cargo_home / name, cargo_home)
        self.environment = {name: value for name, value in os.environ.items() if not BUILD_VARIABLES.fullmatch(name)}
        # hack/down has to find the clusters of the clone.
        self.environment["BRAMBLE_LAB"] = str(lab.LAB_DIRECTORY)
        self.environment["CARGO_HOME"] = str(cargo_home)

    def time_command(self, *command: str) -> float:
        """Runs a command in the clone and returns how many seconds it took."""
        print(f"$ {' '.join(command)}", file=sys.stderr, flush=True)
        start_time = time.monotonic()
        result = subprocess.run(command, cwd=self.repo, env=self.environment, stdout=sys.stderr)
        if result.returncode:
            sys.exit(f"{' '.join(command)} failed")
        return time.monotonic() - start_time


@contextmanager
def temporary_clone() -> Generator[FreshClone]:
    with tempfile.TemporaryDirectory(prefix="bramble-loop-", dir="/var/tmp") as directory:
        yield FreshClone(Path(directory))


def measure_up() -> list[Measurement]:
    with temporary_clone() as clone, lab.reserved_cluster():
        first, second = (clone.time_command("hack/up", "--name", lab.CLUSTER.name) for _ in range(2))
    return [Measurement("hack/up, first run", first / 60, 5, "min"), Measurement("hack/up, second run", second, 5, "s")]


def measure_check() -> list[Measurement]:
    with temporary_clone() as clone:
        first = clone.time_command("hack/check")
        with (clone.repo / CHANGED_FILE).open("a") as file:
            file.write("\n// A change.\n")
        second = clone.time_command("hack/check")
    return [
        Measurement("hack/check, first run", first / 60, 10, "min"),
        Measurement("hack/check after a change in one crate", second, 120, "s"),
    ]


def measure_test() -> list[Measurement]:
    with temporary_clone() as clone:
        return [Measurement("hack/test, first run", clone.time_command("hack/test") / 60, 20, "min")]


def measure_ci() -> list[Measurement]:
    with temporary_clone() as clone:
        return [Measurement(".ci/run", clone.time_command("bash", ".ci/run") / 60, 35, "min")]


PARTS: dict[str, Callable[[], list[Measurement]]] = {
    "up": measure_up,
    "check": measure_check,
    "test": measure_test,
    "ci": measure_ci,
}


def measure_development_loop(args: argparse.Namespace) -> tuple[str, list[str]]:
    """What a developer waits for, in a fresh clone with an empty cargo cache. The change in one crate is a new line in the
    scheduler."""
    lines = ["| what | measured |", "|---|---|"]
    missed: list[str] = []
    for part in args.parts or PARTS:
        for name, value, target, unit in PARTS[part]():
            lines.append(f"| {name} | {value:.1f} {unit} |")
            # A later part can fail.
            print(lines[-1], file=sys.stderr, flush=True)
            if value > target:
                missed.append(f'The step "{name}" takes {value:.1f} {unit}; the goal is {target} {unit}.')
    return "\n".join(lines), missed
