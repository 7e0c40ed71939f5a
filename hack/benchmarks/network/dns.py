"""Compares cluster DNS with dnsmasq."""

import argparse
import contextlib
import json
import statistics
import subprocess
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.board.connection import retry_until_true
from benchmarks.harness import lab
from benchmarks.harness.debian_programs import unpack_program
from benchmarks.harness.lab import REPO, run_command
from benchmarks.harness.programs import load_generator
from benchmarks.harness.rounds import alternate_order
from benchmarks.storage.store import stop_at_end

# The names that dns-bench resolves.
NAME_COUNT = 100
QUERIES_PER_SECOND = 5000
SECONDS = 5
ROUNDS = 7
MAX_P99_MS = 1
MAX_FALLBACK_MS = 1000
# Only dnsmasq knows this name.
EXTERNAL_NAME = "external.example"
# Both servers answer on the loopback interface of the node.
AGENT_ADDRESS = "127.0.0.98:53"
DNSMASQ_ADDRESS = "127.0.0.99"


class Server(NamedTuple):
    address: str
    # The threads that answer queries, as directories in /proc.
    threads: list[Path]


def on_node(*command: object) -> list[str]:
    """A command that runs with the files of this machine, but in the network and the cgroup of the node, as its agent does."""
    script = 'source hack/lib/common.sh; source hack/lib/lab.sh; use_cluster "$0"; enter_cgroup "$(node_cgroup 1)/system"; '
    script += 'exec nsenter --net="/run/netns/$(node_ns 1)" -- "$@"'
    return ["bash", "-c", script, lab.CLUSTER.name, *map(str, command)]


def create_services() -> dict[str, str]:
    """Creates the services on a node and returns their cluster IPs by name."""
    addresses: dict[str, str] = {}
    client = lab.ApiClient()
    for number in range(NAME_COUNT):
        service = {"metadata": {"name": f"web{number}"}, "spec": {"ports": [{"port": 80}]}}
        result: Any = client.request("POST", "/api/v1/namespaces/default/services", service)
        addresses[f"web{number}"] = result["spec"]["clusterIP"]
    return addresses


@contextlib.contextmanager
def run_dnsmasq(program: Path, addresses: dict[str, str]) -> Generator[Server]:
    """Serves the same names with dnsmasq in the network of the node."""
    with tempfile.NamedTemporaryFile("w", suffix=".hosts") as hosts:
        hosts.write("".join(f"{ip} {name}.default.svc.cluster.local\n" for name, ip in addresses.items()))
        hosts.flush()
        command = [program, "--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--user=root"]
        command += ["--pid-file", f"--addn-hosts={hosts.name}", "--local=/cluster.local/", "--bind-interfaces"]
        command += [f"--listen-address={DNSMASQ_ADDRESS}", "--log-facility=-"]
        # The agent does not change a resolv.conf whose name server has a loopback address.
        command += [f"--listen-address={lab.node_address(1)}", f"--host-record={EXTERNAL_NAME},192.0.2.1,2001:db8::1"]
        with stop_at_end(subprocess.Popen(on_node(*command), cwd=REPO, stderr=subprocess.PIPE, text=True)) as process:
            # It writes the first line when its sockets are bound.
            assert process.stderr
            process.stderr.readline()
            yield Server(f"{DNSMASQ_ADDRESS}:53", [Path(f"/proc/{process.pid}")])


def agent_server() -> Server:
    threads = Path(f"/proc/{lab.agent_pids()[1]}/task").iterdir()
    return Server(AGENT_ADDRESS, [thread for thread in threads if (thread / "comm").read_text().strip() == "dns"])


def cpu_seconds(server: Server) -> float:
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in server.threads) / 1e9


def measure_server(program: Path, server: Server, rate: int) -> dict[str, float]:
    """The results of dns-bench, and the CPU time for each response in microseconds."""
    cpu_before = cpu_seconds(server)
    result = json.loads(run_command(*on_node(program, server.address, rate, SECONDS)))
    return result | {"cpu": (cpu_seconds(server) - cpu_before) * 1e6 / max(1, result["responses"])}


def measure_fallback() -> float:
    """Kills the agent, and returns the milliseconds in which the node's resolver gets an answer from its next name server."""
    replace_file = f"echo nameserver {lab.node_address(1)} >/etc/resolv.conf.new && mv /etc/resolv.conf.new /etc/resolv.conf"
    lab.run_on_node(1, "sh", "-c", replace_file)
    retry_until_true(
        "the agent in resolv.conf", lambda: AGENT_ADDRESS.split(":")[0] in lab.run_on_node(1, "cat", "/etc/resolv.conf")
    )
    # One script does both, because the node starts the agent again after a second.
    script = "pid=$(cat /run/agent.pid); kill -KILL $pid; while kill -0 $pid 2>/dev/null; do sleep 0.01; done; "
    script += f"TIMEFORMAT=%R; {{ time getent ahostsv4 {EXTERNAL_NAME} >/dev/null; }} 2>&1"
    return float(lab.run_on_node(1, "bash", "-c", script)) * 1000


def measure_dns(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Queries of pods for 100 services: addresses of both families, and names outside the cluster with a search domain. The
    agent of a node and `dnsmasq` of Debian answer them in turn, on the loopback interface of the node. The rate is
    5,000 queries per second, except in the last column. Lost queries are the total of all rounds; the other values are
    medians. Then the agent is killed, and a program on the node has to resolve a name outside the cluster within a second."""
    dnsmasq_program = unpack_program("dnsmasq-base", "dnsmasq")
    program = load_generator("dns-bench", args.client)
    results: dict[str, dict[int, list[dict[str, float]]]] = {}
    with (
        lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"),
        run_dnsmasq(dnsmasq_program, create_services()) as dnsmasq,
    ):
        servers = {"Bramble": agent_server(), "dnsmasq": dnsmasq}
        for number in range(ROUNDS):
            for name in alternate_order(servers, number):
                for rate in (QUERIES_PER_SECOND, 0):
                    result = measure_server(program, servers[name], rate)
                    results.setdefault(name, {}).setdefault(rate, []).append(result)
        fallback_ms = measure_fallback()
    columns = ["", "p50", "p99", "lost", "CPU per query", "most queries per second"]
    lines = [f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]
    medians: dict[str, float] = {}
    for name, by_rate in results.items():
        at_rate = {key: statistics.median(result[key] for result in by_rate[QUERIES_PER_SECOND]) for key in ("p50", "p99", "cpu")}
        lost = sum(result["lost"] for result in by_rate[QUERIES_PER_SECOND])
        most = statistics.median(result["rate"] for result in by_rate[0])
        latencies = f"{at_rate['p50']:.2f} ms | {at_rate['p99']:.2f} ms"
        lines.append(f"| {name} | {latencies} | {lost:.0f} | {at_rate['cpu']:.0f} µs | {most:.0f} |")
        medians[name] = at_rate["p99"]
    missed = ["p99 of DNS queries"] if medians["Bramble"] > MAX_P99_MS else []
    if fallback_ms >= MAX_FALLBACK_MS:
        missed.append("lookup without the agent")
    return "\n".join([*lines, "", f"The lookup without the agent took {fallback_ms:.0f} ms."]), missed
