"""Serves resource metrics and external metrics on 127.0.0.1, as metrics-server and KEDA do in a cluster."""

import json
import ssl
import tempfile
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from benchmarks.harness.upstream import create_credentials

from comparison.client import JSON, wait_until
from comparison.controllers.cluster import Cluster
from comparison.controllers.objects import Json, is_running, name_of, timestamp

RESOURCE_GROUP, EXTERNAL_GROUP, VERSION = "metrics.k8s.io", "external.metrics.k8s.io", "v1beta1"
EXTERNAL_METRIC = "queue"
RESOURCES = {
    RESOURCE_GROUP: {"name": "pods", "kind": "PodMetrics"},
    EXTERNAL_GROUP: {"name": EXTERNAL_METRIC, "kind": "ExternalMetricValueList"},
}


class FakeMetricsApi(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(("127.0.0.1", 0), MetricsHandler)
        self.cluster = cluster
        # By namespace: the value of the external metric, and also the millicores and MiB that the running pods share.
        # A namespace without a load has no metrics.
        self.loads: dict[str, int | None] = {}
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.TemporaryDirectory() as directory:
            create_credentials(Path(directory))
            context.load_cert_chain(f"{directory}/server.crt", f"{directory}/server.key")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def register(self) -> None:
        self.cluster.start_task(self.serve_forever)
        self.cluster.create("Service", "default", "metrics", {"spec": {"type": "ExternalName", "externalName": "127.0.0.1"}})
        service = {"namespace": "default", "name": "metrics", "port": self.server_port}
        spec = {"service": service, "insecureSkipTLSVerify": True, "groupPriorityMinimum": 100, "versionPriority": 100}
        for group in RESOURCES:
            self.cluster.create("APIService", "", f"{VERSION}.{group}", {"spec": {**spec, "group": group, "version": VERSION}})
        paths = [f"/apis/{group}/{VERSION}/namespaces/default/{resource['name']}" for group, resource in RESOURCES.items()]
        wait_until("the metrics are served", lambda: all(self.cluster.send("GET", path).is_accepted for path in paths))

    def answer(self, path: str) -> Json | None:
        match path.strip("/").split("/"):
            case ["apis", group, _]:
                resource = {**RESOURCES[group], "singularName": "", "namespaced": True, "verbs": ["get", "list"]}
                return {
                    "apiVersion": "v1",
                    "kind": "APIResourceList",
                    "groupVersion": f"{group}/{VERSION}",
                    "resources": [resource],
                }
            case ["apis", group, _, "namespaces", namespace, "pods"]:
                return {"apiVersion": f"{group}/{VERSION}", "kind": "PodMetricsList", "items": self.pod_metrics(namespace)}
            case ["apis", group, _, "namespaces", namespace, name]:
                load = self.loads.get(namespace)
                items: list[Json] = [{"metricName": name, "timestamp": timestamp(), "value": str(load)}] if load else []
                return {"apiVersion": f"{group}/{VERSION}", "kind": "ExternalMetricValueList", "items": items}
            case _:
                return None

    def pod_metrics(self, namespace: str) -> list[Json]:
        load, pods = self.loads.get(namespace), list(filter(is_running, self.cluster.caches[namespace].items("Pod")))
        if not load or not pods:
            return []
        usage = {"cpu": f"{load // len(pods)}m", "memory": f"{load // len(pods)}Mi"}
        sample = {"timestamp": timestamp(), "window": "1s", "containers": [{"name": "c", "usage": usage}]}
        return [{"metadata": {"namespace": namespace, "name": name_of(pod)}, **sample} for pod in pods]


class MetricsHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        # The connections break when the API server is killed.
        with suppress(OSError):
            super().handle()

    def do_GET(self) -> None:
        assert isinstance(self.server, FakeMetricsApi)
        answer = self.server.answer(urlsplit(self.path).path)
        body = json.dumps(answer).encode()
        self.send_response(200 if answer else 404)
        self.send_header("Content-Type", JSON)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Keeps the requests out of the report."""
