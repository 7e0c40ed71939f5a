"""Measures what the copies of a local volume write, send and need of memory."""

import argparse
import json
import os
import sys
import time
from pathlib import Path

from benchmarks.harness import lab, report
from benchmarks.harness.lab import first_match, run_on_node
from benchmarks.harness.sampler import Sampler

INTERVAL_SECONDS = 5
CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}


def read_counter(pid: int, file: str, name: str) -> int:
    return int(first_match(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text()))


class MemorySampler(Sampler):
    """How much the anonymous memory of each agent has grown at most, in MiB."""

    def __init__(self, pids: dict[int, int]) -> None:
        super().__init__(0.02)
        self.pids = pids
        self.baseline = {node: read_counter(pid, "status", "RssAnon") for node, pid in pids.items()}
        self.growth = dict.fromkeys(pids, 0.0)

    def sample(self) -> None:
        for node, pid in self.pids.items():
            self.growth[node] = max(self.growth[node], (read_counter(pid, "status", "RssAnon") - self.baseline[node]) / 1024)


def count_network_bytes() -> int:
    """In both directions, with headers and the other traffic of the cluster."""
    (link,) = json.loads(lab.run_command("ip", "-n", f"{lab.CLUSTER.name}-lan", "-json", "-stats", "link", "show", "n2"))
    return link["stats64"]["rx"]["bytes"] + link["stats64"]["tx"]["bytes"]


def wait_for_copy() -> None:
    """Waits until a copy has ended."""
    started_at = time.monotonic()
    while time.monotonic() < started_at + 1800:
        time.sleep(1)
        stored = json.loads(run_on_node(1, "kubectl", "get", "--raw", "/api/v1/nodes/node2/proxy/volumes"))
        copies = [data["kind"]["Copy"] for data in stored if isinstance(data["kind"], dict) and "Copy" in data["kind"]]
        if any(copy["age_seconds"] + 1 < time.monotonic() - started_at for copy in copies):
            return
    sys.exit("no copy was made within half an hour")


def create_empty_volume(name: str = "data", has_default_copy: bool = False) -> Path:
    """Returns its directory on this machine."""
    annotations = {"volume.kubernetes.io/selected-node": "node1"} | (
        {} if has_default_copy else {"bramble.io/copy-interval": "off"}
    )
    claim = {"metadata": {"name": name, "annotations": annotations}, "spec": CLAIM_SPEC}
    lab.ApiClient().request("POST", "/api/v1/namespaces/default/persistentvolumeclaims", claim)
    run_on_node(1, "kubectl", "wait", f"pvc/{name}", "--for=jsonpath={.status.phase}=Bound")
    selector = f'{{.items[?(@.spec.claimRef.name=="{name}")].spec.local.path}}'
    path = run_on_node(1, "kubectl", "get", "pv", "-o", f"jsonpath={selector}")
    volume = lab.CLUSTER.directory / "n1/disk" / path.lstrip("/")
    volume.mkdir(parents=True, exist_ok=True)
    return volume


def enable_copies() -> None:
    run_on_node(1, "kubectl", "annotate", "--overwrite", "pvc", "data", f"bramble.io/copy-interval={INTERVAL_SECONDS}s")


def create_volume() -> Path:
    """Returns a directory with 100,000 small files and one of 1 GB."""
    volume = create_empty_volume()
    for directory in range(100):
        (volume / str(directory)).mkdir(parents=True)
        for file in range(1000):
            (volume / f"{directory}/file-{file}.txt").write_bytes(os.urandom(100))
    with (volume / "large").open("wb") as large_file:
        for _ in range(1000):
            large_file.write(os.urandom(1_000_000))
    os.sync()
    return volume


def measure_volumes(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Two nodes. The volume has 100,000 files of 100 bytes and one of 1 GB. In the latter, 1 MB is changed in 250 places. The
    memory is the growth of an agent's anonymous memory during all copies, including the first one."""
    written: list[float] = []
    sent: list[float] = []
    with lab.temporary_cluster(args.bin, "--nodes", "2", "--no-workload"):
        volume, pids = create_volume(), lab.agent_pids()
        with MemorySampler(pids) as memory:
            enable_copies()
            wait_for_copy()
            for _ in range(args.rounds):
                wait_for_copy()
                before = sum(read_counter(pid, "io", "write_bytes") for pid in pids.values())
                wait_for_copy()
                written.append(sum(read_counter(pid, "io", "write_bytes") for pid in pids.values()) - before)
                before = count_network_bytes()
                with (volume / "large").open("r+b") as large_file:
                    for place in range(250):
                        os.pwrite(large_file.fileno(), os.urandom(4000), place * 976 * 4096)
                wait_for_copy()
                sent.append((count_network_bytes() - before) / 1e6)
    return report.format_limited_table(
        [
            ("unchanged volume: bytes written by both agents", written, 1),
            ("1 MB changed in 1 GB: network traffic, MB", sent, 5),
            ("memory of the sender, MiB", [memory.growth[1]], 32),
            ("memory of the receiver, MiB", [memory.growth[2]], 32),
        ]
    )
