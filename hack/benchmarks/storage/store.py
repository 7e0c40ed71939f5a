"""Benchmarks of the store: commits next to etcd, and what they write to the disk."""

import argparse
import contextlib
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.lab import run_command
from benchmarks.harness.programs import measured_program
from benchmarks.harness.rounds import alternate_order
from benchmarks.harness.upstream import install_etcd

CLIENT_COUNTS = (1, 8, 64)
ROUNDS = 7
# Commits in a round, for each number of clients. A round takes one to five seconds.
COMMITS = {1: 3000, 8: 8000, 64: 16000}
# The file systems on which both servers run must survive a power failure, so /tmp is not used: it may be in memory.
DISK_DIRECTORY = "/var/tmp"
MIN_RATIO = 2

# Three snapshots have to be written before the store uses the space of old files again.
WARM_UP_COMMITS = 25_000
WEAR_COMMITS = 20_000
MAX_BYTES_PER_COMMIT = 1200
SECTOR_BYTES = 512
IMAGE_BYTES = 512 << 20


class Result(NamedTuple):
    rate: float
    p99: float


@contextlib.contextmanager
def stop_at_end(process: subprocess.Popen[str]) -> Generator[subprocess.Popen[str]]:
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


@contextlib.contextmanager
def run_store(program: Path, directory: Path) -> Generator[str]:
    """Serves a new store and yields its address."""
    with stop_at_end(subprocess.Popen([program, "serve", directory], stdout=subprocess.PIPE, text=True)) as server:
        assert server.stdout
        yield server.stdout.readline().strip()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def wait_until_listening(port: int, program: str) -> None:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    sys.exit(f"{program} does not listen after 30 seconds")


@contextlib.contextmanager
def run_etcd(directory: Path) -> Generator[str]:
    """Runs etcd with a new data directory and yields its address."""
    program, port = install_etcd(), free_port()
    client_url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    command = [program, "--data-dir", directory, "--logger", "zap", "--log-level", "error"]
    command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url, "--listen-peer-urls", peer_url]
    command += ["--initial-advertise-peer-urls", peer_url, "--initial-cluster", f"default={peer_url}"]
    with stop_at_end(subprocess.Popen(command, text=True)):
        wait_until_listening(port, "etcd")
        yield f"127.0.0.1:{port}"


def run_commits(program: Path, address: str, clients: int, commits: int) -> Result:
    output = json.loads(run_command(program, "measure", address, clients, commits))
    return Result(output["rate"], output["p99"])


def measure_store(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Commits of 500 bytes per second, each on disk before the response, next to etcd 3.5 of Debian 13 on the same file system.
    The same client sends the same gRPC requests without TLS to etcd and to a minimal server in front of Bramble's store, in turn.
    Each ratio compares the rates of two consecutive runs. The benchmark fails if Bramble's rate is less than twice etcd's rate,
    or if Bramble's p99 exceeds etcd's p99."""
    program = measured_program("store-bench", args.bin)
    columns = ["clients", "Bramble, 1/s", "etcd, 1/s", "ratio: min, median, max", "Bramble, p99", "etcd, p99"]
    lines = [f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]
    missed: list[str] = []
    with tempfile.TemporaryDirectory(prefix="bramble-store-", dir=DISK_DIRECTORY) as directory:
        root = Path(directory)
        with run_store(program, root / "bramble") as store, run_etcd(root / "etcd") as etcd:
            for clients in CLIENT_COUNTS:
                results: dict[str, list[Result]] = {store: [], etcd: []}
                for number in range(ROUNDS + 1):
                    # The first round is not counted.
                    for address in alternate_order((etcd, store), number):
                        result = run_commits(program, address, clients, COMMITS[clients])
                        if number:
                            results[address].append(result)
                ratios = [ours.rate / theirs.rate for ours, theirs in zip(results[store], results[etcd], strict=True)]
                rates = [statistics.median(result.rate for result in results[address]) for address in (store, etcd)]
                p99 = [statistics.median(result.p99 for result in results[address]) for address in (store, etcd)]
                ratio = statistics.median(ratios)
                spread = f"{min(ratios):.1f}, {ratio:.1f}, {max(ratios):.1f}"
                lines.append(f"| {clients} | {rates[0]:.0f} | {rates[1]:.0f} | {spread} | {p99[0]:.2f} ms | {p99[1]:.2f} ms |")
                load = "one client" if clients == 1 else f"{clients} clients"
                if ratio < MIN_RATIO:
                    missed.append(
                        f"With {load}, the store commits {ratio:.1f} times as fast as etcd; the goal is {MIN_RATIO} times."
                    )
                if p99[0] > p99[1]:
                    missed.append(f"With {load}, the store's p99 latency is higher than etcd's.")
    return "\n".join(lines), missed


@contextlib.contextmanager
def mount_new_disk(directory: Path) -> Generator[tuple[Path, str]]:
    """Mounts a new ext4 file system on a loop device. Yields its directory and the name of the device."""
    image, mount_point = directory / "image", directory / "disk"
    mount_point.mkdir()
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    run_command("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
    device = run_command("losetup", "--find", "--show", image).strip()
    try:
        run_command("mount", "-o", "noatime", device, mount_point)
        try:
            yield mount_point, Path(device).name
        finally:
            run_command("umount", mount_point)
    finally:
        run_command("losetup", "--detach", device)


def written_bytes(disk: Path, device: str) -> int:
    run_command("sync", "--file-system", disk)
    return int(Path(f"/sys/block/{device}/stat").read_text().split()[6]) * SECTOR_BYTES


def measure_wear(args: argparse.Namespace) -> tuple[str, list[str]]:
    """What the store writes to a disk with ext4 for each commit of 500 bytes: the log, snapshots and the metadata of the file
    system, as the device counts it. The store has written enough before to use the space of its old files again."""
    program = measured_program("store-bench", args.bin)
    lines = ["| clients | written per commit |", "|---|---|"]
    missed: list[str] = []
    with (
        tempfile.TemporaryDirectory(prefix="bramble-wear-", dir=DISK_DIRECTORY) as directory,
        mount_new_disk(Path(directory)) as (disk, device),
        run_store(program, disk / "raft") as address,
    ):
        # With one client, the log needs the most space.
        run_commits(program, address, 1, WARM_UP_COMMITS)
        for clients in CLIENT_COUNTS:
            before = written_bytes(disk, device)
            run_commits(program, address, clients, WEAR_COMMITS)
            per_commit = (written_bytes(disk, device) - before) / WEAR_COMMITS
            lines.append(f"| {clients} | {per_commit:.0f} bytes |")
            if per_commit > MAX_BYTES_PER_COMMIT:
                missed.append(f"wear with {clients} clients")
    return "\n".join(lines), missed
