"""Benchmarks of card images."""

import argparse
import math
import re
import sys
import tomllib
from pathlib import Path

from benchmarks.harness.lab import REPO, run_command

MIB = 1 << 20
# The maximum of a result, in the unit of its row, and the start of the sentence that reports a higher one.
LIMITS = {
    # image-builder refuses an image whose root file system or boot files do not fit the slots of a card.
    "compressed image": (160, "The compressed image for {} has"),
    "virt: Node Ready after login": (30, "In QEMU, the time from the login prompt to a ready node is"),
    "rpi-3: idle memory of the whole system": (100, "An idle Pi 3 without a cluster uses"),
    "rpi-3: idle memory as a master": (100, "An idle Pi 3 master uses"),
}
# QEMU tests that print lines with `measured:`. That of the Pi 2 is left out, because it is emulated too slowly.
BOOT_TESTS = ["smoke_virt_master_is_ready_after_reboot", "pi3_master_runs_pod_and_reboots"]


def find_newest_images() -> dict[str, Path]:
    newest: dict[str, Path] = {}
    for config in sorted((REPO / "board-configs").glob("*.toml")):
        images = [path for path in (REPO / "out").glob(f"bramble-{config.stem}-*.img") if not path.stem.endswith("-quick")]
        images.sort(key=lambda path: path.stat().st_mtime)
        if images and not tomllib.loads(config.read_text()).get("test_only"):
            newest[config.stem] = images[-1]
    if "rpi-3" not in newest:
        sys.exit("out/ has no image for rpi-3; run hack/image rpi-3")
    return newest


def squashfs_size(image: Path) -> int:
    """The size in bytes of the root file system, from the superblock in the second partition."""
    with image.open("rb") as card:
        # The second entry of the MBR's partition table has the first sector at offset 8.
        card.seek(446 + 16 + 8)
        root = int.from_bytes(card.read(4), "little") * 512
        card.seek(root)
        superblock = card.read(48)
    if superblock[:4] != b"hsqs":
        sys.exit(f"{image}: the second partition has no squashfs")
    return int.from_bytes(superblock[40:48], "little")


def measure_sizes() -> dict[str, float]:
    sizes: dict[str, float] = {}
    for board, path in find_newest_images().items():
        sizes[f"root file system, {board}"] = squashfs_size(path) / MIB
        sizes[f"compressed image, {board}"] = path.with_name(path.name + ".zst").stat().st_size / MIB
    # The board for tests has the development build, so only the agents for ARM count.
    for program in sorted((REPO / "out/cross").glob("a*/release/bramble")):
        sizes[f"agent, {program.parent.parent.name.split('-')[0]}"] = program.stat().st_size / MIB
    return sizes


def measure_boots() -> dict[str, float]:
    """Runs two of the QEMU tests, which print these results."""
    command = ["cargo", "nextest", "run", "--locked", "-p", "qemu", "--run-ignored", "ignored-only", "--no-capture"]
    output = run_command(*command, "-E", " + ".join(f"test(=boot::{name})" for name in BOOT_TESTS))
    results = {name: float(value) for name, value in re.findall(r"^measured: (.*?)(?:, \w+)? = ([\d.]+)$", output, re.M)}
    login, ready = (results[f"virt: kernel start to {event}"] for event in ("login", "Node Ready"))
    return results | {"virt: Node Ready after login": ready - login}


def measure_images(_: argparse.Namespace) -> tuple[str, list[str]]:
    """Sizes of the newest card images, and boots in QEMU. The times are from full emulation on this machine, not from a Pi. Idle
    memory is what `free` reports as used on raspi3b, without the kernel's per-CPU lists of free pages. On a master, it includes
    the agent's code, which is locked in memory."""
    lines = ["| what | measured |", "|---|---|"]
    missed: list[str] = []
    sizes = measure_sizes()
    for name, value in (sizes | measure_boots()).items():
        kind, *board = name.split(", ")
        limit, subject = LIMITS.get(kind, (math.inf, ""))
        unit = "MiB" if name in sizes else "MB" if "memory" in name else "s"
        lines.append(f"| {name} | {value:.1f} {unit} |")
        if value > limit:
            missed.append(f"{subject.format(*board)} {value:.0f} {unit}; the goal is {limit} {unit}.")
    return "\n".join(lines), missed
