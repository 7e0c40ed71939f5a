"""Runs the documented examples of the Python client for running pods: exec, attach, files, ports, logs, jobs, metrics, nodes."""

import http.client
import io
import json
import tarfile
import time
import unittest
from typing import Any

from kubernetes import client, config, utils, watch
from kubernetes.stream import portforward, stream

NAMESPACE = "python-pods"
# Only ends a wait that hangs.
DEADLINE_SECONDS = 180


def new_pod(name: str, image: str, *command: str, **spec_fields: Any) -> dict[str, Any]:
    container = {"name": "main", "image": image, "command": list(command) or None}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 1} | spec_fields
    return {"metadata": {"name": name, "labels": {"app": name}}, "spec": spec}


def wait_until_ready(core: Any, name: str) -> Any:
    watcher = watch.Watch()
    filters = {"namespace": NAMESPACE, "field_selector": f"metadata.name={name}", "timeout_seconds": DEADLINE_SECONDS}
    for event in watcher.stream(core.list_namespaced_pod, **filters):
        if any(c.type == "Ready" and c.status == "True" for c in event["object"].status.conditions or []):
            watcher.stop()
            return event["object"]
    raise AssertionError(f"pod {name} is not ready")


def setUpModule() -> None:
    config.load_kube_config()
    core = client.CoreV1Api()
    core.create_namespace({"metadata": {"name": NAMESPACE}})
    core.create_namespaced_pod(NAMESPACE, new_pod("box", "busybox", "sh", "-c", "echo one; echo two; exec sleep 1000000"))
    web_pod = new_pod("web", "luxas/nginx-test")
    # Without a probe, the pod is ready before nginx listens.
    web_pod["spec"]["containers"][0]["startupProbe"] = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 600}
    core.create_namespaced_pod(NAMESPACE, web_pod)
    wait_until_ready(core, "box")
    wait_until_ready(core, "web")


def tearDownModule() -> None:
    client.CoreV1Api().delete_namespace(NAMESPACE)


