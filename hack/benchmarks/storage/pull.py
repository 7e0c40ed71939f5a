"""Compares image pulls with skopeo and umoci."""

import argparse
import contextlib
import gzip
import hashlib
import re
import shutil
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.debian_programs import unpack_program
from benchmarks.harness.lab import REPO, run_command
from benchmarks.harness.programs import measured_program
from benchmarks.harness.rounds import alternate_order
from benchmarks.harness.sampler import Sampler
from benchmarks.storage.store import DISK_DIRECTORY, free_port, stop_at_end, wait_until_listening

sys.path.append(str(REPO / "tests/images"))

import build
import debs
import push

IMAGE_NAME = "bench/pull"
IMAGE_BYTES = 200_000_000
LAYERS = 4
# Larger files are left out, so that the image has thousands of files.
MAX_FILE_BYTES = 20_000_000
ROUNDS = 7
MAX_MEMORY_MIB = 48
SAMPLE_INTERVAL = 0.02


class Pull(NamedTuple):
    seconds: float
    # Peak memory of all processes in MiB, without the page cache.
    memory: float


def system_files() -> Iterator[Path]:
    """Files of this machine's /usr in an order that mixes directories, but is always the same."""
    files = [path for path in Path("/usr").rglob("*") if not path.is_symlink() and path.is_file()]
    return iter(sorted(files, key=lambda path: hashlib.sha256(bytes(path)).digest()))


def create_layer(files: Iterator[Path]) -> bytes:
    """A tar archive of the next files."""
    entries: debs.TarEntries = {}
    size = 0
    while size < IMAGE_BYTES / LAYERS:
        path = next(files, None)
        if not path:
            sys.exit(f"/usr has less than {IMAGE_BYTES} bytes, from which an image could be made")
        status = path.stat()
        if status.st_size <= MAX_FILE_BYTES:
            entries[str(path.relative_to("/"))] = build.tar_header(tarfile.REGTYPE, status.st_mode & 0o777), path.read_bytes()
            size += status.st_size
    build.add_parent_directories(entries)
    return build.create_tar(entries)


def push_test_image(directory: Path, registry: str) -> None:
    layout, files = build.ImageLayout(directory), system_files()
    layout.create()
    layers: list[build.JsonObject] = []
    diff_ids: list[str] = []
    for _ in range(LAYERS):
        archive = create_layer(files)
        diff_ids.append(f"sha256:{hashlib.sha256(archive).hexdigest()}")
        layers.append(layout.add_blob(gzip.compress(archive, mtime=0), build.OCI_TYPE_PREFIX + "layer.v1.tar+gzip"))
    rootfs = {"type": "layers", "diff_ids": diff_ids}
    config = {"architecture": debs.host_oci_arch(), "os": "linux", "config": {"Cmd": ["/bin/sh"]}, "rootfs": rootfs}
    config_blob = layout.add_blob(build.canonical_json(config), build.OCI_TYPE_PREFIX + "config.v1+json")
    media_type = build.OCI_TYPE_PREFIX + "manifest.v1+json"
    manifest = {"schemaVersion": 2, "mediaType": media_type, "config": config_blob, "layers": layers}
    descriptor = layout.add_blob(build.canonical_json(manifest), media_type)
    push.RegistryClient(f"http://{registry}").push_image(IMAGE_NAME, "latest", descriptor, layout.read_blob)


