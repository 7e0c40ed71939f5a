"""Compares one node of Bramble with upstream's control plane on a second board."""

import math
import shutil
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from benchmarks.board import helm_chart
from benchmarks.board.connection import STEP_ERRORS, NodeApi, StepError, bramble_api, retry_until_true, send_request
from benchmarks.board.workloads import CORE_API, PODS, web_pod_spec
from benchmarks.cluster import process_usage
from benchmarks.harness import lab, upstream
from benchmarks.harness.report import BRAMBLE, UPSTREAM, Comparison
from benchmarks.harness.rounds import alternate_order

POD_COUNT = 1000
CONNECTIONS = 8
UPSTREAM_NODE = 2
UPSTREAM_DIRECTORY = "/var/lib/upstream"
# Seconds for the background work that follows a start or a burst of requests.
SETTLING_SECONDS = 5


class ControlPlane(ABC):
    def __init__(self, node: int, api: NodeApi) -> None:
        self.node, self.api = node, api
        self.created_pods = 0

    @abstractmethod
    def list_pids(self) -> list[int]: ...

    @abstractmethod
    def start_after_boot(self) -> float:
        """Returns the wall-clock time at which the first program started."""

    def measure_memory(self) -> float:
        return process_usage(self.list_pids())["rss"]

    def measure_create_rate(self, count: int) -> float:
        pod = {"metadata": {"generateName": "pending-"}, "spec": web_pod_spec() | {"schedulerName": "none"}}

        def create_pods(connection_number: int) -> None:
            with self.api.connect() as connection:
                for _ in range(connection_number, count, CONNECTIONS):
                    send_request(connection, "POST", PODS, pod).read()

        start_time = time.monotonic()
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(create_pods, range(CONNECTIONS)))
        self.created_pods += count
        return count / (time.monotonic() - start_time)

    def measure_cold_start(self) -> float:
        if self.created_pods < POD_COUNT:
            raise StepError("the pods could not be created")
        lab.run_on_node(self.node, "--kill", "--start")
        start_time = self.start_after_boot()
        config_map = {"metadata": {"generateName": "started-"}}
        retry_until_true("a write", lambda: self.api.request("POST", f"{CORE_API}/configmaps", config_map))
        retry_until_true("the list of pods", lambda: len(self.api.request("GET", PODS)["items"]) == self.created_pods)
        return time.time() - start_time


class BrambleControlPlane(ControlPlane):
    def list_pids(self) -> list[int]:
        return lab.agent_processes()[self.node]

    def start_after_boot(self) -> float:
        # The node's init writes this file just before it starts the agent.
        return (lab.CLUSTER.directory / f"n{self.node}/pid").stat().st_mtime


class UpstreamControlPlane(ControlPlane):
    """Runs on a node whose agent is idle, because it belongs to no cluster."""

    def __init__(self) -> None:
        directory, card = lab.CLUSTER.directory / "upstream", lab.node_file(UPSTREAM_NODE, UPSTREAM_DIRECTORY)
        directory.mkdir(mode=0o700)
        upstream.create_credentials(directory, lab.node_address(UPSTREAM_NODE))
        shutil.copytree(directory, card)
        (card / "bin").mkdir()
        for name in upstream.program_arguments():
            shutil.copy(upstream.PREFIX / "bin" / name, card / "bin")
        lab.run_command(
            "hack/up", "--name", lab.CLUSTER.name, "--nodes", UPSTREAM_NODE, "--no-enable", "--bin", installed_agent()
        )
        super().__init__(UPSTREAM_NODE, NodeApi(UPSTREAM_NODE, [directory / name for name in upstream.CREDENTIAL_FILES]))

    def start_programs(self, *names: str) -> None:
        arguments = upstream.program_arguments(bind_address="0.0.0.0")
        for name in names:
            lab.start_on_node(self.node, "env", "-C", UPSTREAM_DIRECTORY, f"bin/{name}", *arguments[name])

    def start_after_boot(self) -> float:
        lab.run_on_node(self.node, "timeout", "60", "sh", "-c", "until test -S /run/bramble/agent.sock; do sleep 0.1; done")
        start_time = time.time()
        self.start_programs("etcd", "kube-apiserver")
        return start_time

    def start_with_controllers(self) -> None:
        self.start_after_boot()
        retry_until_true("kube-apiserver", lambda: self.api.request("GET", CORE_API), interval=0.5)
        self.start_programs("kube-controller-manager", "kube-scheduler")
        account = f"{CORE_API}/serviceaccounts/default"
        retry_until_true("kube-controller-manager", lambda: self.api.request("GET", account), interval=0.5)

    def list_pids(self) -> list[int]:
        """Fails if a program has ended, for example because the board ran out of memory."""
        pids: dict[str, int] = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"/bramble-lab.{lab.CLUSTER.name}.n{self.node}/" in (process / "cgroup").read_text():
                    pids[(process / "exe").readlink().name] = int(process.name)
        if ended := [name for name in upstream.program_arguments() if name not in pids]:
            raise StepError(f"{', '.join(ended)} ended")
        return [pids[name] for name in upstream.program_arguments()]


def installed_agent() -> Path:
    return lab.CLUSTER.directory / "bin/bramble"


def record_step(results: Comparison, row: str, side: str, step: Callable[[], float]) -> None:
    """A step that failed is not repeated in later rounds."""
    if (row, side) in results.failures:
        return
    try:
        value = step()
    except STEP_ERRORS as error:
        results.add_failure(row, side, str(error))
    else:
        results.add(row, side, value)
        print(f"{row}: {side} {value:.2f}", file=sys.stderr, flush=True)


def compare_control_planes(results: Comparison, rounds: int) -> None:
    """Needs a cluster of one node."""
    peer = UpstreamControlPlane()
    planes: dict[str, ControlPlane] = {BRAMBLE: BrambleControlPlane(1, bramble_api(1))}
    start_error = ""
    try:
        peer.start_with_controllers()
        planes[UPSTREAM] = peer
    except STEP_ERRORS as error:
        start_error = f"it did not start: {error}"

    def compare(row: str, step: Callable[[ControlPlane], float], count: int = rounds) -> None:
        if start_error:
            results.add_failure(row, UPSTREAM, start_error)
        for number in range(count):
            for side in alternate_order(planes, number):
                record_step(results, row, side, partial(step, planes[side]))

    time.sleep(SETTLING_SECONDS)
    compare("idle memory, MiB", ControlPlane.measure_memory, count=1)
    compare("create pods, eight connections, 1/s", lambda plane: plane.measure_create_rate(math.ceil(POD_COUNT / rounds)))
    time.sleep(SETTLING_SECONDS)
    compare("memory with 1,000 pods, MiB", ControlPlane.measure_memory, count=1)
    compare("helm install, s", lambda plane: helm_chart.measure_install(plane.api))
    compare("cold start with 1,000 pods, s", ControlPlane.measure_cold_start)
