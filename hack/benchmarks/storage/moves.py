"""Measures how long the move of a local volume stops its pod, and how much memory the agents need for it."""

import argparse
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.harness import lab, report
from benchmarks.harness.lab import run_on_node
from benchmarks.storage.volumes import MemorySampler, create_empty_volume

FILES_PER_DIRECTORY = 1000
SMALL_VOLUME_FILES = 10_000
CHANGE_TEN_FILES = "while sleep 1; do for i in 0 1 2 3 4 5 6 7 8 9; do date >>/data/$i/file-0.txt; done; done"


def create_application(api: lab.ApiClient, files: int) -> str:
    """Returns the name of the volume."""
    root = create_empty_volume()
    for number in range(files):
        directory, file = divmod(number, FILES_PER_DIRECTORY)
        if file == 0:
            (root / str(directory)).mkdir(parents=True)
        (root / f"{directory}/file-{file}.txt").write_bytes(os.urandom(100))
    os.sync()
    container = {"name": "main", "image": "busybox", "command": ["sh", "-c", CHANGE_TEN_FILES]}
    pod_spec = {
        "terminationGracePeriodSeconds": 0,
        "containers": [container | {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    }
    labels = {"app": "writer"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod_spec}}
    api.request("POST", "/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": "writer"}, "spec": spec})
    run_on_node(1, "kubectl", "rollout", "status", "deployment/writer")
    return root.name


def read_step(api: lab.ApiClient, volume: str) -> str | None:
    annotations = api.request("GET", f"/api/v1/persistentvolumes/{volume}")["metadata"]["annotations"]
    return json.loads(annotations.get("bramble.io/transfer", "{}")).get("step")


def has_pod_on_new_node(api: lab.ApiClient) -> bool:
    path = "/api/v1/namespaces/default/pods?fieldSelector=spec.nodeName=node2,status.phase=Running"
    return bool(api.request("GET", path)["items"])


def measure_move(program: str | None, files: int) -> list[tuple[str, list[float], float | None]]:
    with lab.temporary_cluster(program, "--nodes", "2", "--no-workload"):
        api = lab.ApiClient()
        volume = create_application(api, files)
        with MemorySampler(lab.agent_pids()) as memory, ThreadPoolExecutor() as executor:
            started_at = time.monotonic()
            move = executor.submit(run_on_node, 1, "kube-config", "volume", "move", "data", "node2")
            while not move.done() and read_step(api, volume) in (None, "Check", "Copy"):
                time.sleep(0.1)
            stopped_at = time.monotonic()
            while not (has_pod_on_new_node(api) or (move.done() and move.exception())):
                time.sleep(0.1)
            stopped_seconds = time.monotonic() - stopped_at
            move.result()
            total_seconds = time.monotonic() - started_at
    return [
        (f"{files:,} files: pod stopped, s", [stopped_seconds], 20),
        (f"{files:,} files: whole move, s", [total_seconds], None),
        (f"{files:,} files: memory of the old node, MiB", [memory.growth[1]], 64),
        (f"{files:,} files: memory of the new node, MiB", [memory.growth[2]], 64),
    ]


def measure_moves(args: argparse.Namespace) -> tuple[str, list[str]]:
    """A volume moves between two nodes. Each directory has 1,000 files of 100 bytes, and a pod changes ten files every second.
    The pod counts as stopped from the step `Stop` until it runs on the new node.
    The memory is the growth of an agent's anonymous memory."""
    counts = sorted({SMALL_VOLUME_FILES, max(args.files, SMALL_VOLUME_FILES)})
    return report.format_limited_table([row for files in counts for row in measure_move(args.bin, files)])
