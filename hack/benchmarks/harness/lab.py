"""Starts a cluster with hack/up, and connects to its nodes and its API."""

import argparse
import base64
import fcntl
import http.client
import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

REPO = Path(__file__).resolve().parents[3]
LAB_DIRECTORY = Path(os.environ.get("BRAMBLE_LAB", "/var/lib/bramble-lab"))


class BenchmarkCluster:
    """The cluster on which benchmarks run, one after the other."""

    # `hack/bench --name` replaces it.
    name = "bench"

    @property
    def directory(self) -> Path:
        return LAB_DIRECTORY / self.name


CLUSTER = BenchmarkCluster()


@contextmanager
def selected_cluster(suffix: str) -> Generator[None]:
    """Within the block, the functions of this module use the cluster whose name has this suffix."""
    name = CLUSTER.name
    CLUSTER.name = name + suffix
    try:
        yield
    finally:
        CLUSTER.name = name


def validate_cluster_name(text: str) -> str:
    """Accepts the same names as hack/up."""
    if not re.fullmatch("[a-z][a-z0-9-]{0,30}", text):
        raise argparse.ArgumentTypeError("use at most 31 characters: a-z, 0-9 and -, with a letter first")
    return text


def run_command(*command: object, check: bool = True) -> str:
    """Runs a command in the repository and returns its output. Exits if the command fails, unless `check` is False."""
    result = subprocess.run([str(c) for c in command], cwd=REPO, capture_output=True, text=True)
    if check and result.returncode:
        sys.exit(f"{' '.join(map(str, command))}: {result.stderr or result.stdout}")
    return result.stdout


def first_match(pattern: str, text: str) -> str:
    """The first group of the first match. Exits if there is none."""
    match = re.search(pattern, text, re.M)
    if not match:
        sys.exit(f"found no match for {pattern} in: {text[:300]}")
    return match[1]


@contextmanager
def reserved_cluster() -> Generator[None]:
    """Removes the cluster before and after the `with` block. Exits if another benchmark uses a cluster of this name."""
    if os.geteuid() != 0:
        sys.exit("this benchmark needs root (network namespaces, mounts, cgroups): run it with sudo")
    LAB_DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (LAB_DIRECTORY / f".{CLUSTER.name}.bench.lock").open("w") as lock:
        try:
            # The kernel releases the lock when this process ends.
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another benchmark uses the cluster {CLUSTER.name}: wait for it, or select another name with --name")
        removal = ("hack/down", "--name", CLUSTER.name)
        run_command(*removal)
        try:
            yield
        finally:
            if "BRAMBLE_KEEP_LAB" not in os.environ:
                run_command(*removal)


@contextmanager
def temporary_cluster(program: str | None, *options: str, prepare: Callable[[], None] = lambda: None) -> Generator[None]:
    """Creates a cluster, and removes it at the end. Its agent is `program`, or else a release build. `prepare` can create the
    directories of its nodes."""
    with reserved_cluster():
        prepare()
        agent = ["--bin", program] if program else ["--profile", "release"]
        run_command("hack/up", "--name", CLUSTER.name, "--cold-cache", *options, *agent)
        yield


def write_node_settings(settings: str) -> None:
    """Sets the additional lines in the config.toml of all nodes of a cluster that has not started yet."""
    CLUSTER.directory.mkdir(parents=True, exist_ok=True)
    (CLUSTER.directory / "config.extra.toml").write_text(settings)


def run_on_node(number: int, *command: str, check: bool = True) -> str:
    return run_command("hack/node", "--name", CLUSTER.name, number, *command, check=check)


def find_raft_nodes(number: int, role: str) -> list[int]:
    """The numbers of the `leader` or the `voters` that a node knows. `kube-config info` would also list the cluster's problems,
    which changes the memory and the CPU time that benchmarks measure."""
    output = run_on_node(number, "curl", "-s", "--unix-socket", "/run/bramble/agent.sock", "http://agent/info", check=False)
    names = json.loads(output or "{}").get("done", {}).get(role)
    return [int(digits) for digits in re.findall(r"node(\d+)", str(names))]


