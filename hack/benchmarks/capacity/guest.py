"""Bakes cards of the board qemu-x86_64, and boots them."""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.board.baseline import PREVIOUS
from benchmarks.capacity.disk import CACHE, hash_files
from benchmarks.harness.lab import REPO, first_match, run_command
from benchmarks.harness.programs import measured_program, target_directory
from benchmarks.harness.report import BRAMBLE

BOARD = "qemu-x86_64"
# The directories of a commit that decide the units and settings of its card.
CARD_SOURCES = ("board-configs", "image-builder", "systemd")
SSH_PORT, API_PORT, STATUS_PORT = 22, 6443, 8080
# The speeds of hack/lib/sd-card, for all disks of the group together.
CARD_SPEED = "throttling.group=card,bps_rd=20000000,bps_wr=10000000,iops_rd=1500,iops_wr=500"
SETTINGS = """hostname = "node1"
role = "master"
update_check = false
network.address = "10.0.2.15/24"
network.gateway = "10.0.2.2"
"""
TIMEOUT = 900


class GuestError(RuntimeError):
    """A command or a wait failed."""


def wait_until(description: str, condition: Callable[[], object], interval: float = 1) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise GuestError(f"waited {TIMEOUT} seconds for {description}")
        time.sleep(interval)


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
    if not (builder.exists() and init.exists()):
        run_command("hack/image", BOARD, "--quick", "--programs-only")
    if source != REPO:
        builder = build_other_builder(source)
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        stripped_agent = Path(directory, "bramble")
        run_command("strip", "-o", stripped_agent, agent)
        run_command(builder, "fetch", BOARD, "--root", source)
        run_command(builder, "bake", BOARD, "--root", source, "--agent", stripped_agent, "--init", init, "--out", directory)
        next(Path(directory).glob("*.img")).rename(image)
    return image


def bake_previous_card(commit: str, agent: Path) -> Path:
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        run_command("git", "archive", "--output", f"{directory}/source.tar", commit)
        # With the time of the commit, the files would be older than the build of another commit, and cargo would reuse it.
        run_command("tar", "-x", "--touch", "-f", f"{directory}/source.tar", "-C", directory)
        return bake_card("previous", Path(directory), agent)


def bake_both_cards(args: argparse.Namespace) -> tuple[dict[str, Path], str]:
    """Returns the card of this version and of the previous release, and a sentence that names that release."""
    if os.geteuid() != 0 or not shutil.which("qemu-system-x86_64"):
        sys.exit("this benchmark needs root and QEMU: run hack/setup --image and hack/setup --qemu, and then use sudo")
    CACHE.mkdir(parents=True, exist_ok=True)
    commit = run_command("hack/old-agent", "--commit").strip()
    previous_agent = Path(args.baseline or run_command("hack/old-agent", "--release").strip()).absolute()
    cards = {
        BRAMBLE: bake_card("current", REPO, measured_program("bramble", args.bin)),
        PREVIOUS: bake_previous_card(commit, previous_agent),
    }
    return cards, f"The previous release is commit {commit[:8]}."


