"""Uses the status pages in Chromium on a phone while the cluster changes, and fails if a page misleads or disturbs its user.

Arguments: the addresses of three nodes.
To act on the cluster, it prints the arguments of hack/node as a line of JSON, and reads the output as a line of JSON.
"""

import contextlib
import json
import socket
import sys
import threading
import time
from collections.abc import Generator

from browser import Tab, open_tab

OUTAGE_SECONDS = 45
# A node renews its Lease this often, and its outage begins at the last renewal.
HEARTBEAT_SECONDS = 10


def run_on_node(node: int, command: str) -> str:
    print(json.dumps([node, command]), flush=True)
    return json.loads(input())


class SilencingProxy:
    """While it is silent, it passes nothing and closes nothing, as a node without power."""

    def __init__(self, host: str) -> None:
        self.is_silent = False
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.connections: list[socket.socket] = []
        threading.Thread(target=self.accept, args=(host,), daemon=True).start()

    def accept(self, host: str) -> None:
        while True:
            pair = [self.listener.accept()[0], socket.create_connection((host, 8080))]
            self.connections += pair
            for ends in (pair, pair[::-1]):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and not self.is_silent:
                destination.sendall(data)
            if not self.is_silent:
                destination.shutdown(socket.SHUT_WR)


def wait_for(tab: Tab, condition: str) -> None:
    tab.wait_for_object(f"document.readyState === 'complete' && ({condition}) ? {{ok: 1}} : null")


def wait_for_text(tab: Tab, text: str) -> None:
    wait_for(tab, f"document.body.textContent.includes({json.dumps(text)})")


def evaluate(tab: Tab, script: str) -> object:
    result = tab.run("Runtime.evaluate", expression=script, returnByValue=True, userGesture=True)["result"]
    assert "exceptionDetails" not in result, (script, result)
    return result["result"].get("value")


def navigate(tab: Tab, script: str) -> None:
    evaluate(tab, f"window.isOld = true; {script}")
    wait_for(tab, "!window.isOld")


def load(tab: Tab, url: str) -> None:
    navigate(tab, f"location = {json.dumps(url)}")


def follow_link(tab: Tab, text: str) -> None:
    navigate(tab, f"[...document.links].find((link) => link.textContent.includes({json.dumps(text)})).click()")


def go_back(tab: Tab) -> None:
    address = evaluate(tab, "window.isOld = false; location.href")
    evaluate(tab, "history.back()")
    wait_for(tab, f"location.href !== {json.dumps(address)}")


@contextlib.contextmanager
def without_reload(tab: Tab) -> Generator[None]:
    evaluate(tab, "window.isSameDocument = true")
    yield
    assert evaluate(tab, "window.isSameDocument")


def check_page_without_cluster(tab: Tab, master: str, address: str) -> None:
    run_on_node(3, "kube-config disable-node --yes; until curl -fs 127.0.0.1:8080 | grep -q enable-master; do sleep .2; done")
    load(tab, f"http://{address}:8080/")
    for text in ["node3", address, "kube-config enable-master"]:
        wait_for_text(tab, text)
    with without_reload(tab):
        run_on_node(3, f"kube-config enable-worker {master} --token {run_on_node(1, 'kube-config token').split()[-1]}")
        wait_for_text(tab, "3 / 3")


def create_application(name: str, script: str) -> None:
    run_on_node(1, f"kubectl -n home create deployment {name} --image=busybox -- sh -c '{script}'")


READ_VIEW = """JSON.stringify([getSelection().toString(), document.activeElement.textContent, Math.round(scrollY),
  Array.from(document.querySelectorAll('#problems [open], #pods [open]'), (fold) => fold.dataset.key)])"""


