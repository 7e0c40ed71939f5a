"""Makes the cards that benchmarks boot in QEMU."""

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks.board.baseline import PREVIOUS, describe_previous_release
from benchmarks.capacity.disk import CACHE, hash_files
from benchmarks.capacity.guest import PI_MACHINE, X86_MACHINE, Machine
from benchmarks.harness.lab import REPO, run_command
from benchmarks.harness.programs import measured_program, target_directory
from benchmarks.harness.report import BRAMBLE

X86_BOARD, PI_BOARD = "qemu-x86_64", "rpi-3"
# The directories of a commit that decide the units and settings of its card.
CARD_SOURCES = ("board-configs", "image-builder", "systemd")
PROGRAM_SOURCES = ("Cargo.lock", "Cargo.toml", "agent", "hack/image", "hack/lib")


def prepare_builds(machine: Machine) -> None:
    if os.geteuid() != 0 or not shutil.which(machine.command.split()[0]):
        sys.exit("this benchmark needs root and QEMU: run hack/setup --image and hack/setup --qemu, and then use sudo")
    CACHE.mkdir(parents=True, exist_ok=True)


def bake_x86_card(program: str | None) -> Path:
    """Returns an image with the measured agent. Later runs with the same inputs use the image again."""
    prepare_builds(X86_MACHINE)
    agent = measured_program("bramble", program)
    image = CACHE / f"x86-{hash_files(agent, *(REPO / directory for directory in CARD_SOURCES))}.img"
    if image.exists():
        return image
    print(f"baking {image.name}", file=sys.stderr, flush=True)
    for outdated_image in CACHE.glob("x86-*.img"):
        outdated_image.unlink()
    builder, init = target_directory() / "debug/image-builder", REPO / "out/cross/x86_64-unknown-linux-gnu/quick/bramble-init"
    run_command("hack/image", X86_BOARD, "--quick", "--programs-only")
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        stripped_agent = Path(directory, "bramble")
        run_command("strip", "-o", stripped_agent, agent)
        run_command(builder, "fetch", X86_BOARD, "--root", REPO)
        run_command(builder, "bake", X86_BOARD, "--root", REPO, "--agent", stripped_agent, "--init", init, "--out", directory)
        next(Path(directory).glob("*.img")).rename(image)
    return image


def build_pi_card(name: str, commit: str) -> Path:
    """Returns the image that the commit ships. Later runs with the same sources of the card use the image again."""
    last_change = run_command("git", "rev-list", "-1", commit, "--", *CARD_SOURCES, *PROGRAM_SOURCES).strip()
    image, clone = CACHE / f"{PI_BOARD}-{name}-{last_change}.img", CACHE / f"clone-{name}"
    if image.exists():
        return image
    print(f"building {image.name}", file=sys.stderr, flush=True)
    for outdated_image in CACHE.glob(f"{PI_BOARD}-{name}-*.img"):
        outdated_image.unlink()
    run_command("git", "init", clone)
    run_command("git", "-C", clone, "fetch", REPO, commit)
    run_command("git", "-C", clone, "checkout", "--force", commit)
    environment = ("env", "-u", "RUSTC_WORKSPACE_WRAPPER", "-u", "CARGO_TARGET_DIR", "-C", clone)
    run_command(*environment, "hack/image", PI_BOARD, "--version", "0", "--key", CACHE / "update-key.pem")
    return (clone / f"out/bramble-{PI_BOARD}-0.img").rename(image)


def build_pi_cards(args: argparse.Namespace) -> tuple[dict[str, Path], str]:
    """Returns the cards of this version and of the previous release, and a sentence that names that release. --bin and
    --baseline are existing images."""
    prepare_builds(PI_MACHINE)
    commit, head = run_command("hack/old-agent", "--commit").strip(), run_command("git", "rev-parse", "HEAD").strip()
    images = {BRAMBLE: args.bin or build_pi_card("current", head), PREVIOUS: args.baseline or build_pi_card("previous", commit)}
    return {side: Path(image).absolute() for side, image in images.items()}, describe_previous_release(args)