@contextlib.contextmanager
def run_registry(directory: Path) -> Generator[str]:
    """Runs a registry with the test image, and yields its address."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    config = directory / "registry.yml"
    storage = f"storage: {{filesystem: {{rootdirectory: {directory}/registry}}}}"
    config.write_text(f'version: 0.1\n{storage}\nhttp: {{addr: "{address}"}}\n')
    command = [REPO / "out/tools/docker-registry", "serve", config]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, text=True)
    with stop_at_end(server):
        wait_until_listening(port, "docker-registry")
        with tempfile.TemporaryDirectory(dir=directory) as layout:
            push_test_image(Path(layout), address)
        yield address


def process_tree(pid: int) -> Iterator[int]:
    """A process and its descendants. Some may have ended meanwhile."""
    yield pid
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in children.read_text().split():
                yield from process_tree(int(child))


def proportional_memory(pid: int) -> int:
    """Memory of a process in KiB. Pages that several processes use are divided among them."""
    with contextlib.suppress(OSError):
        match = re.search(r"^Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.M)
        return int(match[1]) if match else 0
    return 0


class MemorySampler(Sampler):
    """Measures the peak memory of a process and its descendants."""

    def __init__(self, pid: int) -> None:
        super().__init__(SAMPLE_INTERVAL)
        self.pid, self.peak_mib = pid, 0.0

    def sample(self) -> None:
        total = sum(proportional_memory(pid) for pid in process_tree(self.pid))
        self.peak_mib = max(self.peak_mib, total / 1024)


def measure_commands(directory: Path, commands: list[list[object]]) -> Pull:
    """Runs commands that write to a new directory, until everything is on disk."""
    directory.mkdir()
    peak_mib, start_time = 0.0, time.monotonic()
    for command in commands:
        arguments = [str(argument) for argument in command]
        process = subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        with MemorySampler(process.pid) as sampler:
            _, errors = process.communicate()
        if process.returncode:
            sys.exit(f"{' '.join(arguments)}: {errors}")
        peak_mib = max(peak_mib, sampler.peak_mib)
    run_command("sync", "--file-system", directory)
    seconds = time.monotonic() - start_time
    shutil.rmtree(directory)
    run_command("sync", "--file-system", directory.parent)
    return Pull(seconds, peak_mib)


def measure_pull(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Pulls of an image with 200 MB in four layers, until it is unpacked and on disk. The registry runs on the same machine. The
    image has files of this machine's `/usr`. `skopeo copy` and `umoci unpack` of Debian take turns with Bramble's container
    runtime, which works with the lowest priority. The memory figure covers all processes, without the page cache."""
    if not shutil.which("skopeo"):
        sys.exit("skopeo not found; run hack/setup --test")
    umoci = unpack_program("umoci", "umoci")
    program = measured_program("runtime-helper", args.bin)
    pulls: dict[str, list[Pull]] = {"Bramble": [], "skopeo and umoci": []}
    with tempfile.TemporaryDirectory(prefix="bramble-pull-", dir=DISK_DIRECTORY) as root, run_registry(Path(root)) as registry:
        directory = Path(root) / "pull"
        layout = f"{directory}/layout:latest"
        source = f"docker://{registry}/{IMAGE_NAME}:latest"
        commands: dict[str, list[list[object]]] = {
            "Bramble": [[program, "pull", directory, f"{registry}/{IMAGE_NAME}:latest"]],
            "skopeo and umoci": [
                ["skopeo", "--insecure-policy", "copy", "--src-tls-verify=false", source, f"oci:{layout}"],
                [umoci, "unpack", "--image", layout, directory / "bundle"],
            ],
        }
        for number in range(ROUNDS + 1):
            # The first round is not counted.
            for name in alternate_order(commands, number):
                pull = measure_commands(directory, commands[name])
                if number:
                    pulls[name].append(pull)
    lines = ["| | min | median | max | peak memory |", "|---|---|---|---|---|"]
    for name, results in pulls.items():
        times = [pull.seconds for pull in results]
        spread = f"{min(times):.2f} | {statistics.median(times):.2f} s | {max(times):.2f}"
        lines.append(f"| {name} | {spread} | {max(pull.memory for pull in results):.0f} MiB |")
    ours, theirs = pulls.values()
    ratios = [other.seconds / own.seconds for own, other in zip(ours, theirs, strict=True)]
    ratio = statistics.median(ratios)
    lines.append(f"| skopeo and umoci / Bramble | {min(ratios):.1f} | {ratio:.1f} | {max(ratios):.1f} | |")
    missed = ["time of a pull"] if ratio <= 1 else []
    if max(pull.memory for pull in ours) >= MAX_MEMORY_MIB:
        missed.append("memory of a pull")
    return "\n".join(lines), missed
