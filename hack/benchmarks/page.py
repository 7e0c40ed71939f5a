"""Measures how soon a phone shows the status page."""

import argparse
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from typing import Any, BinaryIO, NamedTuple

from benchmarks.harness import lab
from benchmarks.harness.report import format_limited_table
from benchmarks.storage.store import stop_at_end

DEPLOYMENTS = 8
PODS = 40
ROUNDS = 5
# How long the cluster has to settle after the pods have started, in seconds.
PAUSE = 5
MAX_PAINT_MS = 1000
MAX_PAGE_KB = 50

SCREEN = {"width": 360, "height": 800, "deviceScaleFactor": 3, "mobile": True}
# How many times slower than this machine the phone is.
CPU_SLOWDOWN = 6
# Milliseconds from each request to its response, and bytes per second.
NETWORK = {"offline": False, "latency": 50, "downloadThroughput": 2_000_000 / 8, "uploadThroughput": 1_000_000 / 8}

# Waits until the page is complete. Times are relative to the start of the navigation.
READ_PAGE_LOAD = """
(async () => {
  const paint = await new Promise((resolve) => new PerformanceObserver((list) => {
    for (const entry of list.getEntriesByName('first-contentful-paint')) resolve(entry.startTime);
  }).observe({type: 'paint', buffered: true}));
  if (document.readyState !== 'complete') await new Promise((resolve) => addEventListener('load', resolve));
  const requests = ['navigation', 'resource'].flatMap((type) => performance.getEntriesByType(type));
  const bytes = requests.reduce((sum, request) => sum + request.transferSize, 0);
  return {paint_ms: paint, bytes, pods: document.querySelectorAll('#pods tbody tr').length};
})()
"""


class PageLoad(NamedTuple):
    # The first contentful paint.
    paint_ms: float
    # All responses with their headers.
    bytes: int
    # Rows in the table of pods.
    pods: int


class Browser:
    """Sends commands of the DevTools protocol: JSON messages that end with a zero byte."""

    def __init__(self, commands: BinaryIO, responses: BinaryIO) -> None:
        self.commands, self.responses, self.numbers = commands, responses, itertools.count(1)

    def run(self, method: str, session: str | None = None, **parameters: object) -> dict[str, Any]:
        number = next(self.numbers)
        command = {"id": number, "method": method, "params": parameters} | ({"sessionId": session} if session else {})
        self.commands.write(json.dumps(command).encode() + b"\0")
        self.commands.flush()
        while True:
            message = json.loads(self.read_message())
            # Events have no id.
            if message.get("id") == number:
                if "error" in message:
                    sys.exit(f"chromium: {method}: {message['error']['message']}")
                return message["result"]

    def read_message(self) -> bytes:
        message = b""
        while (byte := self.responses.read(1)) != b"\0":
            message += byte or sys.exit("chromium has ended")
        return message

    def load_page(self, url: str) -> PageLoad:
        """Opens a page in a new tab without a cache, as a phone does."""
        context = self.run("Target.createBrowserContext")["browserContextId"]
        target = self.run("Target.createTarget", url="about:blank", browserContextId=context)["targetId"]
        session = self.run("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.run("Emulation.setDeviceMetricsOverride", session, **SCREEN)
        self.run("Emulation.setCPUThrottlingRate", session, rate=CPU_SLOWDOWN)
        self.run("Network.enable", session)
        self.run("Network.emulateNetworkConditions", session, **NETWORK)
        error = self.run("Page.navigate", session, url=url).get("errorText")
        if error:
            sys.exit(f"chromium cannot open {url}: {error}")
        response = self.run("Runtime.evaluate", session, expression=READ_PAGE_LOAD, awaitPromise=True, returnByValue=True)
        self.run("Target.disposeBrowserContext", browserContextId=context)
        return PageLoad(**response["result"]["value"])


@contextlib.contextmanager
def run_browser() -> Generator[Browser]:
    """Runs Chromium without a window in the network of the nodes."""
    if not shutil.which("chromium"):
        sys.exit("chromium not found; run hack/setup --test")
    command = ["nsenter", f"--net=/run/netns/{lab.CLUSTER.name}-lan", "chromium", "--headless", "--no-sandbox", "--disable-gpu"]
    command += ["--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command += ["--remote-debugging-pipe", f"--user-data-dir={profile}"]
        (command_reader, command_writer), (response_reader, response_writer) = os.pipe(), os.pipe()
        # Chromium reads commands from file descriptor 3, and writes responses to 4.
        script = f'exec "$@" 3<&{command_reader} 4>&{response_writer}'
        process = subprocess.Popen(
            ["bash", "-c", script, "bash", *command],
            pass_fds=(command_reader, response_writer),
            stderr=subprocess.DEVNULL,
            text=True,
        )
        os.close(command_reader)
        os.close(response_writer)
        with stop_at_end(process), open(command_writer, "wb") as commands, open(response_reader, "rb") as responses:
            yield Browser(commands, responses)


def deployment_manifest(name: str, replicas: int, image: str) -> dict[str, Any]:
    labels = {"app": name}
    container = {"name": name, "image": image, "command": ["sleep", "1000000"]}
    pod = {"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def create_workload() -> None:
    """Creates services with running pods, and a pod that cannot start. Waits until the pods run."""
    api = lab.ApiClient()
    for number in range(DEPLOYMENTS):
        name = f"app-{number}"
        deployment = deployment_manifest(name, PODS // DEPLOYMENTS, "busybox")
        api.request("POST", "/apis/apps/v1/namespaces/default/deployments", deployment)
        service = {"metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}}
        api.request("POST", "/api/v1/namespaces/default/services", service)
    broken_deployment = deployment_manifest("broken", 1, "no-such-image")
    api.request("POST", "/apis/apps/v1/namespaces/default/deployments", broken_deployment)
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        pods = api.request("GET", "/api/v1/pods?fieldSelector=status.phase%3DRunning")["items"]
        if len(pods) >= PODS:
            time.sleep(PAUSE)
            return
        time.sleep(1)
    sys.exit(f"{PODS} pods do not run after two minutes")


def measure_page(args: argparse.Namespace) -> tuple[str, list[str]]:
    """The status page of three nodes with 40 pods, in Chromium with the screen of a phone, a sixth of this machine's speed, and
    slow Wi-Fi: 2 Mbit/s, and 50 ms for each request. The time is that from the start of the navigation to the first contentful
    paint, without a cache. At the first visit, the node reads the cluster's state from the API."""
    with lab.temporary_cluster(args.bin, "--no-workload"):
        create_workload()
        urls = [f"http://{lab.node_address(number)}:8080/" for number in (1, 2, 3)]
        with run_browser() as browser:
            # The first pages after the browser's start take longer. This one needs nothing from the API.
            for url in urls:
                browser.load_page(f"{url}login")
            first_visits = [browser.load_page(url) for url in urls]
            later_visits = [browser.load_page(url) for url in urls * ROUNDS]
    visits = first_visits + later_visits
    if min(visit.pods for visit in visits) < PODS:
        sys.exit(f"the page showed less than {PODS} pods")
    results: list[tuple[str, list[float], float | None]] = [
        ("first visit -> first contentful paint, ms", [visit.paint_ms for visit in first_visits], MAX_PAINT_MS),
        ("later visit -> first contentful paint, ms", [visit.paint_ms for visit in later_visits], MAX_PAINT_MS),
        ("transferred, KB", [visit.bytes / 1000 for visit in visits], MAX_PAGE_KB),
    ]
    return format_limited_table(results)
