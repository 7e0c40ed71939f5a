"""Compares ways to reach the endpoint of a service."""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.debian_programs import ProgramDirectory
from benchmarks.harness.lab import ApiClient, first_match, run_command, run_on_node
from benchmarks.harness.rounds import alternate_order
from benchmarks.storage.pull import proportional_memory

MAX_ROUNDS = 11
SECONDS = 2
# Connections of the client that sends requests.
CONNECTIONS = 16
# A single thread of the client would be the limit for new connections, while a quarter of the processor time is unused.
CLIENT_THREADS = 2
IDLE_CONNECTIONS = 1000
IDLE_STEPS = 4

POD_NETWORK, SERVICE_NETWORK = "10.1.0.0/16", "10.0.0.0/24"
# Ports of the endpoint. Each way has its own for HTTP. Otherwise, a connection could have the same addresses and ports as one
# of another way that has just ended (TIME_WAIT), and the endpoint would answer it a second later.
DIRECT_HTTP, NFTABLES_HTTP, HAPROXY_HTTP, CLUSTER_IP_HTTP, NODE_PORT_HTTP, FORWARDED_HTTP = HTTP_PORTS = range(80, 86)
IPERF_PORT = 5201
# Ports for HTTP and for iperf3 to which clients of the cluster IP and of the node connect.
CLUSTER_IP_PORTS, NODE_PORTS = (80, 5201), (30080, 30521)
FORWARDED_PORTS = (31080, 31521)
NFTABLES_PORTS, HAPROXY_PORTS = (20080, 20521), (21080, 21521)

NGINX_CONFIG = """
daemon off;
pid /run/nginx.pid;
error_log /dev/stderr;
worker_rlimit_nofile 20000;
events { worker_connections 10000; }
http {
    access_log off;
    keepalive_requests 1000000000;
    server { %s return 200 "%s"; }
}
"""
HAPROXY_CONFIG = """
global
    nbthread 2
    maxconn 6000
defaults
    mode tcp
    option splice-auto
    timeout connect 5s
    timeout client 10m
    timeout server 10m
"""


class Way(NamedTuple):
    """How the client reaches the endpoint."""

    name: str
    host: str
    ports: tuple[int, int]
    # Whether the client is in the cgroup of the pods.
    is_pod: bool = False
    has_udp: bool = True


class Sample(NamedTuple):
    rate: float
    # Processor time of client, endpoint and everything between them, in seconds for each unit of the rate.
    cpu: float
    p50: float = 0
    p99: float = 0


