"""Makes the cards of this version and of the previous release."""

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


def prepare_builds(machine: Machine) -> str:
    """Returns the commit of the previous release."""
    if os.geteuid() != 0 or not shutil.which(machine.command.split()[0]):
        sys.exit("this benchmark needs root and QEMU: run hack/setup --image and hack/setup --qemu, and then use sudo")
    CACHE.mkdir(parents=True, exist_ok=True)
    return run_command("hack/old-agent", "--commit").strip()


def build_other_builder(source: Path) -> Path:
    """The builder decides parts of a card, for example whether the kernel's modules are compressed."""
    options, target = ("--locked", "--manifest-path", source / "Cargo.toml"), CACHE / "builder"
    # The card lists the licences of all crates.
    run_command("cargo", "fetch", *options)
    run_command("env", "-u", "RUSTC_WORKSPACE_WRAPPER", "cargo", "build", *options, "-p", "image-builder", "--target-dir", target)
    return target / "debug/image-builder"


def bake_card(name: str, source: Path, agent: Path) -> Path:
    """Returns the image that the builder and the recipes below `source` make. It has the `/init` of this version.
    Later runs with the same inputs use the image again."""
    image = CACHE / f"{name}-{hash_files(agent, *(source / directory for directory in CARD_SOURCES))}.img"
    if image.exists():
        return image
    print(f"baking {image.name}", file=sys.stderr, flush=True)
    for outdated_image in CACHE.glob(f"{name}-*.img"):
        outdated_image.unlink()
    builder, init = target_directory() / "debug/image-builder", REPO / "out/cross/x86_64-unknown-linux-gnu/quick/bramble-init"
    run_command("hack/image", X86_BOARD, "--quick", "--programs-only")
    if source != REPO:
        builder = build_other_builder(source)
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        stripped_agent = Path(directory, "bramble")
        run_command("strip", "-o", stripped_agent, agent)
        run_command(builder, "fetch", X86_BOARD, "--root", source)
        run_command(builder, "bake", X86_BOARD, "--root", source, "--agent", stripped_agent, "--init", init, "--out", directory)
        next(Path(directory).glob("*.img")).rename(image)
    return image


def bake_previous_card(commit: str, agent: Path) -> Path:
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        run_command("git", "archive", "--output", f"{directory}/source.tar", commit)
        # With the time of the commit, the files would be older than the build of another commit, and cargo would reuse it.
        run_command("tar", "-x", "--touch", "-f", f"{directory}/source.tar", "-C", directory)
        return bake_card("previous", Path(directory), agent)


def bake_x86_cards(args: argparse.Namespace) -> tuple[dict[str, Path], str]:
    """Returns the card of this version and of the previous release, and a sentence that names that release."""
    commit = prepare_builds(X86_MACHINE)
    previous_agent = Path(args.baseline or run_command("hack/old-agent", "--release").strip()).absolute()
    cards = {
        BRAMBLE: bake_card("current", REPO, measured_program("bramble", args.bin)),
        PREVIOUS: bake_previous_card(commit, previous_agent),
    }
    return cards, describe_previous_release(args)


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
    """Returns the same as `bake_x86_cards`. --bin and --baseline are existing images."""
    commit, head = prepare_builds(PI_MACHINE), run_command("git", "rev-parse", "HEAD").strip()
    images = {BRAMBLE: args.bin or build_pi_card("current", head), PREVIOUS: args.baseline or build_pi_card("previous", commit)}
    return {side: Path(image).absolute() for side, image in images.items()}, describe_previous_release(args)
