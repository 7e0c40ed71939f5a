"""Measures a cluster with thousands of services: the memory of its agents, and how soon all nodes use a changed endpoint."""

import argparse
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any

from benchmarks.cluster import process_usage
from benchmarks.faults import failover
from benchmarks.harness import lab
from benchmarks.harness.lab import ApiClient, agent_processes
from benchmarks.harness.report import format_limited_table

# The default network has only 253 addresses for services.
SERVICE_CIDR = "10.43.0.0/20"
ENDPOINTS_PER_SERVICE = 5
# The endpoints between which the measured service changes: ports of this address in the network of the nodes.
PROBE_PORTS = (7001, 7002)
PROBE_NAME = "probe"
# How long the cluster has to settle after the services are created, in seconds. Agents return the last unused memory to the
# system after a minute.
PAUSE = 75
MEMORY_LIMIT_MIB = 128
DELAY_LIMIT_MS = 100
REFUSAL_LIMIT_MS = 1000
# A port of the same address on which no program listens.
CLOSED_PORT = 7003


def configure_network() -> None:
    lab.write_node_settings(f'service_cidr = "{SERVICE_CIDR}"')


def lan_address() -> str:
    """The address that hack/lib/lab.sh assigns to the machine in the network of the nodes."""
    return f"{lab.cluster_setting('SUBNET').rsplit('.', 1)[0]}.1"


def service_manifest(name: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}


def endpoints_manifest(name: str, addresses: list[str], port: int) -> dict[str, Any]:
    """Endpoints of a service without a selector. A controller copies them to an EndpointSlice."""
    subset = {"addresses": [{"ip": address} for address in addresses], "ports": [{"port": port}]}
    return {"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": name}, "subsets": [subset]}


def create_service(api: ApiClient, connection: Any, name: str, endpoints: dict[str, Any]) -> str:
    """Creates a service and its endpoints, and returns its cluster IP."""
    path = "/api/v1/namespaces/default"
    service = api.request("POST", f"{path}/services", service_manifest(name), connection)
    api.request("POST", f"{path}/endpoints", endpoints, connection)
    return service["spec"]["clusterIP"]


def create_services(api: ApiClient, count: int) -> None:
    connection = api.new_connection()
    for number in range(count):
        first = number * ENDPOINTS_PER_SERVICE
        addresses = [f"10.1.{index // 250}.{index % 250 + 1}" for index in range(first, first + ENDPOINTS_PER_SERVICE)]
        name = f"service-{number}"
        create_service(api, connection, name, endpoints_manifest(name, addresses, 8080))


def agent_memory() -> list[float]:
    """The resident memory of the agent and its forwarder on each node, in MiB."""
    return [process_usage(pids)["rss"] for pids in agent_processes().values()]


@contextmanager
def running_probe(namespace: str, *arguments: object) -> Generator[subprocess.Popen[str]]:
    """Runs a command of service_probe.py in the network of a node, or in `lan`."""
    command = lab.client_module_command("service_probe", *arguments, network=namespace)
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def wait_for_answer(probe: subprocess.Popen[str], port: int) -> float:
    """The time at which a node first used the endpoint with this port."""
    assert probe.stdout
    for line in probe.stdout:
        answer, moment = line.split()
        if answer == str(port):
            return float(moment)
    sys.exit(f"a node did not use port {port} of the endpoint within a minute")


def measure_changes(api: ApiClient, rounds: int) -> list[float]:
    """Changes the endpoint of a service, and returns the milliseconds until all nodes use the new one."""
    address = lan_address()
    path = f"/api/v1/namespaces/default/endpoints/{PROBE_NAME}"
    connection = api.new_connection()
    endpoints = endpoints_manifest(PROBE_NAME, [address], PROBE_PORTS[0])
    cluster_ip = create_service(api, connection, PROBE_NAME, endpoints)
    delays: list[float] = []
    with ExitStack() as stack:
        server = stack.enter_context(running_probe("lan", "serve", address, *PROBE_PORTS))
        assert server.stdout
        if not server.stdout.readline():
            sys.exit(f"cannot listen on {address}, ports {PROBE_PORTS}")
        probes = [stack.enter_context(running_probe(f"n{number}", "watch", cluster_ip, 80)) for number in (1, 2, 3)]
        for probe in probes:
            wait_for_answer(probe, PROBE_PORTS[0])
        for number in range(1, rounds + 1):
            port = PROBE_PORTS[number % 2]
            time.sleep(0.3)
            start_time = time.monotonic()
            api.request("PUT", path, endpoints_manifest(PROBE_NAME, [address], port), connection)
            delays.append((max(wait_for_answer(probe, port) for probe in probes) - start_time) * 1000)
    return delays


def create_unreachable_services(api: ApiClient) -> list[str]:
    """Returns the cluster IPs of a service without endpoints, and of a service whose endpoint does not listen."""
    empty_service = api.request("POST", "/api/v1/namespaces/default/services", service_manifest("empty"))
    closed_ip = create_service(api, None, "closed", endpoints_manifest("closed", [lan_address()], CLOSED_PORT))
    return [empty_service["spec"]["clusterIP"], closed_ip]


def measure_refusal(cluster_ip: str) -> float:
    """The milliseconds until a request from a node fails."""
    command = ["curl", "--silent", "--max-time", "10", "-w", "%{time_total}", f"http://{cluster_ip}/"]
    return float(lab.run_on_node(1, *command, check=False)) * 1000


def measure_services(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Three nodes with services of five endpoints each, which exist only in the API. The memory figure covers the agent and its
    forwarder on each node. The delay is the time from the request that changes an endpoint until the last node connects to the
    new one. A service without endpoints, or whose endpoint does not listen, has to refuse a client within a second."""
    with lab.temporary_cluster(args.bin, "--no-workload", prepare=configure_network):
        failover.wait_until_ready()
        api, memory_before = ApiClient(), agent_memory()
        start_time = time.monotonic()
        create_services(api, args.services)
        creation_rate = args.services / (time.monotonic() - start_time)
        unreachable_ips = create_unreachable_services(api)
        time.sleep(PAUSE)
        results: list[tuple[str, list[float], float | None]] = [
            ("memory without services, MiB", memory_before, None),
            ("services created per second", [creation_rate], None),
            (f"memory with {args.services} services, MiB", agent_memory(), MEMORY_LIMIT_MIB),
            ("endpoint changed -> used by all nodes, ms", measure_changes(api, args.rounds), DELAY_LIMIT_MS),
            ("no reachable endpoint -> client refused, ms", [measure_refusal(ip) for ip in unreachable_ips], REFUSAL_LIMIT_MS),
        ]
    return format_limited_table(results)
