"""Measures how long common tasks take on the model of a board."""

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

from benchmarks.board import helm_chart, power_cut, workloads
from benchmarks.board.connection import NodeApi, StepError, bramble_api, entered_lan, read_metric
from benchmarks.board.control_planes import compare_control_planes, record_step
from benchmarks.board.power_cut import NODES
from benchmarks.board.workloads import DEPLOYMENTS, PODS
from benchmarks.clients.large_image import push_image
from benchmarks.faults import failover
from benchmarks.harness import lab, upstream
from benchmarks.harness.report import BRAMBLE, Comparison

MAX_ROUNDS = 5
REPLICAS = 6
IMAGE_FILES, IMAGE_FILE_BYTES = 1000, 32_000
CARD_TEST_BYTES, CARD_TEST_SYNCS = 10_000_000, 100
CPU_TEST_SECONDS = 1


def describe_limits() -> str:
    """Measures the limits of node 1, so that the results show whether they acted."""
    path = lab.node_file(1, "var/tmp/card-test")
    lab.run_command("sync", "--file-system", path.parent)
    with path.open("wb", buffering=0) as file:
        start_time = time.monotonic()
        file.write(bytes(CARD_TEST_BYTES))
        os.fsync(file.fileno())
        bandwidth = CARD_TEST_BYTES / (time.monotonic() - start_time)
        # The page cache has large folios now, and would write a whole one for each change.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        start_time = time.monotonic()
        for _ in range(CARD_TEST_SYNCS):
            os.pwrite(file.fileno(), bytes(4096), 0)
            os.fdatasync(file.fileno())
        sync_rate = CARD_TEST_SYNCS / (time.monotonic() - start_time)
    path.unlink()
    script = f"exec 2>&1; TIMEFORMAT=%P; time timeout {CPU_TEST_SECONDS} sh -c 'while :; do :; done'"
    cpu_percent = float(lab.run_on_node(1, "bash", "-c", script, check=False))
    return (
        f"In this run, a busy loop on a node got {cpu_percent:.0f} % of a core. Its card wrote {bandwidth / 1e6:.1f} MB/s, and "
        f"synced 4 KiB {sync_rate:.0f} times per second."
    )


def measure_pod_start(api: NodeApi, node: int, image: str = "busybox") -> float:
    spec = workloads.shell_pod_spec("sleep 1000000", image) | {"nodeSelector": {"kubernetes.io/hostname": f"node{node}"}}
    start_time = time.monotonic()
    name = api.request("POST", PODS, {"metadata": {"generateName": "start-"}, "spec": spec})["metadata"]["name"]
    api.watch_until(PODS, name, workloads.is_running)
    return time.monotonic() - start_time


def measure_pull(api: NodeApi, node: int) -> float:
    # Hexadecimal digits compress to about half. New content keeps other nodes from supplying the layer.
    files = {f"app/{number % 50}/{number}": os.urandom(IMAGE_FILE_BYTES // 2).hex().encode() for number in range(IMAGE_FILES)}
    image = f"bench/pull-{time.monotonic_ns()}"
    with entered_lan():
        push_image(f"http://{lab.registry_address()}", image, files, is_compressed=True)
    return measure_pod_start(api, node, image)


def measure_rollout(api: NodeApi) -> float:
    start_time = time.monotonic()
    api.request("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"template": {"metadata": {"annotations": {"time": str(start_time)}}}}})
    api.watch_until(DEPLOYMENTS, "web", workloads.is_rolled_out)
    return time.monotonic() - start_time


def measure_failover(round_number: int) -> float:
    milliseconds, lost_writes = failover.measure_fault("leader killed", round_number, load=0)
    if lost_writes:
        raise StepError(f"{lost_writes} acknowledged writes were lost")
    return milliseconds / 1000


def measure_three_nodes(results: Comparison, rounds: int) -> None:
    failover.wait_until_ready()
    api, initial_term = bramble_api(1), read_metric(1, "bramble_raft_term")
    api.request("POST", DEPLOYMENTS, workloads.deployment("web", workloads.web_pod_spec(), REPLICAS))
    api.watch_until(DEPLOYMENTS, "web", workloads.is_rolled_out)
    # These pods pull the image.
    for node in NODES:
        measure_pod_start(api, node)
    nodes = [NODES[number % len(NODES)] for number in range(rounds)]
    rows: dict[str, Sequence[Callable[[], float]]] = {
        "pod start, s": [partial(measure_pod_start, api, node) for node in nodes],
        "pod start with a pull, s": [partial(measure_pull, api, node) for node in nodes],
        "rollout of six replicas, s": [partial(measure_rollout, api)] * rounds,
        "helm install, s": [partial(helm_chart.measure_install, api)],
        "elections during these steps": [lambda: read_metric(1, "bramble_raft_term") - initial_term],
        "leader killed -> write acknowledged, s": [partial(measure_failover, number) for number in range(rounds)],
    }
    for row, steps in rows.items():
        for step in steps:
            record_step(results, f"three nodes: {row}", BRAMBLE, step)


def measure_board(args: argparse.Namespace) -> tuple[str, list[str]]:
    """These results are from [a model](#the-model-of-a-pi-3), not from a board. One node of Bramble and
    [upstream's control plane](#method) each have a modelled board, and take turns. Clients have no limits.

    * **Memory** is the sum of the processes' RSS. The 1,000 pods are never scheduled.
    * **helm install** installs a generated chart with ten CustomResourceDefinitions (2 MB together) and 20 small objects.
    * A **cold start** reads the programs and the state from the card, and ends when a write and a list of all pods have
      succeeded. Upstream starts only etcd and kube-apiserver for it.
    * A **pod start** ends with the phase Running, which a pod without probes reports 500 ms after its start.
      The **pull** adds a gzip layer of 19 MB that unpacks to 1,000 files and 32 MB.
    * The **rollout** replaces nginx pods with the default strategy. Their readiness probe runs every second.
    * In the **power cut**, all agents start at the same moment with an empty page cache. The time excludes
      [the boot of the system](#card-images). Each site is one nginx pod with an Ingress, a ConfigMap, a Secret, and probes with
      the default period. Three sites have a local volume with a copy. Visitors use the cluster address."""
    if not helm_chart.HELM.exists():
        sys.exit(f"{helm_chart.HELM} is missing; run hack/setup --test")
    versions, results, rounds = upstream.install(), Comparison(), min(args.rounds, MAX_ROUNDS)
    options = ("--board", args.board, "--no-workload")
    with lab.temporary_cluster(args.bin, "--nodes", "1", *options):
        limits = describe_limits()
        compare_control_planes(results, rounds)
    with lab.temporary_cluster(args.bin, *options):
        measure_three_nodes(results, rounds)
    with lab.temporary_cluster(args.bin, *options):
        power_cut.create_sites()
        for _ in range(rounds):
            record_step(results, power_cut.ROW, BRAMBLE, power_cut.measure_power_cut)
    return f"{results.format_table()}\n\n{versions}\n{limits}", [row for row, side in results.failures if side == BRAMBLE]