def check_view_survives(tab: Tab, url: str) -> None:
    load(tab, url)
    wait_for(tab, "['photos', 'wiki'].every((name) => document.querySelector('#problems > ul')?.textContent.includes(name))")
    headlines = "[...document.querySelectorAll('#problems > ul > li > details > summary')]"
    assert evaluate(tab, f"{headlines}.every((line) => line.getBoundingClientRect().bottom < innerHeight)")
    evaluate(
        tab,
        f"""const headline = {headlines}.find((line) => line.textContent.includes('wiki'));
        headline.click(), document.querySelector('[data-key="home/Deployment/mqtt"] summary').click(), headline.focus();
        getSelection().selectAllChildren(headline.parentNode.querySelector('.mute code')), scrollTo(0, 40);
        headline.parentNode.querySelector('.mute').open = true;""",
    )
    view = evaluate(tab, READ_VIEW)
    assert "kube-config mute" in str(view), view
    create_application("alarm", "sleep 9999")
    wait_for(tab, """document.querySelector('[data-key="home/Deployment/alarm"] .good')""")
    assert evaluate(tab, READ_VIEW) == view, (view, evaluate(tab, READ_VIEW))
    follow_link(tab, "mqtt-")
    go_back(tab)
    assert evaluate(tab, READ_VIEW) == view, (view, evaluate(tab, READ_VIEW))
    evaluate(tab, "[...document.links].find((link) => link.textContent === 'Events').click()")
    wait_for(tab, "document.querySelector('#events details').open")


def check_filter(tab: Tab, url: str) -> None:
    load(tab, url)
    for words, section, text in [("down", "problems", "wiki"), ("ready", "nodes", "node2"), ("home/mqtt", "pods", "mqtt")]:
        navigate(tab, f"document.forms[0].q.value = '{words}'; document.forms[0].requestSubmit()")
        wait_for(tab, f"document.getElementById('{section}').textContent.includes('{text}')")
        assert evaluate(tab, "document.querySelector('[data-key=filter]').getBoundingClientRect().bottom < innerHeight")
    go_back(tab)
    wait_for(tab, "location.search.endsWith('q=ready') && document.forms[0].q.value === 'ready'")


def check_replaced_pod_and_ended_session(tab: Tab, url: str) -> None:
    run_on_node(1, "kubectl -n home create sa owner")
    run_on_node(1, "kubectl -n home create rolebinding owner --clusterrole=view --serviceaccount=home:owner")
    load(tab, f"{url}/?q=mqtt")
    follow_link(tab, "mqtt-")
    address = evaluate(tab, "location.href")
    follow_link(tab, "Sign in")
    follow_link(tab, "without encryption")
    token = run_on_node(1, "kubectl -n home create token owner").strip()
    navigate(tab, f"document.getElementById('token').value = '{token}'; document.querySelector('.login').submit()")
    assert evaluate(tab, "location.href") == address
    wait_for_text(tab, "listening at 1883")
    run_on_node(1, "kubectl -n home rollout restart deployment mqtt")
    wait_for_text(tab, "This pod no longer exists")
    follow_link(tab, "What happened to Deployment mqtt")
    for text in ["exit code 7", "closing connections", "Sign out"]:
        wait_for_text(tab, text)
    run_on_node(1, "kubectl -n home delete sa owner")
    wait_for_text(tab, "Your session has ended")
    wait_for(tab, "!/Sign out|closing connections/.test(document.body.textContent)")


def check_silent_connection(tab: Tab, proxy: SilencingProxy) -> None:
    load(tab, proxy.url)
    with without_reload(tab):
        proxy.is_silent, start = True, time.monotonic()
        wait_for_text(tab, "This page is out of date since")
        print(f"out of date after {time.monotonic() - start:.1f} s", file=sys.stderr)
        colours = "['.state.good', 'header p'].map((name) => getComputedStyle(document.querySelector(name)).color)"
        assert evaluate(tab, f"new Set({colours}).size") == 1, "a stale page is green"
        # The phone sleeps while the node returns.
        tab.run("Page.setWebLifecycleState", state="frozen")
        proxy.is_silent = False
        create_application("later", "sleep 9999")
        tab.run("Page.setWebLifecycleState", state="active")
        tab.run("Emulation.setFocusEmulationEnabled", enabled=True)
        wait_for(tab, "document.getElementById('live').textContent === 'live' && document.body.textContent.includes('later')")


