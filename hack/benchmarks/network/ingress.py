"""Compares the ingress with nginx and Traefik."""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.conda_programs import install_conda_packages
from benchmarks.harness.debian_programs import TOOLS, ProgramDirectory
from benchmarks.harness.lab import ApiClient, first_match, in_lan, node_file, run_command
from benchmarks.harness.report import BRAMBLE, format_spread, join_names
from benchmarks.network.proxy import NGINX_CONFIG as ENDPOINT_CONFIG
from benchmarks.network.proxy import format_row

MAX_ROUNDS = 11
SECONDS = 2
START_TIMEOUT = 60
LOAD_TIMEOUT = 60
# The ingress has two worker threads on every machine, so its peers get the same number.
THREADS = 2
HOST = "bench.test"
RESPONSE = "x" * 100
NGINX, TRAEFIK = "nginx", "Traefik"
TRAEFIK_PROGRAM = TOOLS / "traefik/bin/traefik"
# The lowest ratio of Bramble's requests per second to those of each peer.
MIN_RATE_RATIOS = {NGINX: 1.0, TRAEFIK: 2.0}


class Ports(NamedTuple):
    http: int
    https: int
    # Each proxy has its own port of the endpoint, so that it never meets the closed connections (TIME_WAIT) of another one.
    endpoint: int


PORTS = {BRAMBLE: Ports(80, 443, 80), NGINX: Ports(20080, 20443, 81), TRAEFIK: Ports(21080, 21443, 82)}


class Load(NamedTuple):
    name: str
    uses_tls: bool
    # The protocol that h2load has to report.
    protocol: str
    options: tuple[str, ...]
    # The curves that the client supports. It sends a key only for the first curve. With one curve, no proxy has a choice.
    curves: str = "X25519"


DURATION = f"--duration={SECONDS}"
# With --duration, h2load 1.52 never ends if the server closes its connections.
NEW_CONNECTIONS = ("--h1", "--clients=16", "--header=Connection: close", "--requests=2000")
LOADS = [
    Load("HTTP/1.1", False, "http/1.1", ("--h1", "--clients=64", DURATION)),
    Load("HTTP/1.1 with TLS", True, "http/1.1", ("--h1", "--clients=64", DURATION)),
    Load("HTTP/2 with TLS", True, "h2", ("--clients=8", "--max-concurrent-streams=8", DURATION)),
    Load("new TLS connections", True, "http/1.1", NEW_CONNECTIONS),
    Load("new TLS connections with a choice of curves", True, "http/1.1", NEW_CONNECTIONS, "X25519:P-256:P-384"),
]
# With this option, all proxies have to use the same cipher.
CIPHER_OPTION = "--tls13-ciphers=TLS_AES_128_GCM_SHA256"

# It sets the same headers as the two others. `reuseport` and the size of the pool are the defaults of ingress-nginx.
NGINX_CONFIG = """
daemon off;
pid /run/nginx.pid;
error_log stderr;
worker_processes %(threads)d;
events { worker_connections 4096; }
http {
    access_log off;
    keepalive_requests 1000000000;
    upstream endpoint { server %(endpoint)s; keepalive 320; keepalive_requests 1000000000; }
    server {
        listen %(http)d reuseport;
        listen %(https)d reuseport ssl http2;
        server_name %(host)s;
        ssl_protocols TLSv1.2 TLSv1.3;
        ssl_certificate /root/tls.crt;
        ssl_certificate_key /root/tls.key;
        location / {
            proxy_pass http://endpoint;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
            proxy_set_header Host $http_host;
            proxy_set_header X-Real-IP $remote_addr;
            proxy_set_header X-Forwarded-For $remote_addr;
            proxy_set_header X-Forwarded-Host $http_host;
            proxy_set_header X-Forwarded-Port $server_port;
            proxy_set_header X-Forwarded-Proto $scheme;
        }
    }
}
"""


