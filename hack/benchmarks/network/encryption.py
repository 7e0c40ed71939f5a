"""Measures what the encryption of pod traffic costs."""

import argparse
import json
import sys
import time

from benchmarks.harness import lab
from benchmarks.harness.report import BRAMBLE, Comparison

UNENCRYPTED = "unencrypted"
FILE_MIB = 32
REQUESTS = 100
MAX_ROUNDS = 5


def start_pod(name: str, node: int) -> str:
    script = f"head -c {FILE_MIB << 20} /dev/zero >/tmp/large; echo >/tmp/small; exec busybox httpd -f -h /tmp"
    probe = {"tcpSocket": {"port": 80}, "periodSeconds": 1}
    container = {"name": "main", "image": "bramble/web", "command": ["sh", "-c", script], "readinessProbe": probe}
    api, spec = lab.ApiClient(), {"nodeName": f"node{node}", "containers": [container], "terminationGracePeriodSeconds": 0}
    api.request("POST", "/api/v1/namespaces/default/pods", {"metadata": {"name": name}, "spec": spec})
    return api.wait_for_ready_pod(name)


def set_encryption(is_enabled: bool) -> None:
    patch = json.dumps({"spec": {"podNetwork": {"encryption": is_enabled}}})
    lab.run_on_node(1, "kubectl", "patch", "clustersettings", "cluster", "--type", "merge", "-p", patch)
    deadline = time.monotonic() + 120
    while any(("bramble.wg" in lab.run_on_node(node, "ip", "route")) != is_enabled for node in (1, 2)):
        if time.monotonic() > deadline:
            sys.exit("the nodes have not switched: this benchmark needs a kernel with WireGuard")
        time.sleep(0.5)


def time_requests(client: str, url: str) -> list[float]:
    """Returns the seconds of each request for a range of URLs."""
    curl = ["curl", "-sS", "--fail", "-o", "/dev/null", "-w", "%{time_total}\n", url]
    return [float(word) for word in lab.run_on_node(1, "kubectl", "exec", client, "--", *curl).split()]


def measure_encryption(args: argparse.Namespace) -> tuple[str, list[str]]:
    """A pod downloads from a pod of another node, with and without WireGuard in turns. Both nodes share the processors of one
    machine, and no cable limits the rate. Each round starts new pods, so that they have the MTU of their mode."""
    comparison = Comparison(UNENCRYPTED)
    with lab.temporary_cluster(args.bin, "--nodes", "2", "--no-workload"):
        for number in range(min(args.rounds, MAX_ROUNDS)):
            for side in (UNENCRYPTED, BRAMBLE):
                set_encryption(side == BRAMBLE)
                client, server = (f"{role}-{side.lower()}-{number}" for role in ("client", "server"))
                start_pod(client, 1)
                address = start_pod(server, 2)
                small_times = sorted(time_requests(client, f"http://{address}/small?[1-{REQUESTS}]"))
                comparison.add("request on a new connection, ms", side, small_times[REQUESTS // 2] * 1000)
                comparison.add("download, MiB/s", side, FILE_MIB / time_requests(client, f"http://{address}/large")[0])
                lab.run_on_node(1, "kubectl", "delete", "pod", client, server)
    return comparison.format_table(), []