class RunningPodTest(unittest.TestCase):
    def setUp(self) -> None:
        self.core = client.CoreV1Api()

    def exec_in_box(self, *command: str, **overrides: Any) -> Any:
        options = {"command": list(command), "stderr": True, "stdin": False, "stdout": True, "tty": False} | overrides
        return stream(client.CoreV1Api().connect_get_namespaced_pod_exec, "box", NAMESPACE, **options)

    def test_exec_returns_output(self) -> None:
        self.assertEqual(set(self.exec_in_box("sh", "-c", "echo out; echo err >&2; echo more").split()), {"out", "err", "more"})

    def test_exec_interactive_shell(self) -> None:
        shell = self.exec_in_box("sh", stdin=True, _preload_content=False)
        for line, output in (("echo a\n", "a"), ("echo $((6 * 7))\n", "42")):
            shell.write_stdin(line)
            self.assertEqual(shell.readline_stdout(timeout=DEADLINE_SECONDS), output)
        shell.write_stdin("echo wrong >&2\n")
        self.assertEqual(shell.readline_stderr(timeout=DEADLINE_SECONDS), "wrong")
        shell.write_stdin("exit 3\n")
        shell.run_forever(timeout=DEADLINE_SECONDS)
        self.assertEqual(shell.returncode, 3)

    def test_exec_with_resized_terminal(self) -> None:
        shell = self.exec_in_box("sh", stdin=True, tty=True, _preload_content=False)
        shell.write_channel(4, json.dumps({"Width": 101, "Height": 42}))
        shell.write_stdin("until stty size | grep '42 101'; do sleep 0.1; done; exit\n")
        shell.run_forever(timeout=DEADLINE_SECONDS)
        self.assertEqual(shell.returncode, 0)
        self.assertIn("42 101", shell.read_all())

    def test_copy_files_to_and_from_pod(self) -> None:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            entry = tarfile.TarInfo("copied")
            entry.size = 300_000
            tar.addfile(entry, io.BytesIO(bytes(range(250)) * 1200))
        copy = self.exec_in_box("tar", "xf", "-", "-C", "/tmp", stdin=True, binary=True, _preload_content=False)
        copy.write_stdin(archive.getvalue())
        copy.close_channel(0)
        copy.run_forever(timeout=DEADLINE_SECONDS)
        self.assertEqual(copy.returncode, 0)
        content = self.exec_in_box("cat", "/tmp/copied", binary=True)
        self.assertEqual(content, bytes(range(250)) * 1200)

    def test_attach_to_container(self) -> None:
        self.core.create_namespaced_pod(NAMESPACE, new_pod("heard", "busybox", "sh", "-c", "while sleep 0.2; do echo on; done"))
        wait_until_ready(self.core, "heard")
        attach_stream = stream(
            self.core.connect_get_namespaced_pod_attach, "heard", NAMESPACE, stdout=True, _preload_content=False
        )
        self.assertEqual(attach_stream.readline_stdout(timeout=DEADLINE_SECONDS), "on")
        attach_stream.close()

    def test_port_forward(self) -> None:
        port_forward = portforward(self.core.connect_get_namespaced_pod_portforward, "web", NAMESPACE, ports="80")
        connection = http.client.HTTPConnection("127.0.0.1", 80)
        connection.sock = port_forward.socket(80)
        connection.request("GET", "/", headers={"Host": "web", "Connection": "close"})
        self.assertIn(b"WELCOME TO NGINX", connection.getresponse().read())
        self.assertIsNone(port_forward.error(80))
        port_forward = portforward(self.core.connect_get_namespaced_pod_portforward, "web", NAMESPACE, ports="81")
        port_forward.socket(81).settimeout(DEADLINE_SECONDS)
        self.assertEqual(port_forward.socket(81).recv(100), b"")
        self.assertIn("refused", port_forward.error(81))

    def test_read_and_follow_logs(self) -> None:
        read_log = self.core.read_namespaced_pod_log
        # Following comes first, because it waits until the container has written both lines.
        log_lines = watch.Watch().stream(read_log, name="box", namespace=NAMESPACE)
        self.assertEqual([next(log_lines), next(log_lines)], ["one", "two"])
        self.assertEqual(read_log("box", NAMESPACE), "one\ntwo\n")
        self.assertEqual(read_log("box", NAMESPACE, tail_lines=1, container="main"), "two\n")
        self.assertRegex(read_log("box", NAMESPACE, timestamps=True, limit_bytes=20), r"^\d{4}-\d\d-\d\dT")

    def test_job_completes(self) -> None:
        batch = client.BatchV1Api()
        template = {"spec": new_pod("", "busybox", "sh", "-c", "echo 3.14", restartPolicy="Never")["spec"]}
        batch.create_namespaced_job(NAMESPACE, {"metadata": {"name": "pi"}, "spec": {"template": template}})
        watcher = watch.Watch()
        for event in watcher.stream(batch.list_namespaced_job, NAMESPACE, timeout_seconds=DEADLINE_SECONDS):
            if event["object"].status.succeeded:
                watcher.stop()
        pods = self.core.list_namespaced_pod(NAMESPACE, label_selector="job-name=pi").items
        self.assertEqual([item.status.phase for item in pods], ["Succeeded"])
        self.assertEqual(self.core.read_namespaced_pod_log(pods[0].metadata.name, NAMESPACE), "3.14\n")

    def test_evict_pod(self) -> None:
        self.core.create_namespaced_pod(NAMESPACE, new_pod("moved", "busybox", "sleep", "1000000"))
        # The watch starts at this version, because the pod may be deleted before the watch is open.
        version = wait_until_ready(self.core, "moved").metadata.resource_version
        self.core.create_namespaced_pod_eviction("moved", NAMESPACE, client.V1Eviction(metadata={"name": "moved"}))
        watcher = watch.Watch()
        filters = {"field_selector": "metadata.name=moved", "resource_version": version, "timeout_seconds": DEADLINE_SECONDS}
        for event in watcher.stream(self.core.list_namespaced_pod, NAMESPACE, **filters):
            if event["type"] == "DELETED":
                watcher.stop()
                return
        self.fail("the evicted pod still exists")

    def test_patch_node(self) -> None:
        node = self.core.list_node().items[0].metadata.name
        labels = {"metadata": {"labels": {"tests/mark": "yes"}}}
        self.assertEqual(self.core.patch_node(node, labels).metadata.labels["tests/mark"], "yes")
        self.core.patch_node(node, {"metadata": {"labels": {"tests/mark": None}}, "spec": {"unschedulable": True}})
        node_object = self.core.patch_node(node, {"spec": {"unschedulable": None}})
        self.assertEqual((node_object.metadata.labels.get("tests/mark"), node_object.spec.unschedulable), (None, None))

    def test_node_metrics(self) -> None:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not (items := utils.get_nodes_metrics(client.ApiClient())["items"]):
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)
        self.assertGreater(utils.parse_quantity(items[0]["usage"]["memory"]), 0)


if __name__ == "__main__":
    unittest.main()