class Guest:
    """A master whose network reaches nothing. `ports` has the port on this machine's loopback address for each of its ports."""

    def __init__(self, directory: Path, ports: dict[int, int]) -> None:
        self.directory, self.ports = directory, ports

    def prepare_disks(self, image: Path) -> None:
        card, key, settings = (self.directory / name for name in ("card", "key", "bramble.toml"))
        run_command("cp", "--sparse=always", image, card)
        run_command("truncate", "--size=4G", card)
        run_command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        settings.write_text(f'{SETTINGS}ssh.keys = ["{key.with_suffix(".pub").read_text().strip()}"]\n')
        run_command("mcopy", "-o", "-i", f"{card}@@4M", settings, "::")
        run_command("mcopy", "-i", f"{card}@@4M", "::slot-a/*", self.directory)
        run_command("mke2fs", "-q", "-t", "ext4", self.directory / "backups", "1G")

    def qemu_command(self, mebibytes: int, application_disk: Path | None) -> list[str]:
        """The machine of tests/qemu, with a USB disk for backups."""
        forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{host_port}-:{port}" for port, host_port in self.ports.items())
        options = f"""-M q35,sata=off -cpu Westmere -m {mebibytes} -nodefaults -display none -serial stdio -no-reboot
            -kernel kernel -initrd initramfs -device virtio-rng-pci
            -netdev user,id=lan,restrict=on,ipv6=off,{forwards} -device virtio-net-pci,netdev=lan,romfile=
            -drive if=none,id=backups,format=raw,cache=unsafe,file=backups -device qemu-xhci -device usb-storage,drive=backups
            -drive if=virtio,format=raw,cache=unsafe,{CARD_SPEED},file=card"""
        drive = ["-drive", f"if=virtio,format=raw,snapshot=on,{CARD_SPEED},file={application_disk}"] if application_disk else []
        # Without a network, the lookups of time servers would take a tenth of the emulated core.
        kernel_arguments = (self.directory / "cmdline.txt").read_text().strip() + " systemd.mask=systemd-timesyncd.service"
        return ["qemu-system-x86_64", *options.split(), *drive, "-append", kernel_arguments]

    @contextmanager
    def powered_on(self, mebibytes: int, log: Path, application_disk: Path | None = None) -> Generator[subprocess.Popen[bytes]]:
        """The end of the `with` block cuts the power."""
        command = ["setpriv", "--pdeathsig=KILL", *self.qemu_command(mebibytes, application_disk)]
        log.unlink(missing_ok=True)
        with (
            log.open("a") as console,
            subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=console, stderr=console) as qemu,
        ):
            try:
                yield qemu
            finally:
                qemu.kill()

    def run(self, command: str, input_file: Path = Path(os.devnull)) -> str:
        options = "-F none -i key -o BatchMode=yes -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=known_hosts"
        # The default key exchange takes seconds under emulation.
        options += f" -o KexAlgorithms=curve25519-sha256 -o LogLevel=error -p {self.ports[SSH_PORT]}"
        ssh = ["timeout", str(TIMEOUT), "ssh", *options.split(), "root@127.0.0.1", command]
        with input_file.open("rb") as stdin:
            result = subprocess.run(ssh, cwd=self.directory, stdin=stdin, capture_output=True, text=True)
        if result.returncode:
            output = " ".join((result.stderr or result.stdout).split())
            raise GuestError(f"`{command}` ended with {result.returncode}: {output[-400:]}")
        return result.stdout

    def has_ssh_server(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.ports[SSH_PORT]), 10) as connection:
                return connection.recv(4) == b"SSH-"
        except OSError:
            return False

    def save_kubeconfig(self, qemu: subprocess.Popen[bytes]) -> None:
        wait_until("the SSH server", lambda: qemu.poll() is not None or self.has_ssh_server())
        text = self.run("until test -e /var/lib/bramble/kubeconfig; do sleep 2; done; kube-config kubeconfig --print")
        server = first_match(r"server: (\S+)", text)
        (self.directory / "kubeconfig").write_text(text.replace(server, f"https://127.0.0.1:{self.ports[API_PORT]}"))


@contextmanager
def new_guest(image: Path, site_ports: Iterable[int]) -> Generator[Guest]:
    with ExitStack() as stack:
        ports: dict[int, int] = {}
        for port in (SSH_PORT, API_PORT, STATUS_PORT, *site_ports):
            # A socket that does not listen keeps the kernel from assigning its port again, while QEMU can still bind the port.
            reservation = stack.enter_context(socket.socket())
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            ports[port] = reservation.getsockname()[1]
        guest = Guest(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="guest-", dir=CACHE))), ports)
        guest.prepare_disks(image)
        yield guest