def create_certificate() -> None:
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", node_file(1, "/root/tls.key")]
    name = ["-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}"]
    run_command("openssl", "req", "-x509", *key, *name, "-days", 2, "-out", node_file(1, "/root/tls.crt"))


def create_site() -> str:
    """Creates the endpoint and its Ingress. Returns the address of the endpoint."""
    api = ApiClient()
    listeners = " ".join(f"listen {ports.endpoint} backlog=4096;" for ports in PORTS.values())
    mount = {"name": "config", "mountPath": "/etc/nginx/nginx.conf", "subPath": "nginx.conf"}
    pod = {
        "containers": [{"name": "nginx", "image": "luxas/nginx-test", "volumeMounts": [mount]}],
        "volumes": [{"name": "config", "configMap": {"name": "site"}}],
    }
    certificate = {name: node_file(1, f"/root/{name}").read_text() for name in ("tls.crt", "tls.key")}
    objects: dict[str, dict[str, Any]] = {
        "configmaps": {"data": {"nginx.conf": ENDPOINT_CONFIG % (listeners, RESPONSE)}},
        "secrets": {"type": "kubernetes.io/tls", "stringData": certificate},
        "pods": {"spec": pod},
        "services": {"spec": {"selector": {"app": "site"}, "ports": [{"port": PORTS[BRAMBLE].endpoint}]}},
    }
    for plural, fields in objects.items():
        metadata = {"name": "site", "labels": {"app": "site"}}
        api.request("POST", f"/api/v1/namespaces/default/{plural}", {"metadata": metadata, **fields})
    backend = {"service": {"name": "site", "port": {"number": PORTS[BRAMBLE].endpoint}}}
    rule = {"host": HOST, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    ingress = {
        "metadata": {"name": "site", "annotations": {"nginx.ingress.kubernetes.io/ssl-redirect": "false"}},
        "spec": {"ingressClassName": "bramble", "tls": [{"hosts": [HOST], "secretName": "site"}], "rules": [rule]},
    }
    api.request("POST", "/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress)
    return api.wait_for_ready_pod("site")


def start_nginx(programs: ProgramDirectory, endpoint: str) -> None:
    ports = PORTS[NGINX]
    settings = ports._asdict() | {"endpoint": f"{endpoint}:{ports.endpoint}", "host": HOST, "threads": THREADS}
    node_file(1, "/root/nginx.conf").write_text(NGINX_CONFIG % settings)
    node_file(1, "/var/lib/nginx").mkdir()
    lab.start_on_node(1, *programs.command("usr/sbin/nginx"), "-e", "stderr", "-c", "/root/nginx.conf")


def start_traefik(endpoint: str) -> None:
    """By default, Traefik has no access log, and keeps 200 idle connections to an endpoint."""
    ports, router = PORTS[TRAEFIK], {"rule": f"Host(`{HOST}`)", "service": "site"}
    routers = {"http": router | {"entryPoints": ["http"]}, "https": router | {"entryPoints": ["https"], "tls": {}}}
    service = {"loadBalancer": {"servers": [{"url": f"http://{endpoint}:{ports.endpoint}"}]}}
    certificate = {"certFile": "/root/tls.crt", "keyFile": "/root/tls.key"}
    config = {"http": {"routers": routers, "services": {"site": service}}, "tls": {"certificates": [certificate]}}
    node_file(1, "/root/routes.yaml").write_text(json.dumps(config))
    options = [f"--entrypoints.http.address=:{ports.http}", f"--entrypoints.https.address=:{ports.https}"]
    options += ["--providers.file.filename=/root/routes.yaml", "--global.checknewversion=false"]
    lab.start_on_node(1, "env", f"GOMAXPROCS={THREADS}", TRAEFIK_PROGRAM, *options)


def site_url(proxy: str, uses_tls: bool) -> tuple[str, str]:
    """The URL of the site, and the address and port at which a proxy serves it."""
    scheme, port = ("https", PORTS[proxy].https) if uses_tls else ("http", PORTS[proxy].http)
    return f"{scheme}://{HOST}/", f"{lab.node_address(1)}:{port}"


def wait_until_served(proxy: str) -> None:
    """Also checks that the proxy uses the certificate of the site."""
    deadline = time.monotonic() + START_TIMEOUT
    for uses_tls in (False, True):
        url, address = site_url(proxy, uses_tls)
        options = ["--noproxy", "*", "--max-time", 5, "--cacert", node_file(1, "/root/tls.crt"), "--connect-to", f"::{address}"]
        while (result := subprocess.run(in_lan("curl", "-sS", *options, url), capture_output=True, text=True)).stdout != RESPONSE:
            if time.monotonic() > deadline:
                sys.exit(f"{proxy} does not serve {url} after {START_TIMEOUT} seconds: {result.stderr or result.stdout}")
            time.sleep(0.5)


def find_processes(is_match: Callable[[Path], bool]) -> list[Path]:
    """The directories in /proc of the matching processes on the node."""
    namespace = os.readlink(f"/proc/{lab.agent_pids()[1]}/ns/pid")
    processes: list[Path] = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/pid") == namespace and is_match(process):
                processes.append(process)
    return processes or sys.exit("the process of a proxy has ended")


def find_proxy_processes(programs: ProgramDirectory) -> dict[str, list[Path]]:
    loader = programs.command("usr/sbin/nginx")[0]
    return {
        BRAMBLE: find_processes(lambda process: (process / "cmdline").read_bytes().split(b"\0")[1:2] == [b"ingress"]),
        NGINX: find_processes(lambda process: (process / "exe").samefile(loader)),
        TRAEFIK: find_processes(lambda process: (process / "exe").samefile(TRAEFIK_PROGRAM)),
    }


def cpu_seconds(processes: list[Path]) -> float:
    """The sum of `utime` and `stime`, see proc_pid_stat(5)."""
    fields = [(process / "stat").read_text().rsplit(")", 1)[1].split() for process in processes]
    return sum(int(field[11]) + int(field[12]) for field in fields) / os.sysconf("SC_CLK_TCK")


def peak_memory_mib(processes: list[Path]) -> float:
    return sum(int(first_match(r"^VmHWM:\s+(\d+)", (process / "status").read_text())) for process in processes) / 1024


def send_requests(programs: ProgramDirectory, proxy: str, load: Load) -> tuple[int, float]:
    """Returns the number of responses, and that per second. Exits if a request fails."""
    url, address = site_url(proxy, load.uses_tls)
    options = [*load.options, CIPHER_OPTION, f"--groups={load.curves}", f"--connect-to={address}"]
    output = run_command(*in_lan("timeout", "--verbose", LOAD_TIMEOUT, *programs.command("usr/bin/h2load"), *options, url))
    responses = int(first_match(r"(\d+) succeeded", output))
    expected = [f"Application protocol: {load.protocol}\n", " 0 failed, 0 errored, 0 timeout", " 0 3xx, 0 4xx, 0 5xx"]
    if not responses or not all(text in output for text in expected):
        sys.exit(f"{proxy}, {load.name}: requests failed, or used another protocol:\n{output}")
    return responses, float(first_match(r"^finished in \S+, ([\d.]+) req/s", output))


# The values of each row and proxy, in the order of the rounds.
Rows = dict[str, dict[str, list[float]]]
MEMORY_ROW = "peak memory, MiB"


def rate_row(load: Load) -> str:
    return f"{load.name}, requests/s"


def run_rounds(programs: ProgramDirectory, rounds: int) -> Rows:
    processes, proxies = find_proxy_processes(programs), list(PORTS)
    rows: Rows = {}
    for number in range(rounds):
        print(f"round {number + 1}", file=sys.stderr, flush=True)
        first = number % len(proxies)
        for load in LOADS:
            for proxy in proxies[first:] + proxies[:first]:
                cpu_before = cpu_seconds(processes[proxy])
                responses, rate = send_requests(programs, proxy, load)
                cpu = (cpu_seconds(processes[proxy]) - cpu_before) * 1e6 / responses
                for row, value in ((rate_row(load), rate), (f"{load.name}: CPU time of the proxy, µs", cpu)):
                    rows.setdefault(row, {}).setdefault(proxy, []).append(value)
    return rows | {MEMORY_ROW: {proxy: [peak_memory_mib(processes[proxy])] for proxy in proxies}}


def ratios_to_peer(values: dict[str, list[float]], peer: str) -> list[float]:
    return [own / other for own, other in zip(values[BRAMBLE], values[peer], strict=True)]


def format_rows(rows: Rows) -> str:
    columns = [*PORTS, *(f"{BRAMBLE} / {peer}" for peer in MIN_RATE_RATIOS)]
    lines = [format_row("median (min to max)", columns), "|---" * (len(columns) + 1) + "|"]
    for name, values in rows.items():
        cells = [values[proxy] for proxy in PORTS] + [ratios_to_peer(values, peer) for peer in MIN_RATE_RATIOS]
        lines.append(format_row(name, [format_spread(cell) for cell in cells]))
    return "\n".join(lines)


def find_missed_targets(rows: Rows) -> list[str]:
    missed: list[str] = []
    for peer, target in MIN_RATE_RATIOS.items():
        if loads := [load.name for load in LOADS if statistics.median(ratios_to_peer(rows[rate_row(load)], peer)) < target]:
            missed.append(f"The ingress stays below its goal of {target} times {peer}'s request rate for {join_names(loads)}.")
    if (ratio := max(ratios_to_peer(rows[MEMORY_ROW], NGINX))) > 1:
        missed.append(f"The ingress needs {ratio:.2f} times {NGINX}'s memory; the goal is at most as much.")
    return missed


def describe_peers(programs: ProgramDirectory) -> str:
    nginx = subprocess.run([*programs.command("usr/sbin/nginx"), "-v"], capture_output=True, text=True).stderr
    versions = [first_match(r"(\d+\.\d+\.\d+)", text) for text in (nginx, run_command(TRAEFIK_PROGRAM, "version"))]
    return "The peers are nginx {} and Traefik {}.".format(*versions)


def measure_ingress(args: argparse.Namespace) -> tuple[str, list[str]]:
    """The ingress, nginx of Debian and Traefik of conda-forge run on one node, and take turns in each round. They forward
    requests of `h2load` to the same pod, which answers with 100 bytes. Each has two threads or workers, keeps its connections
    to the pod open, and writes no access log. Traefik reads its routes from a file. The client sends 64 requests at a time,
    with HTTP/2 on 8 connections. For new connections, it opens 16 at a time, each with a full handshake and one request. TLS
    is version 1.3 with X25519, a P-256 certificate and AES-128-GCM. With a choice of curves, the client also supports P-256 and
    P-384, as browsers do.

    The client and the pod use the same cores, so the rates differ less than the CPU time per request. Memory is the sum of the
    peak RSS of a proxy's processes. The benchmark fails below nginx's rate, below twice Traefik's rate, or above nginx's
    memory."""
    if not shutil.which("openssl"):
        sys.exit("openssl not found; run apt-get install openssl")
    programs = ProgramDirectory("ingress-bench", ["nginx", "nghttp2-client"])
    install_conda_packages(TRAEFIK_PROGRAM.parents[1], "traefik>=3")
    with lab.temporary_cluster(args.bin, "--nodes", "1", "--no-workload"):
        lab.reuse_client_ports()
        create_certificate()
        endpoint = create_site()
        start_nginx(programs, endpoint)
        start_traefik(endpoint)
        for proxy in PORTS:
            wait_until_served(proxy)
        rows = run_rounds(programs, min(args.rounds, MAX_ROUNDS))
    return f"{format_rows(rows)}\n\n{describe_peers(programs)}", find_missed_targets(rows)