def cgroup_mount(version: str, controller: str = "") -> Path | None:
    """The mount point of a cgroup hierarchy: `cgroup` or `cgroup2`."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, path, kind, options, *_ = line.split()
        if kind == version and (not controller or controller in options.split(",")):
            return Path(path)
    return None


def used_cpu_seconds() -> float:
    """Processor time of the nodes and the clients."""
    cgroups = f"bramble-lab.{lab.CLUSTER.name}.*"
    if mount := cgroup_mount("cgroup", "cpuacct"):
        return sum(int(file.read_text()) for file in mount.glob(f"{cgroups}/cpuacct.usage")) / 1e9
    mount = cgroup_mount("cgroup2") or sys.exit("cgroups are not mounted")
    files = mount.glob(f"{cgroups}/cpu.stat")
    return sum(int(first_match(r"^usage_usec (\d+)", file.read_text())) for file in files) / 1e6


class ServiceBenchmark:
    """A cluster of one node with an endpoint, and the programs that connect to it."""

    def __init__(self, programs: ProgramDirectory) -> None:
        self.programs, self.api = programs, ApiClient()
        self.pods_cgroup = self.create_pods_cgroup()
        self.start_endpoint()
        self.endpoint = self.api.wait_for_ready_pod("endpoint")
        node = lab.node_address(1)
        lab.reuse_client_ports()
        for network in (POD_NETWORK, SERVICE_NETWORK):
            run_command("ip", "-n", f"{lab.CLUSTER.name}-lan", "route", "replace", network, "via", node)
        cluster_ip = self.api.request("GET", "/api/v1/namespaces/default/services/endpoint")["spec"]["clusterIP"]
        self.add_nftables_rules(node)
        self.start_haproxy(node)
        self.haproxy = Way("HAProxy", node, HAPROXY_PORTS, has_udp=False)
        self.nftables = Way("nftables", node, NFTABLES_PORTS)
        self.from_pod = Way("Bramble, from a pod", cluster_ip, CLUSTER_IP_PORTS, is_pod=True)
        self.from_outside = Way("Bramble, from outside", node, NODE_PORTS)
        self.forwarded = Way("Bramble, forwarded", node, FORWARDED_PORTS, has_udp=False)
        direct = Way("direct", self.endpoint, (DIRECT_HTTP, IPERF_PORT))
        self.ways = [direct, self.nftables, self.haproxy, self.from_pod, self.from_outside, self.forwarded]
        for way in self.ways:
            self.wait_until_reachable(way)

    def create_pods_cgroup(self) -> Path:
        """A cgroup for clients, to which the same programs apply as to the node's pods."""
        mount = cgroup_mount("cgroup2") or sys.exit("the machine has only cgroups of version 1")
        cgroup = mount / f"bramble-lab.{lab.CLUSTER.name}.n1/kubepods/client"
        cgroup.mkdir(parents=True, exist_ok=True)
        return cgroup

    def start_endpoint(self) -> None:
        programs = Path("/programs")
        config = {"name": "config", "mountPath": "/etc/nginx/nginx.conf", "subPath": "nginx.conf"}
        nginx = {"name": "nginx", "image": "luxas/nginx-test", "volumeMounts": [config]}
        iperf = {
            "name": "iperf",
            "image": "busybox",
            "command": [*self.programs.command("usr/bin/iperf3", programs), "--server"],
            "volumeMounts": [{"name": "programs", "mountPath": str(programs)}],
        }
        volumes = [
            {"name": "config", "configMap": {"name": "endpoint"}},
            {"name": "programs", "hostPath": {"path": str(self.programs.path)}},
        ]
        ports: list[dict[str, Any]] = [
            {"name": "http", "port": CLUSTER_IP_PORTS[0], "targetPort": CLUSTER_IP_HTTP},
            {"name": "node-http", "port": NODE_PORT_HTTP, "nodePort": NODE_PORTS[0]},
            {"name": "tcp", "port": CLUSTER_IP_PORTS[1], "targetPort": IPERF_PORT, "nodePort": NODE_PORTS[1]},
        ]
        ports.append(ports[-1] | {"name": "udp", "protocol": "UDP"})
        listeners = " ".join(f"listen {port} backlog=4096;" for port in HTTP_PORTS)
        objects: dict[str, dict[str, Any]] = {
            "configmaps": {"data": {"nginx.conf": NGINX_CONFIG % (listeners, "x" * 100)}},
            "pods": {"spec": {"containers": [nginx, iperf], "volumes": volumes}},
            "services": {"spec": {"type": "NodePort", "selector": {"app": "endpoint"}, "ports": ports}},
        }
        for plural, fields in objects.items():
            metadata = {"name": "endpoint", "labels": {"app": "endpoint"}}
            self.api.request("POST", f"/api/v1/namespaces/default/{plural}", {"metadata": metadata, **fields})
        forwarded_ports = [
            {"name": f"port-{port}", "port": port, "nodePort": node_port}
            for port, node_port in zip((FORWARDED_HTTP, IPERF_PORT), FORWARDED_PORTS, strict=True)
        ]
        # With session affinity, the forwarder also serves a single endpoint on its own node.
        spec = {"type": "NodePort", "selector": {"app": "endpoint"}, "sessionAffinity": "ClientIP", "ports": forwarded_ports}
        self.api.request("POST", "/api/v1/namespaces/default/services", {"metadata": {"name": "forwarded"}, "spec": spec})

    def add_nftables_rules(self, node: str) -> None:
        """Rules such as those of kube-proxy: the first packet of a connection selects the endpoint."""
        rules = "".join(
            f"ip daddr {node} {protocol} dport {port} dnat to {self.endpoint}:{endpoint_port}\n"
            for port, endpoint_port in zip(NFTABLES_PORTS, (NFTABLES_HTTP, IPERF_PORT), strict=True)
            for protocol in ("tcp", "udp")
        )
        chain = f"chain prerouting {{\ntype nat hook prerouting priority dstnat;\n{rules}}}"
        run_on_node(1, "nft", f"add table ip bench {{\n{chain}\n}}")

    def start_haproxy(self, node: str) -> None:
        """Runs on the node until the end of the cluster."""
        config = HAPROXY_CONFIG + "".join(
            f"listen port{port}\n    bind {node}:{port}\n    server endpoint {self.endpoint}:{endpoint_port}\n"
            for port, endpoint_port in zip(HAPROXY_PORTS, (HAPROXY_HTTP, IPERF_PORT), strict=True)
        )
        (lab.CLUSTER.directory / "n1/disk/root/haproxy.cfg").write_text(config)
        lab.start_on_node(1, *self.programs.command("usr/sbin/haproxy"), "-db", "-f", "/root/haproxy.cfg")

    def client_command(self, way: Way, *command: object) -> list[str]:
        """Runs a command in the network of the nodes. The client of a pod differs only in its cgroup."""
        prefix = ["hack/node", "--name", lab.CLUSTER.name, "lan"]
        if way.is_pod:
            prefix += ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self.pods_cgroup)]
        return prefix + [str(part) for part in command]

    def wait_until_reachable(self, way: Way) -> None:
        """Also checks that the client of a pod connects directly."""
        script = "import socket, sys; print(socket.create_connection((sys.argv[1], int(sys.argv[2])), 5).getpeername()[0])"
        expected = self.endpoint if way.is_pod else way.host
        output, deadline = "", time.monotonic() + 30
        while time.monotonic() < deadline:
            output = run_command(*self.client_command(way, sys.executable, "-c", script, way.host, way.ports[0]), check=False)
            if output.strip() == expected:
                return
            time.sleep(0.5)
        info = run_on_node(1, "kube-config", "info")
        sys.exit(f"{way.name}: connected to {output.strip() or 'nothing'} instead of {expected}\n{info}")

    def measure_cpu(self, way: Way, *command: object) -> tuple[str, float]:
        """The output of a client, and the processor time until it ends."""
        start = used_cpu_seconds()
        output = run_command(*self.client_command(way, *command))
        return output, used_cpu_seconds() - start

    def run_wrk(self, way: Way, *options: str) -> Sample:
        load = [f"-t{CLIENT_THREADS}", f"-c{CONNECTIONS}", f"-d{SECONDS}s"]
        command = [*self.programs.command("usr/bin/wrk"), *load, "--latency", *options]
        output, cpu = self.measure_cpu(way, *command, f"http://{way.host}:{way.ports[0]}/")
        if errors := re.search(r"Socket errors: connect [1-9].*|Non-2xx.*", output):
            sys.exit(f"{way.name}: {errors[0]}")
        requests = int(first_match(r"(\d+) requests in", output))

        def latency(percentile: int) -> float:
            match = re.search(rf"^ +{percentile}% +([\d.]+)(us|ms|s)$", output, re.M) or sys.exit(f"no latency in {output}")
            return float(match[1]) * {"us": 0.001, "ms": 1, "s": 1000}[match[2]]

        return Sample(float(first_match(r"Requests/sec: +([\d.]+)", output)), cpu / requests, latency(50), latency(99))

    def measure_requests(self, way: Way) -> Sample:
        return self.run_wrk(way)

    def measure_new_connections(self, way: Way) -> Sample:
        return self.run_wrk(way, "-H", "Connection: close")

    def run_iperf(self, way: Way, *options: str) -> tuple[dict[str, Any], float]:
        command = [*self.programs.command("usr/bin/iperf3"), "--json", "--time", SECONDS, *options]
        output, cpu = self.measure_cpu(way, *command, "--client", way.host, "--port", way.ports[1])
        return json.loads(output)["end"], cpu

    def measure_throughput(self, way: Way) -> Sample:
        """Two connections that receive data. The rate is in Gbit/s, the processor time per GB."""
        result, cpu = self.run_iperf(way, "--reverse", "--parallel", "2")
        received = result["sum_received"]
        return Sample(received["bits_per_second"] / 1e9, cpu / (received["bytes"] / 1e9))

    def measure_datagrams(self, way: Way) -> Sample:
        """Datagrams of 64 bytes that arrive at the endpoint."""
        total = self.run_iperf(way, "--udp", "--bitrate", "0", "--length", "64")[0]["sum"]
        return Sample((total["packets"] - total["lost_packets"]) / total["seconds"], 0)

    def process_memory(self, program: str) -> float:
        """Memory in MB of the processes on the node that run this program."""
        mount = cgroup_mount("cgroup", "pids") or cgroup_mount("cgroup2") or sys.exit("cgroups are not mounted")
        files = (mount / f"bramble-lab.{lab.CLUSTER.name}.n1").rglob("cgroup.procs")
        pids = [int(pid) for file in files for pid in file.read_text().split()]
        return sum(proportional_memory(pid) for pid in pids if runs_program(pid, program)) * 1024 / 1e6

    @contextmanager
    def idle_connections(self, way: Way) -> Generator[None]:
        module_command = lab.client_module_command("idle_connections", way.host, way.ports[0], IDLE_CONNECTIONS)
        command = self.client_command(way, *module_command)
        process = subprocess.Popen(command, cwd=lab.REPO, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert process.stdin and process.stdout
        try:
            if process.stdout.readline().strip() != str(IDLE_CONNECTIONS):
                sys.exit(f"{way.name}: cannot open {IDLE_CONNECTIONS} connections")
            yield
        finally:
            process.stdin.close()
            process.wait()

    def measure_idle_memory(self, way: Way, program: str) -> float:
        """Memory in MB that another 1,000 idle connections need."""
        levels = [self.process_memory(program)]
        with ExitStack() as connections:
            for _ in range(IDLE_STEPS):
                connections.enter_context(self.idle_connections(way))
                time.sleep(1)
                levels.append(self.process_memory(program))
        return statistics.median(after - before for before, after in pairwise(levels))


def runs_program(pid: int, program: str) -> bool:
    with suppress(OSError):
        process = Path(f"/proc/{pid}")
        paths = [os.fsencode(os.readlink(process / "exe")), *(process / "cmdline").read_bytes().split(b"\0")]
        return any(path.endswith(f"/{program}".encode()) for path in paths)
    return False


class Kind(NamedTuple):
    """What is measured."""

    name: str
    measure: Callable[[ServiceBenchmark, Way], Sample]
    # The amount that the processor time refers to, and its unit.
    cpu_unit: str
    cpu_factor: float
    has_ratios: bool = True


KINDS = [
    Kind("requests/s", ServiceBenchmark.measure_requests, "request, µs", 1e6),
    Kind("new connections/s", ServiceBenchmark.measure_new_connections, "connection, µs", 1e6),
    Kind("throughput, Gbit/s", ServiceBenchmark.measure_throughput, "GB, s", 1),
    Kind("datagrams/s", ServiceBenchmark.measure_datagrams, "", 0, has_ratios=False),
]
# A connection from a pod takes the same path as with nftables, so a smaller difference is noise.
MIN_RATIO_TO_NFTABLES = 0.95
MAX_IDLE_MEMORY = 0.5

# The samples of each kind and way, in the order of the rounds.
Samples = dict[tuple[str, str], list[Sample]]


def format_row(name: str, cells: list[str]) -> str:
    return f"| {' | '.join([name, *cells])} |"


def format_medians(benchmark: ServiceBenchmark, samples: Samples, idle_memory: dict[str, float]) -> list[str]:
    names = [way.name for way in benchmark.ways]
    lines = [format_row("median", names), "|---" * (len(names) + 1) + "|"]

    def add_row(title: str, kind: Kind, value: Callable[[Sample], float]) -> None:
        medians = [[value(sample) for sample in samples.get((kind.name, name), [])] for name in names]
        cells = [f"{statistics.median(values):.{0 if values[0] > 100 else 2}f}" if values else "" for values in medians]
        lines.append(format_row(title, cells))

    for kind in KINDS:
        add_row(kind.name, kind, lambda sample: sample.rate)
        if kind.cpu_unit:
            add_row(f"processor time per {kind.cpu_unit}", kind, lambda sample, factor=kind.cpu_factor: sample.cpu * factor)
        if kind.measure == ServiceBenchmark.measure_requests:
            add_row("p50, ms", kind, lambda sample: sample.p50)
            add_row("p99, ms", kind, lambda sample: sample.p99)
    memory = [f"{idle_memory[name]:.2f}" if name in idle_memory else "" for name in names]
    return [*lines, format_row("memory of 1,000 idle connections, MB", memory)]


def compare(samples: Samples, kind: Kind, way: Way, other: Way) -> tuple[str, float]:
    """The minimum, median and maximum of the ratios in each round, and the median."""
    pairs = zip(samples[kind.name, way.name], samples[kind.name, other.name], strict=True)
    ratios = [ours.rate / theirs.rate for ours, theirs in pairs]
    median = statistics.median(ratios)
    return f"{min(ratios):.2f}, {median:.2f}, {max(ratios):.2f}", median


def format_ratios(benchmark: ServiceBenchmark, samples: Samples) -> tuple[list[str], list[str]]:
    """Rows with ratios, and the names of those that miss their target."""
    lines = [format_row("ratio: min, median, max", ["result"]), "|---|---|"]
    missed: list[str] = []

    def add_row(kind: Kind, way: Way, other: Way, target: float | None) -> None:
        name = f"{way.name}, to {other.name}: {kind.name}"
        spread, median = compare(samples, kind, way, other)
        lines.append(format_row(name, [spread]))
        if target and median < target:
            missed.append(name)

    for kind in KINDS:
        if kind.has_ratios:
            # Paths through the kernel are compared with nftables, and only the path through a proxy with HAProxy.
            add_row(kind, benchmark.from_pod, benchmark.nftables, MIN_RATIO_TO_NFTABLES)
            add_row(kind, benchmark.from_outside, benchmark.nftables, None)
            add_row(kind, benchmark.forwarded, benchmark.haproxy, None)
    return lines, missed


def measure_proxy(args: argparse.Namespace) -> tuple[str, list[str]]:
    """Connections from a client through a node to an endpoint, each in a network namespace of its own. The same client
    connects directly, through nftables as with kube-proxy, through HAProxy 2.6 (TCP mode, splice, two threads), as a pod to
    the cluster IP, and from outside to the node port. There, the kernel passes TCP connections on, because the only endpoint is
    on the node. "Forwarded" is a node port that the forwarder serves, as with several endpoints or one on another node. All
    take turns in each round. The client has two threads and 16 connections for requests with answers of 100 bytes, and two
    connections for the throughput. The processor time covers client, node and endpoint together."""
    programs = ProgramDirectory("service-bench", ["haproxy", "iperf3", "wrk"])
    samples: Samples = {}
    with lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"):
        benchmark = ServiceBenchmark(programs)
        idle_memory = {
            way.name: benchmark.measure_idle_memory(way, program)
            for way, program in ((benchmark.haproxy, "haproxy"), (benchmark.forwarded, "bramble"))
        }
        for number in range(min(args.rounds, MAX_ROUNDS)):
            print(f"round {number + 1}", file=sys.stderr, flush=True)
            for kind in KINDS:
                for way in alternate_order(benchmark.ways, number):
                    if way.has_udp or kind.measure != ServiceBenchmark.measure_datagrams:
                        samples.setdefault((kind.name, way.name), []).append(kind.measure(benchmark, way))
    ratios, missed = format_ratios(benchmark, samples)
    if idle_memory[benchmark.forwarded.name] > MAX_IDLE_MEMORY:
        missed.append("memory of idle connections")
    return "\n".join([*format_medians(benchmark, samples, idle_memory), "", *ratios]), missed