def check_moving_pod_stays_listed(tab: Tab, url: str) -> None:
    load(tab, url)
    # The leader remembers a problem after it has lasted two minutes.
    wait_for(tab, "[...document.querySelectorAll('#problems > ul > li')].some((entry) => /wiki.*Began/s.test(entry.textContent))")
    evaluate(
        tab,
        """window.check = () => window.hasFlickered ||= !document.querySelector('#problems > ul')?.textContent.includes('wiki');
        new MutationObserver(check).observe(document.body, {subtree: true, childList: true, characterData: true});""",
    )
    name, node = run_on_node(
        1, "kubectl -n home get pod -l app=wiki -o jsonpath='{.items[0].metadata.name} {..nodeName}'"
    ).split()
    run_on_node(1, f"kubectl cordon {node} && kubectl -n home delete pod {name} && kubectl uncordon {node}")
    pods = """document.querySelector('[data-key="home/Deployment/wiki"]').textContent"""
    wait_for(tab, f"!{pods}.includes('{name}') && {pods}.includes('CrashLoopBackOff')")
    assert not evaluate(tab, "check()")


CLAIM_ON_NODE3 = """
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: writer}, spec: {nodeSelector: {kubernetes.io/hostname: node3},
  containers: [{name: main, image: busybox, command: [sleep, "9999"]}],
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}
"""


def check_power_cut(tab: Tab, url: str) -> None:
    run_on_node(1, f"kubectl uncordon node3 && echo '{CLAIM_ON_NODE3}' | kubectl create -f -")
    load(tab, url)
    wait_for(tab, "document.querySelector('#claims .good') && document.body.textContent.includes('Backups are off')")
    load(tab, f"{url}/nodes/node3")
    wait_for(tab, "document.querySelector('.axis')")
    with without_reload(tab):
        run_on_node(3, "--kill")
        cut_at = time.time()
        wait_for(tab, "document.querySelector('main > p > .state.bad')")
    load(tab, f"{url}/raft")
    wait_for(tab, "document.querySelector('.members .bad')?.textContent.includes('node3')")
    load(tab, url)
    wait_for(tab, "document.querySelector('#claims .bad') && !document.querySelector('#claims .good')")
    time.sleep(max(0, cut_at + OUTAGE_SECONDS - time.time()))
    run_on_node(3, "--start")
    wait_for_text(tab, "3 / 3")
    back_at = time.time()
    entry = "[...document.querySelectorAll('#history li')].find((entry) => /outage.*node3/s.test(entry.textContent))"
    wait_for(tab, entry)
    history = json.loads(run_on_node(1, "kube-config info --json"))["clusterProblems"]["history"]
    outage = next(entry for entry in history if "node3" in entry["summary"] and entry.get("durationSeconds"))
    errors = (outage["time"] - cut_at, outage["time"] + outage["durationSeconds"] - back_at)
    print(f"the outage's start and end are off by {errors[0]:.0f} s and {errors[1]:.0f} s", file=sys.stderr)
    assert all(abs(error) < 2 * HEARTBEAT_SECONDS for error in errors), (outage, errors)


def main() -> None:
    master, _, third = sys.argv[1:]
    proxy = SilencingProxy(master)
    with open_tab() as tab:
        tab.run("Emulation.setDeviceMetricsOverride", width=390, height=664, deviceScaleFactor=1, mobile=True)
        check_page_without_cluster(tab, master, third)
        run_on_node(1, "kubectl cordon node3 && kubectl create namespace home")
        create_application("mqtt", 'trap "echo closing connections; exit 7" TERM; echo listening at 1883; sleep 9999 & wait')
        for name in ["photos", "wiki"]:
            create_application(name, "exit 3")
        check_view_survives(tab, proxy.url)
        check_filter(tab, proxy.url)
        check_replaced_pod_and_ended_session(tab, proxy.url)
        check_silent_connection(tab, proxy)
        check_power_cut(tab, proxy.url)
        check_moving_pod_stays_listed(tab, proxy.url)


main()
