"""Cuts the power of three nodes with ten sites, and measures how long visitors wait after it returns."""

import fcntl
import http.client
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from benchmarks.board import workloads
from benchmarks.board.connection import STEP_TIMEOUT, NodeApi, StepError, bramble_api, entered_lan
from benchmarks.board.workloads import CORE_API, DEPLOYMENTS, INGRESSES
from benchmarks.faults import failover
from benchmarks.harness import lab

ROW = "three nodes: power returns -> ten sites answer, s"
NODES = (1, 2, 3)
SITES = [f"site{number}" for number in range(10)]
SITES_WITH_VOLUME = SITES[:3]
REQUEST_INTERVAL = 0.2
# A site is back when it has answered all requests for this many seconds.
STABLE_SECONDS = 5


def cluster_address() -> str:
    return lab.lan_address(failover.CLUSTER_ADDRESS_HOST)


def create_site(api: NodeApi, name: str) -> None:
    spec = workloads.web_pod_spec()
    # Most manifests keep the default period of ten seconds.
    spec["containers"][0]["readinessProbe"] = {"httpGet": {"port": 80}}
    if name in SITES_WITH_VOLUME:
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        annotated = {"name": name, "annotations": {"bramble.io/copy-interval": "10m"}}
        api.request("POST", f"{CORE_API}/persistentvolumeclaims", {"metadata": annotated, "spec": claim})
        workloads.add_volume(spec, "/data", {"name": "data", "persistentVolumeClaim": {"claimName": name}})
    workloads.create_application(api, name, spec)
    api.request("POST", INGRESSES, workloads.ingress(name, f"{name}.test"))


def create_sites() -> None:
    failover.wait_until_ready()
    lab.run_on_node(1, "kube-config", "cluster-address", cluster_address())
    api = bramble_api(1)
    for name in SITES:
        create_site(api, name)
    for name in SITES:
        api.watch_until(DEPLOYMENTS, name, workloads.is_rolled_out)
    wait_for_sites()


def read_page(site: str) -> str | None:
    """The page of a site consists of the site's name."""
    with closing(http.client.HTTPConnection(cluster_address(), timeout=REQUEST_INTERVAL)) as connection:
        try:
            connection.connect()
            connection.sock.settimeout(1)
            connection.request("GET", "/", headers={"Host": f"{site}.test"})
            return connection.getresponse().read().decode(errors="replace")
        except (OSError, http.client.HTTPException):
            return None


def wait_for_site(site: str) -> float:
    """Returns the time of the first answer after the last failure."""
    deadline, first_answer = time.monotonic() + STEP_TIMEOUT, None
    while time.monotonic() < deadline:
        page = read_page(site)
        if page != site and page in SITES:
            raise StepError(f"a visitor of {site} got the page of {page}")
        first_answer = (first_answer or time.monotonic()) if page == site else None
        if first_answer and time.monotonic() - first_answer > STABLE_SECONDS:
            return first_answer
        time.sleep(REQUEST_INTERVAL)
    raise StepError(f"{site} does not answer after {STEP_TIMEOUT} s")


def wait_for_sites() -> float:
    with entered_lan(), ThreadPoolExecutor(len(SITES)) as pool:
        return max(pool.map(wait_for_site, SITES))


def measure_power_cut() -> float:
    # The nodes of the lab start one after the other. Their agents wait for this lock, and so start together.
    with (lab.CLUSTER.directory / "power.lock").open("a") as power_switch:
        fcntl.flock(power_switch, fcntl.LOCK_EX)
        for action in ("--kill", "--start"):
            for node in NODES:
                lab.run_on_node(node, action)
    start_time = time.monotonic()
    return wait_for_sites() - start_time