def start_on_node(number: int, *command: object) -> subprocess.Popen[bytes]:
    """Starts a program that runs until its node stops. It writes to the log of the node, which BRAMBLE_KEEP_LAB=1 keeps."""
    arguments = [str(part) for part in ("hack/node", "--name", CLUSTER.name, number, *command)]
    with (CLUSTER.directory / f"n{number}.log").open("a") as log:
        return subprocess.Popen(arguments, cwd=REPO, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def node_file(number: int, path: str) -> Path:
    """The path on this machine of a file on a node's disk."""
    return CLUSTER.directory / f"n{number}/disk" / path.lstrip("/")


def in_lan(*command: object) -> list[str]:
    """A command in the cluster's cgroup, so that hack/down ends it if the benchmark is killed."""
    return [str(part) for part in (REPO / "hack/node", "--name", CLUSTER.name, "lan", *command)]


def reuse_client_ports() -> None:
    """Lets clients in `lan` use the port of a closed connection again after a second instead of a minute, as nodes do."""
    run_command(*in_lan("sh", "-c", "echo 1 >/proc/sys/net/ipv4/tcp_tw_reuse"))


def client_module_command(module: str, *arguments: object, network: str | None = None) -> list[str]:
    """The command that runs a module of benchmarks/clients. `network` is that of a node, such as `n1`, or `lan`."""
    nsenter = ["nsenter", f"--net=/run/netns/{CLUSTER.name}-{network}"] if network else []
    python = ["env", f"PYTHONPATH={REPO / 'hack'}", sys.executable, "-B"]
    return [*nsenter, *python, "-m", f"benchmarks.clients.{module}", *map(str, arguments)]


def cluster_setting(name: str) -> str:
    """A setting that hack/up saved: `NODES`, `SUBNET` or `API_PORT`."""
    return first_match(rf"\b{name}=(\S+)", (CLUSTER.directory / "cluster.env").read_text())


def lan_address(host: int) -> str:
    """The address with this last octet in the network of the nodes."""
    return f"{cluster_setting('SUBNET').rsplit('.', 1)[0]}.{host}"


def registry_address() -> str:
    """The address and port of the cluster's registry, as in hack/lib/lab.sh."""
    return f"{lan_address(1)}:5000"


def node_address(number: int) -> str:
    """The address that `node_ip` in hack/lib/lab.sh assigns to one of the first three nodes."""
    return lan_address(103 - number)


def agent_pids() -> dict[int, int]:
    """The process IDs on this machine of the agents, by the number of their node."""
    pids: dict[int, int] = {}
    for number in range(1, int(cluster_setting("NODES")) + 1):
        init = int(run_command("hack/node", "--name", CLUSTER.name, number, "--pid"))
        children = Path(f"/proc/{init}/task/{init}/children").read_text().split()
        for child in children:
            if Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")[1:2] == [b"agent"]:
                pids[number] = int(child)
    return pids


def agent_processes() -> dict[int, list[int]]:
    """The process IDs on this machine of each node's agent and of its forwarder, by the number of the node."""
    processes = {number: [pid] for number, pid in agent_pids().items()}
    nodes = {os.readlink(f"/proc/{pids[0]}/ns/pid"): number for number, pids in processes.items()}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            number = nodes.get(os.readlink(process / "ns/pid"))
            if number and (process / "cmdline").read_bytes().split(b"\0")[1:2] == [b"forwarder"]:
                processes[number].append(int(process.name))
    return processes


class ApiClient:
    """Connects to the API as administrator, through the forwarder on the machine's loopback address."""

    def __init__(self, directory: Path | None = None) -> None:
        """`directory` has the kubeconfig of a cluster that hack/up did not start."""
        directory = directory or CLUSTER.directory
        text = (directory / "kubeconfig").read_text()
        self.port = int(first_match(r"server: \"?https://127.0.0.1:(\d+)", text))

        def decode_field(name: str) -> str:
            return base64.b64decode(first_match(rf"{name}: (\S+)", text)).decode()

        self.context = ssl.create_default_context(cadata=decode_field("certificate-authority-data"))
        with tempfile.NamedTemporaryFile("w", suffix=".pem") as pem:
            pem.write(decode_field("client-certificate-data") + decode_field("client-key-data"))
            pem.flush()
            self.context.load_cert_chain(pem.name)
        self.files = {name: directory / f"bench-{name}.pem" for name in ("ca", "cert", "key")}
        for name, path in (("ca", "certificate-authority"), ("cert", "client-certificate"), ("key", "client-key")):
            self.files[name].write_text(decode_field(f"{path}-data"))

    def new_connection(self, timeout: float = 30) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=timeout)

    def request(self, method: str, path: str, body: Any = None, connection: http.client.HTTPSConnection | None = None) -> Any:
        connection = connection or self.new_connection()
        headers = {"Content-Type": "application/json"} if body else {}
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {text[:300]!r}")
        return json.loads(text)

    def wait_for_ready_pod(self, name: str) -> str:
        """Returns the address of a pod in the namespace `default`."""
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            status = self.request("GET", f"/api/v1/namespaces/default/pods/{name}")["status"]
            if any(c["type"] == "Ready" and c["status"] == "True" for c in status.get("conditions", [])):
                return status["podIP"]
            time.sleep(0.5)
        sys.exit(f"the pod {name} was not Ready after two minutes")

    def watch(self, path: str) -> Iterator[Any]:
        connection = self.new_connection(120)
        connection.request("GET", path)
        response = connection.getresponse()
        while line := response.readline():
            yield json.loads(line)
