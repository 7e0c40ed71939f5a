"""Starts and stops the two control planes, each with an empty temporary directory."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness import upstream
from benchmarks.harness.lab import REPO, run_command

from comparison.client import ApiClient, wait_until


def local_url(scheme: str, port: int) -> str:
    """Exits if the port is in use, because the requests would then reach another program."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as error:
        sys.exit(f"cannot listen on port {port}: {error.strerror}; select other ports with --first-port")
    return f"{scheme}://127.0.0.1:{port}"


@contextmanager
def server_directory(token: str) -> Generator[Path]:
    with tempfile.TemporaryDirectory(prefix="comparison-") as name:
        (Path(name) / "tokens.csv").write_text(f'{token},admin,admin,"system:masters"\n')
        yield Path(name)


@contextmanager
def running_programs(directory: Path, commands: dict[Path, list[str]], url: str, token: str) -> Generator[None]:
    """Runs the programs during the `with` block, which begins when the API at `url` is ready."""
    processes: dict[Path, subprocess.Popen[bytes]] = {}

    def is_ready() -> bool:
        for log, process in processes.items():
            if process.poll() is not None:
                sys.exit(f"{log.stem} has ended: {log.read_text()[-1000:]}")
        try:
            return ApiClient(url, token).send("GET", "/readyz").is_accepted
        except OSError:
            return False

    with ExitStack() as stack:
        for program, arguments in commands.items():
            if not program.is_file():
                sys.exit(f"{program} does not exist")
            log = directory / f"{program.name}.log"
            with log.open("w") as output:
                processes[log] = subprocess.Popen([program.absolute(), *arguments], cwd=directory, stdout=output, stderr=output)
            stack.callback(processes[log].wait)
            stack.callback(processes[log].kill)
        wait_until(f"{url} is ready", is_ready)
        yield


@contextmanager
def running_bramble(port: int, token: str, *options: str) -> Generator[str]:
    """Yields the URL of the API."""
    program = os.environ.get("BRAMBLE_BIN")
    if not program:
        run_command("cargo", "build", "--locked", "-p", "bramble")
        program = REPO / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/bramble"
    url = local_url("https", port)
    with server_directory(token) as directory:
        arguments = ["agent", "--roles=control-plane", f"--bind=127.0.0.1:{port}", *options]
        arguments += [f"--data-dir={directory}/data", f"--token-file={directory}/tokens.csv"]
        with running_programs(directory, {Path(program): arguments}, url, token):
            yield url


def install_upstream() -> Path:
    """Returns the directory of the programs."""
    upstream.install()
    return upstream.PREFIX / "bin"


@contextmanager
def running_upstream(programs: Path | None, port: int, token: str, *options: str) -> Generator[str]:
    """Yields the URL of the API. etcd uses the two ports after `port`."""
    programs = programs or install_upstream()
    url = local_url("https", port)
    arguments = upstream.program_arguments(etcd_url=local_url("http", port + 1), peer_url=local_url("http", port + 2))
    arguments["kube-apiserver"] += [f"--secure-port={port}", "--token-auth-file=tokens.csv", "--allow-privileged", *options]
    arguments["etcd"].append("--unsafe-no-fsync")
    with server_directory(token) as directory:
        upstream.create_credentials(directory)
        with running_programs(directory, {programs / name: arguments[name] for name in ("etcd", "kube-apiserver")}, url, token):
            yield url


@contextmanager
def running_upstream_clients(commands: dict[Path, list[str]], url: str, token: str) -> Generator[None]:
    """Runs programs such as kube-scheduler as administrators of the API at `url`."""
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "peer",
        "contexts": [{"name": "peer", "context": {"cluster": "peer", "user": "admin"}}],
        "clusters": [{"name": "peer", "cluster": {"server": url, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "admin", "user": {"token": token}}],
    }
    common = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false", "--kube-api-qps=500", "--kube-api-burst=500"]
    with server_directory(token) as directory:
        (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        with running_programs(directory, {program: common + options for program, options in commands.items()}, url, token):
            yield
