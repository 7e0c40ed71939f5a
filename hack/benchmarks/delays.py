"""Measures delays that tests do not assert, because wall time depends on the load of the machine."""

import argparse
import subprocess
import sys
import tempfile
import time

from benchmarks.board.connection import retry_until_true
from benchmarks.faults.failover import CONFIG_MAPS, set_network
from benchmarks.faults.pressure import PODS, pod_manifest
from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient, in_lan, run_command, run_on_node
from benchmarks.harness.report import format_limited_table
from benchmarks.storage.store import DISK_DIRECTORY, free_port, stop_at_end

MAX_ROUNDS = 3
# The limits are in seconds.
START_LIMIT = 1
EXEC_LIMIT = 8
CATCH_UP_LIMIT = 10
OUTAGE_SECONDS = 30
# Together they exceed the 8 MiB of history that the API server keeps for watches.
FILLER_COUNT, FILLER_BYTES = 14, 900_000
PULLING_NODES = 5
IMAGE_MIB = 16
UPLINK_MBIT = 10
# Two and a half times what the uplink needs to send the image once.
PULL_LIMIT = 2.5 * (IMAGE_MIB << 20) * 8 / (UPLINK_MBIT * 1e6)


def measure_control_plane_start() -> float:
    address = f"127.0.0.1:{free_port()}"
    probe = ["curl", "--silent", "--insecure", "--noproxy", "*", "--max-time", 10, f"https://{address}/readyz"]
    with tempfile.TemporaryDirectory(dir=DISK_DIRECTORY) as directory:
        command = [lab.CLUSTER.directory / "bin/bramble", "agent", "--roles", "control-plane", "--bind", address]
        start_time = time.monotonic()
        with stop_at_end(subprocess.Popen([*command, "--data-dir", directory], stderr=subprocess.DEVNULL, text=True)):
            retry_until_true("the control plane", lambda: run_command(*probe, check=False) == "ok", interval=0.01)
            return time.monotonic() - start_time


def measure_exec(kubectl: str) -> float:
    command = [lab.CLUSTER.directory / "bin" / kubectl, "--kubeconfig", lab.CLUSTER.directory / "kubeconfig"]
    command += ["exec", "-i", "shell", "--", "sh", "-c", "head -c 3; head -c 3000000 /dev/zero; exit 3"]
    start_time = time.monotonic()
    result = subprocess.run(command, input=bytes(20 << 20), capture_output=True, timeout=120)
    if result.returncode != 3:
        sys.exit(f"{kubectl} exec ended with the code {result.returncode} instead of 3: {result.stderr.decode()}")
    return time.monotonic() - start_time


def measure_catch_up(api: ApiClient, service: str) -> float:
    run_on_node(1, "kubectl", "wait", "node/node2", "--for=condition=Ready", "--timeout=120s")
    cut_time = set_network(2, "down")
    run_on_node(1, "kubectl", "expose", "deployment", "web", f"--name={service}", "--port=80")
    for _ in range(FILLER_COUNT):
        api.request("POST", CONFIG_MAPS, {"metadata": {"name": "filler"}, "data": {"filler": "x" * FILLER_BYTES}})
        api.request("DELETE", f"{CONFIG_MAPS}/filler")
    time.sleep(max(0, cut_time + OUTAGE_SECONDS - time.monotonic()))
    start_time = set_network(2, "up")
    probe = ["curl", "--silent", "--max-time", "2", "-o", "/dev/null", "-w", "%{http_code}", f"http://{service}/"]
    retry_until_true(f"the service {service} on node2", lambda: run_on_node(2, *probe, check=False) == "200")
    return time.monotonic() - start_time


def measure_shared_pull(api: ApiClient, name: str) -> float:
    """Pushes a new image, and starts a pod with this image on each node."""
    url = f"http://{lab.registry_address()}"
    run_command(*lab.client_module_command("large_image", url, f"library/{name}", IMAGE_MIB, network="lan"))
    pods = [pod_manifest(f"{name}-{node}", "sleep 1000000") for node in range(1, PULLING_NODES + 1)]
    start_time = time.monotonic()
    for node, pod in enumerate(pods, 1):
        pod["spec"]["nodeName"], pod["spec"]["containers"][0]["image"] = f"node{node}", name
        api.request("POST", PODS, pod)
    for pod in pods:
        api.wait_for_ready_pod(pod["metadata"]["name"])
    return time.monotonic() - start_time


def measure_delays(args: argparse.Namespace) -> tuple[str, list[str]]:
    """The benchmark fails if a delay reaches its limit.

    * `bramble agent --roles control-plane` starts with an empty data directory, until `/readyz` succeeds. The limit is 1 s.
    * `kubectl exec` sends 20 MiB to a command that reads three bytes, writes 3 MB and exits. The limit is 8 s, with WebSocket
      and with SPDY.
    * The second of two nodes is disconnected for 30 s, and misses more changes than the API server keeps for watches. The delay
      is the time from the reconnection until the node reaches a new Service by its name. The limit is 10 s.
    * Five nodes start pods with the same new image of 16 MiB, from a registry that sends 10 Mbit/s. The limit is 33.6 s, which
      is two and a half times the duration of one download."""
    rounds = range(min(args.rounds, MAX_ROUNDS))
    with lab.temporary_cluster(args.bin, "--nodes", "2"):
        api = ApiClient()
        api.request("POST", PODS, pod_manifest("shell", "sleep 1000000"))
        api.wait_for_ready_pod("shell")
        results: list[tuple[str, list[float], float | None]] = [
            ("control plane started -> ready, s", [measure_control_plane_start() for _ in rounds], START_LIMIT),
            ("exec with unread input, WebSocket, s", [measure_exec("kubectl") for _ in rounds], EXEC_LIMIT),
            ("exec with unread input, SPDY, s", [measure_exec("kubectl-old") for _ in rounds], EXEC_LIMIT),
            ("node reconnected -> new Service reached, s", [measure_catch_up(api, f"new-{n}") for n in rounds], CATCH_UP_LIMIT),
        ]
    with lab.temporary_cluster(args.bin, "--nodes", str(PULLING_NODES), "--no-workload"):
        # The bridge's own interface sends only what comes from `lan`, so the traffic between nodes has no limit.
        run_command(*in_lan(*f"tc qdisc add dev br0 root tbf rate {UPLINK_MBIT}mbit burst 64kb latency 1s".split()))
        api = ApiClient()
        results.append(("five nodes pull one image, s", [measure_shared_pull(api, f"large-{n}") for n in rounds], PULL_LIMIT))
    return format_limited_table(results)
