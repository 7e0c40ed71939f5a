"""Connects to an API server over the limited link of its node. The client itself has no limits."""

import ctypes
import http.client
import json
import ssl
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from benchmarks.harness import lab

API_PORT = 6443
CLONE_NEWNET = 0x40000000
# Seconds after which a request or a step of a benchmark has failed.
STEP_TIMEOUT = 120
POLL_INTERVAL = 0.1


class StepError(Exception):
    """A server refused a request, or a program failed."""


STEP_ERRORS = (StepError, OSError, http.client.HTTPException)


def set_network_namespace(namespace: IO[str]) -> None:
    # `os.setns` came with Python 3.12.
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace.name}")


@contextmanager
def entered_lan(network: str = "lan") -> Generator[None]:
    """Moves this thread into the network of the nodes, or of one node such as `n1`. Its new threads and processes start there."""
    with open("/proc/thread-self/ns/net") as original, open(f"/run/netns/{lab.CLUSTER.name}-{network}") as lan:
        set_network_namespace(lan)
        try:
            yield
        finally:
            set_network_namespace(original)


def retry_until_true(
    description: str, attempt: Callable[[], object], interval: float = POLL_INTERVAL, timeout: int = STEP_TIMEOUT
) -> None:
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with suppress(*STEP_ERRORS):
            if attempt():
                return
        time.sleep(interval)
    raise TimeoutError(f"waited {timeout} s for {description}")


class NodeApi:
    """The API at the address of one node."""

    def __init__(self, node: int, credentials: list[Path]) -> None:
        self.address = lab.node_address(node)
        self.ca, self.certificate, self.key = credentials
        self.context = ssl.create_default_context(cafile=self.ca)
        self.context.load_cert_chain(self.certificate, self.key)

    def connect(self) -> closing[http.client.HTTPSConnection]:
        connection = http.client.HTTPSConnection(self.address, API_PORT, context=self.context, timeout=STEP_TIMEOUT)
        with entered_lan():
            connection.connect()
        # A new socket would be in the network of this machine.
        connection.auto_open = False
        return closing(connection)

    def request(self, method: str, path: str, body: Any = None) -> Any:
        with self.connect() as connection:
            return json.load(send_request(connection, method, path, body))

    def watch_until(self, collection: str, name: str, condition: Callable[[Any], bool], timeout: float = STEP_TIMEOUT) -> Any:
        """Returns the object once it meets the condition. Polling would take CPU time from the node."""
        query = f"watch=true&timeoutSeconds={timeout:.0f}&fieldSelector=metadata.name={name}"
        with self.connect() as connection:
            connection.sock.settimeout(timeout)
            for event in map(json.loads, send_request(connection, "GET", f"{collection}?{query}")):
                if event["type"] != "ERROR" and condition(event["object"]):
                    return event["object"]
        raise StepError(f"the watch of {collection}/{name} ended before the object had the expected state")

    def write_kubeconfig(self) -> Path:
        cluster = {"server": f"https://{self.address}:{API_PORT}", "certificate-authority": str(self.ca)}
        config = {
            "current-context": "bench",
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "admin"}}],
            "clusters": [{"name": "bench", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"client-certificate": str(self.certificate), "client-key": str(self.key)}}],
        }
        path = lab.CLUSTER.directory / f"kubeconfig-{self.address}"
        path.write_text(json.dumps(config))
        return path


def send_request(connection: http.client.HTTPSConnection, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": content_type} if body else {})
    response = connection.getresponse()
    if response.status >= 300:
        raise StepError(f"{method} {path}: {response.status} {response.read()[:300].decode(errors='replace')}")
    return response


def read_metric(node: int, name: str) -> float:
    metrics = lab.run_command(*lab.in_lan("curl", "-sSf", "--noproxy", "*", f"http://{lab.node_address(node)}:8080/metrics"))
    return float(lab.first_match(rf"^{name} (\S+)", metrics))


def bramble_api(node: int) -> NodeApi:
    return NodeApi(node, list(lab.ApiClient().files.values()))
