"""Builds the programs that benchmarks measure, and those that generate their load."""

import json
import sys
from pathlib import Path

from benchmarks.harness.lab import run_command


def target_directory() -> Path:
    return Path(json.loads(run_command("cargo", "metadata", "--format-version=1", "--no-deps"))["target_directory"])


def build_program(name: str, directory: str, *options: str) -> Path:
    print(f"building {name}", file=sys.stderr, flush=True)
    run_command("cargo", "build", "-q", "--locked", "--workspace", "--bin", name, *options)
    return target_directory() / directory / name


def measured_program(name: str, path: str | None) -> Path:
    """The program at this path, or else a release build of `name`."""
    return Path(path).absolute() if path else build_program(name, "release", "--release")


def load_generator(name: str, path: str | None) -> Path:
    """The program at this path, or else a build of `name` in the package `tests`. The release profile would take many minutes,
    so only that package is optimized. The dev profile already optimizes the libraries for HTTP, TLS and JSON."""
    settings = ("opt-level=2", "debug-assertions=false", "overflow-checks=false")
    options = [f"--config=profile.dev.package.tests.{setting}" for setting in settings]
    return Path(path).absolute() if path else build_program(name, "debug", *options)
