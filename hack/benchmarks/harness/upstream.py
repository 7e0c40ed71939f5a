"""Runs the control plane of upstream Kubernetes from conda-forge, as the peer of benchmarks."""

import shutil
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.conda_programs import install_conda_packages
from benchmarks.harness.lab import REPO, first_match, in_lan, run_command

PREFIX = REPO / "out/tools/upstream"
# The programs listen on the loopback interface of the cluster's network namespace `lan`, where these ports are free.
API_ADDRESS = "127.0.0.1:6443"
ETCD_URL, ETCD_PEER_URL = "http://127.0.0.1:2379", "http://127.0.0.1:2380"
START_TIMEOUT = 180
CREDENTIAL_FILES = ("ca.crt", "admin.crt", "admin.key")

KUBECONFIG = f"""
apiVersion: v1
kind: Config
current-context: bench
contexts: [{{name: bench, context: {{cluster: bench, user: admin}}}}]
clusters: [{{name: bench, cluster: {{server: "https://{API_ADDRESS}", certificate-authority: ca.crt}}}}]
users: [{{name: admin, user: {{client-certificate: admin.crt, client-key: admin.key}}}}]
"""


class ApiServer(NamedTuple):
    # The network namespace in which the address is local.
    namespace: str
    address: str
    # The CA's certificate, then the certificate and the key of an administrator.
    credentials: list[Path]
    pids: list[int]


def install_etcd() -> Path:
    """kube-apiserver serves lists from its cache only with etcd 3.5.13 or later, which Debian 13 has."""
    run_command("hack/setup", "--etcd")
    return REPO / "out/tools/debian-13/etcd"


def install() -> str:
    """Installs the packages into out/tools, unless they are there. Returns a sentence with their versions."""
    if not shutil.which("openssl"):
        sys.exit("openssl not found; run apt-get install openssl")
    install_conda_packages(PREFIX, "kubernetes-server>=1.34")
    run_command("install", "--compare", install_etcd(), PREFIX / "bin/etcd")
    kubernetes, etcd = (
        first_match(r"(\d+\.\d+\.\d+)", run_command(PREFIX / "bin" / program, "--version"))
        for program in ("kube-apiserver", "etcd")
    )
    return f"Upstream is Kubernetes {kubernetes} with etcd {etcd}."


def create_credentials(directory: Path, server_address: str = "127.0.0.1") -> None:
    def create_certificate(name: str, subject: str, *options: object) -> None:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", directory / f"{name}.key"]
        run_command("openssl", "req", "-x509", *key, "-subj", subject, "-days", 2, "-out", directory / f"{name}.crt", *options)

    create_certificate("ca", "/CN=bench-ca")
    signed = ["-CA", directory / "ca.crt", "-CAkey", directory / "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    create_certificate("server", "/CN=kube-apiserver", *signed, "-addext", f"subjectAltName=IP:127.0.0.1,IP:{server_address}")
    create_certificate("admin", "/O=system:masters/CN=admin", *signed)
    (directory / "kubeconfig").write_text(KUBECONFIG)


def program_arguments(
    bind_address: str = "127.0.0.1", etcd_url: str = ETCD_URL, peer_url: str = ETCD_PEER_URL
) -> dict[str, list[str]]:
    """The arguments of each program, in the order of their start. Everything that need not be set has its default."""
    client = ["--kubeconfig=kubeconfig", "--secure-port=0"]
    return {
        "etcd": [
            "--data-dir=etcd",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
        ],
        "kube-apiserver": [
            f"--etcd-servers={etcd_url}",
            f"--bind-address={bind_address}",
            # The endpoints of the service `kubernetes` cannot have a loopback address.
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=Node,RBAC",
            "--client-ca-file=ca.crt",
            "--tls-cert-file=server.crt",
            "--tls-private-key-file=server.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=server.crt",
            "--service-account-signing-key-file=server.key",
            "--service-cluster-ip-range=10.0.0.0/24",
        ],
        "kube-controller-manager": [*client, "--root-ca-file=ca.crt", "--service-account-private-key-file=server.key"],
        "kube-scheduler": client,
    }


def wait_until_served(path: str, directory: Path, processes: dict[str, subprocess.Popen[bytes]]) -> None:
    credentials = ["--cacert", "ca.crt", "--cert", "admin.crt", "--key", "admin.key"]
    command = in_lan("curl", "--fail", "--noproxy", "*", "--max-time", 10, *credentials, f"https://{API_ADDRESS}{path}")
    deadline = time.monotonic() + START_TIMEOUT
    while subprocess.run(command, cwd=directory, capture_output=True).returncode:
        for name, process in processes.items():
            if process.poll() is not None:
                sys.exit(f"{name} has ended: {(directory / f'{name}.log').read_text()[-1000:]}")
        if time.monotonic() > deadline:
            sys.exit(f"kube-apiserver does not serve {path} after {START_TIMEOUT} seconds")
        time.sleep(0.5)


@contextmanager
def running_control_plane() -> Generator[ApiServer]:
    """Runs etcd, kube-apiserver, the controller manager and the scheduler next to the current cluster, on its file system."""
    directory = lab.CLUSTER.directory / "upstream"
    directory.mkdir(mode=0o700)
    create_credentials(directory)
    processes: dict[str, subprocess.Popen[bytes]] = {}
    with ExitStack() as stack:
        for name, arguments in program_arguments().items():
            with (directory / f"{name}.log").open("w") as log:
                command = in_lan(PREFIX / "bin" / name, *arguments)
                processes[name] = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
            stack.callback(processes[name].wait)
            stack.callback(processes[name].kill)
            if name == "kube-apiserver":
                wait_until_served("/readyz", directory, processes)
        # Pods are refused until the controller manager has created their service account.
        wait_until_served("/api/v1/namespaces/default/serviceaccounts/default", directory, processes)
        credentials = [directory / name for name in CREDENTIAL_FILES]
        yield ApiServer(f"{lab.CLUSTER.name}-lan", API_ADDRESS, credentials, [process.pid for process in processes.values()])
