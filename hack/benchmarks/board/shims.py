"""Compares the memory of the shims with conmon and containerd's shim."""

import argparse
import json
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

from benchmarks.cluster import BURST_PODS, find_shims, read_memory_kib, start_burst
from benchmarks.harness import lab
from benchmarks.harness.debian_programs import ProgramDirectory
from benchmarks.harness.report import BRAMBLE, format_number

MAX_SHIM_KIB = 600
SETTLING_SECONDS = 5
# On the node.
PEER_DIRECTORY = "/var/peers"
SLEEP_COMMAND = ["/busybox", "sleep", "1000000"]
PRIVATE_ROW, PROPORTIONAL_ROW = "private memory of the largest process", "anonymous PSS for each container"


def measure_processes(processes: list[Path]) -> dict[str, float]:
    if len(processes) < BURST_PODS:
        sys.exit(f"found only {len(processes)} shims for {BURST_PODS} containers")
    time.sleep(SETTLING_SECONDS)
    page_tables = (int(lab.first_match(r"^VmPTE:\s+(\d+)", (process / "status").read_text())) for process in processes)
    return {
        PRIVATE_ROW: max(read_memory_kib(process, "Private_Dirty") for process in processes),
        PROPORTIONAL_ROW: sum(read_memory_kib(process, "Pss_Anon") for process in processes) / BURST_PODS,
        "page tables for each container": sum(page_tables) / BURST_PODS,
    }


def agent_process() -> Path:
    return Path(f"/proc/{lab.agent_pids()[1]}")


def measure_agent() -> dict[str, float]:
    start_burst(lab.ApiClient(), 1)
    return measure_processes(find_shims(agent_process()))


class PeerRuntimes:
    """Runs containers with runc inside the first node, so that they end with the cluster."""

    def __init__(self, programs: ProgramDirectory) -> None:
        self.programs = programs
        self.directory = lab.node_file(1, PEER_DIRECTORY)
        (self.directory / "rootfs").mkdir(parents=True)
        shutil.copy(next(programs.path.glob("**/bin/busybox")), self.directory / "rootfs")
        self.environment = ["env", f"PATH={programs.path}/usr/bin:{programs.path}/usr/sbin:/usr/bin:/bin"]
        self.cgroup = lab.first_match(r'^cgroup_root = "(.*)"', self.run("cat", "/etc/bramble/config.toml"))
        self.run("runc", "spec", "--bundle", PEER_DIRECTORY)

    def run(self, *command: str) -> str:
        return lab.run_on_node(1, *self.environment, *command)

    def create_bundle(self, name: str) -> str:
        config = json.loads((self.directory / "config.json").read_text())
        config["process"] |= {"terminal": False, "args": SLEEP_COMMAND}
        config["root"]["path"] = f"{PEER_DIRECTORY}/rootfs"
        config["linux"]["cgroupsPath"] = f"{self.cgroup}/{name}"
        (self.directory / name).mkdir()
        (self.directory / name / "config.json").write_text(json.dumps(config))
        return f"{PEER_DIRECTORY}/{name}"

    def find_processes(self, program: str) -> list[Path]:
        namespace, path = os.readlink(agent_process() / "ns/pid"), bytes(self.programs.path / "usr/bin" / program)
        processes: list[Path] = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(process / "ns/pid") == namespace and path in (process / "cmdline").read_bytes().split(b"\0"):
                    processes.append(process)
        return processes

    def wait_for_file(self, name: str) -> None:
        deadline = time.monotonic() + 120
        while not (self.directory / name).exists():
            if time.monotonic() > deadline:
                sys.exit(f"{PEER_DIRECTORY}/{name} did not appear on the node within two minutes")
            time.sleep(0.05)

    def measure_conmon(self) -> dict[str, float]:
        runc = next(self.programs.path.glob("usr/*bin/runc"))
        for name in (f"conmon-{number}" for number in range(BURST_PODS)):
            bundle = self.create_bundle(name)
            options = [f"--cid={name}", f"--cuuid={name}", f"--runtime={runc}", f"--bundle={bundle}", "--full-attach"]
            files = [f"--log-path=k8s-file:{bundle}/log", f"--container-pidfile={bundle}/pid"]
            self.run(*self.programs.command("usr/bin/conmon"), *options, *files)
            self.wait_for_file(f"{name}/pid")
            self.run("runc", "start", name)
        return measure_processes(self.find_processes("conmon"))

    def measure_containerd(self) -> dict[str, float]:
        plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        (self.directory / "containerd.toml").write_text(f"version = 2\ndisabled_plugins = {json.dumps(plugins)}\n")
        address = f"--address={PEER_DIRECTORY}/containerd.sock"
        lab.start_on_node(1, *self.environment, "containerd", address, f"--config={PEER_DIRECTORY}/containerd.toml")
        self.wait_for_file("containerd.sock")
        for name in (f"containerd-{number}" for number in range(BURST_PODS)):
            bundle = self.create_bundle(name)
            self.run("ctr", address, "run", "--detach", f"--log-uri=file://{bundle}/log", f"--config={bundle}/config.json", name)
        return measure_processes(self.find_processes("containerd-shim-runc-v2"))

    def describe_versions(self) -> str:
        outputs = (self.run(*self.programs.command("usr/bin/conmon"), "--version"), self.run("containerd", "--version"))
        conmon, containerd = (lab.first_match(r"(\d+\.\d+\.\d+)", output) for output in outputs)
        return f"The peers are conmon {conmon} and containerd {containerd} from Debian."


def measure_shims(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Each runtime runs 30 idle containers with log files. PSS divides each shared page among its processes. Bramble's figures
    include the [shim spawner](pods.md#shim-spawner). No figure includes the code of a program, Bramble's agent or
    containerd's daemon. Under Kubernetes, containerd needs one shim for each pod, not for each container.
    The limit for Bramble's first two rows is 600 KiB."""
    programs = ProgramDirectory("shim-bench", ["conmon", "containerd", "runc", "busybox-static"])
    with lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"):
        results = {BRAMBLE: measure_agent()}
        peers = PeerRuntimes(programs)
        results |= {"conmon": peers.measure_conmon(), "containerd's shim": peers.measure_containerd()}
        versions = peers.describe_versions()
    lines = [f"| KiB | {' | '.join(results)} |", "|---" * (len(results) + 1) + "|"]
    lines += [f"| {row} | {' | '.join(format_number(side[row]) for side in results.values())} |" for row in results[BRAMBLE]]
    missed = [row for row in (PRIVATE_ROW, PROPORTIONAL_ROW) if results[BRAMBLE][row] >= MAX_SHIM_KIB]
    return "\n".join([*lines, "", versions]), missed
