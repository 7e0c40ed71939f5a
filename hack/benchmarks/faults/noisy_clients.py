"""Checks that one client or one object can neither exhaust the memory of a board nor delay an administrator."""

import argparse
import base64
import json
import os
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.board.connection import API_PORT, STEP_ERRORS, NodeApi, retry_until_true
from benchmarks.faults.pressure import PODS, PressureReport, pod_manifest, wait_for_pods
from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient, first_match, run_command
from benchmarks.harness.sampler import Sampler

MAX_AGENT_MIB = 200
MAX_REQUEST_MS = 1000
CLIENT_SECONDS = 60
REPLICAS_SECONDS = 240
# 50 Secrets with this many bytes are 5 MB of JSON.
SECRET_BYTES = 75_000
NAMESPACE = "/api/v1/namespaces/noisy"
KEPT_PODS = ["keep-1", "keep-2"]


def memory_mib(pid: int, field: str) -> float:
    return int(first_match(rf"^{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())) / 1024


class Observer(Sampler):
    """Reads a pod as administrator, each time on a new connection through node 2. Also records the memory of the agents."""

    def __init__(self, api: ApiClient, agents: dict[int, int]) -> None:
        super().__init__(pause_seconds=0.5)
        self.node_api, self.agents = NodeApi(2, list(api.files.values())), agents
        self.times_ms: list[float] = []
        self.errors: list[str] = []
        self.peak_mib = self.heap_mib = 0.0

    def sample(self) -> None:
        start_time = time.monotonic()
        try:
            self.node_api.request("GET", f"{PODS}/{KEPT_PODS[0]}")
        except STEP_ERRORS as error:
            self.errors.append(repr(error))
        self.times_ms.append((time.monotonic() - start_time) * 1000)
        for pid in self.agents.values():
            # `observed_case` reports an agent that was killed.
            with suppress(OSError):
                self.peak_mib = max(self.peak_mib, memory_mib(pid, "VmHWM"))
                self.heap_mib = max(self.heap_mib, memory_mib(pid, "RssAnon"))


@contextmanager
def observed_case(api: ApiClient, report: PressureReport, case: str) -> Generator[None]:
    agents = lab.agent_pids()
    for pid in agents.values():
        # Resets the peak of the resident memory (proc_pid_clear_refs(5)).
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    with Observer(api, agents) as observer:
        yield
    report.add(f"{case}: peak memory of the larger agent", observer.peak_mib, "MiB", MAX_AGENT_MIB)
    report.add(f"{case}: the same without the pages of the program", observer.heap_mib, "MiB")
    times_ms = sorted(observer.times_ms)
    report.add(f"{case}: administrator's request, median of {len(times_ms)}", times_ms[len(times_ms) // 2], "ms")
    report.add(f"{case}: administrator's request, slowest", times_ms[-1], "ms", MAX_REQUEST_MS)
    report.check(f"{case}: the administrator's requests succeed", not observer.errors, observer.errors[:3])
    report.check(f"{case}: no agent was restarted", lab.agent_pids() == agents)
    statuses = [api.request("GET", f"{PODS}/{name}")["status"] for name in KEPT_PODS]
    killed = [status for status in statuses if status["phase"] != "Running" or status["containerStatuses"][0]["restartCount"]]
    report.add(f"{case}: killed pods", len(killed), f"of {len(KEPT_PODS)}")
    report.check(f"{case}: no pod was killed", not killed)


def create_noisy_namespace(api: ApiClient) -> str:
    """Returns the token of a service account that may read the Secrets in the namespace."""
    api.request("POST", "/api/v1/namespaces", {"metadata": {"name": "noisy"}})
    api.request("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "client"}})
    binding = {
        "metadata": {"name": "client"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "ServiceAccount", "name": "client", "namespace": "noisy"}],
    }
    api.request("POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/noisy/rolebindings", binding)
    for number in range(50):
        data = {"release": base64.b64encode(os.urandom(SECRET_BYTES)).decode()}
        api.request("POST", f"{NAMESPACE}/secrets", {"metadata": {"name": f"release-{number}"}, "data": data})
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": 3600}}
    return api.request("POST", f"{NAMESPACE}/serviceaccounts/client/token", request)["status"]["token"]


def run_client(report: PressureReport, case: str, network: str, *arguments: object) -> None:
    results = json.loads(run_command(*lab.client_module_command("noisy_client", *arguments, CLIENT_SECONDS, network=network)))
    report.check(f"{case}: the client is served", "200" in results, results)
    for result, count in sorted(results.items()):
        report.add(f"{case}: the client's results, {result}", count, "")


def create_huge_deployment(api: ApiClient, report: PressureReport) -> None:
    pod = pod_manifest("typo", "true")["spec"] | {"nodeSelector": {"disk": "none"}}
    labels = {"app": "typo"}
    spec = {"replicas": 100_000, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    api.request("POST", "/apis/apps/v1/namespaces/noisy/deployments", {"metadata": {"name": "typo"}, "spec": spec})
    time.sleep(REPLICAS_SECONDS)
    pods = api.request("GET", f"{NAMESPACE}/pods?limit=1")
    other_labels = {"app": "other"}
    template = {"metadata": {"labels": other_labels}, "spec": pod}
    other = {"metadata": {"name": "other"}, "spec": {"selector": {"matchLabels": other_labels}, "template": template}}
    start_time = time.monotonic()
    api.request("POST", "/apis/apps/v1/namespaces/noisy/deployments", other)
    other_pods = f"{NAMESPACE}/pods?labelSelector=app%3Dother"
    retry_until_true("the pod of another Deployment", lambda: api.request("GET", other_pods)["items"])
    report.add("replicas: until another Deployment has its pod", (time.monotonic() - start_time) * 1000, "ms")
    report.add("replicas: created pods", len(pods["items"]) + pods["metadata"].get("remainingItemCount", 0), "")


def measure_noisy_clients(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Two nodes of the model of a Pi 3, each with a pod. For a minute, one service account lists 5 MB of Secrets on 250
    connections. For another minute, it leaks 700 watches through the cluster IP of the node that does not lead. Then a Deployment
    with `replicas: 100000` exists for four minutes. Meanwhile, an administrator reads a pod twice a second on a new connection.
    The agents have to stay below 200 MiB, no pod may be killed, and each of these requests has to take less than a second."""
    report = PressureReport()
    with lab.temporary_cluster(args.bin, "--nodes", "2", "--board", args.board, "--no-workload"):
        api = ApiClient()
        for number, name in enumerate(KEPT_PODS, start=1):
            manifest = pod_manifest(name, "sleep 100000")
            manifest["spec"]["nodeName"] = f"node{number}"
            api.request("POST", PODS, manifest)
        report.check("the pods start", wait_for_pods(api, KEPT_PODS))
        token = create_noisy_namespace(api)
        cluster_ip = api.request("GET", "/api/v1/namespaces/default/services/kubernetes")["spec"]["clusterIP"]
        with observed_case(api, report, "lists"):
            run_client(report, "lists", "lan", lab.node_address(1), API_PORT, token, f"{NAMESPACE}/secrets", 250)
        with observed_case(api, report, "watches"):
            run_client(report, "watches", "n2", cluster_ip, 443, token, f"{NAMESPACE}/serviceaccounts?watch=1", 700)
        with observed_case(api, report, "replicas"):
            create_huge_deployment(api, report)
    return "\n".join(report.rows), report.missed
