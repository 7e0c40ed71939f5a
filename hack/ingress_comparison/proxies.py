"""Prepares the cluster, runs Traefik next to it, and gives both proxies the objects of a scenario."""

import base64
import hashlib
import http.client
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.harness import lab, upstream
from benchmarks.harness.lab import run_command, run_on_node
from benchmarks.network.ingress import TRAEFIK_PROGRAM
from comparison.client import TIMEOUT_SECONDS

from ingress_comparison import objects
from ingress_comparison.applications import APPLICATIONS, FIRST_APPLICATION_PORT
from ingress_comparison.client_requests import PASSWORD, USER, LabAddresses
from ingress_comparison.generator import FOREIGN_CA, MAIN_HOST, TRUSTED_CA, WILDCARD_HOST, Round
from ingress_comparison.objects import IngressRule, Manifest, MatchRule, Route, RouterSettings, Scenario, manifest

# Traefik only starts its provider if all of these kinds exist.
TRAEFIK_KINDS = (
    *("IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP"),
    *("ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService"),
)
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
TRAEFIK_API_PORT = 8080
# The API gives an Ingress without a class the class `bramble`, which Traefik ignores. So Traefik gets a copy with this class.
COPY_CLASS = "traefik-copy"
POLL_SECONDS = 0.01


def plural(kind: str) -> str:
    return kind.lower() + ("es" if kind.endswith("s") else "s")


def collection_path(item: Manifest) -> str:
    prefix = "api" if item["apiVersion"] == "v1" else "apis"
    return f"/{prefix}/{item['apiVersion']}/namespaces/default/{plural(item['kind'])}"


def object_path(item: Manifest) -> str:
    return f"{collection_path(item)}/{item['metadata']['name']}"


class LanApiClient(lab.ApiClient):
    """Connects to the node directly, because the forwarder does not listen in the network `lan`."""

    def new_connection(self, timeout: float = TIMEOUT_SECONDS) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(lab.node_address(1), 6443, context=self.context, timeout=timeout)


def add_client_addresses() -> LabAddresses:
    addresses = LabAddresses(lab.node_address(1), lab.lan_address(1), member=lab.lan_address(10), visitor=lab.lan_address(20))
    for address in (addresses.member, addresses.visitor):
        run_command("ip", "address", "add", f"{address}/24", "dev", "br0")
    return addresses


def install_definitions(api: LanApiClient) -> None:
    # Older agents do not have this add-on. The definitions below let the comparison show what these agents ignore.
    run_on_node(1, "kube-config", "enable-addon", "traefik", check=False)
    installed = {item["metadata"]["name"] for item in api.request("GET", DEFINITIONS)["items"]}
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1alpha1", "served": True, "storage": True, "schema": schema}]
    for kind in TRAEFIK_KINDS:
        if (name := f"{plural(kind)}.traefik.io") not in installed:
            names = {"kind": kind, "plural": plural(kind)}
            spec = {"group": "traefik.io", "scope": "Namespaced", "names": names, "versions": versions}
            api.request("POST", DEFINITIONS, {"metadata": {"name": name}, "spec": spec})
    run_on_node(1, "kubectl", "wait", "--for=condition=Established", "crd", "--all", f"--timeout={TIMEOUT_SECONDS}s")


def create_secrets(directory: Path) -> list[Manifest]:
    for name in (TRUSTED_CA, FOREIGN_CA):
        (directory / name).mkdir()
        upstream.create_credentials(directory / name)
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", directory / "tls.key"]
    names = ["-subj", f"/CN={MAIN_HOST}", "-addext", f"subjectAltName=DNS:{MAIN_HOST},DNS:{WILDCARD_HOST}"]
    run_command("openssl", "req", "-x509", *key, *names, "-days", 2, "-out", directory / "tls.crt")
    password_hash = base64.b64encode(hashlib.sha1(PASSWORD.encode()).digest()).decode()
    secrets = {
        objects.CERTIFICATE_SECRET: {name: (directory / name).read_text() for name in ("tls.crt", "tls.key")},
        objects.CLIENT_CA_SECRET: {"ca.crt": (directory / TRUSTED_CA / "ca.crt").read_text()},
        objects.USERS_SECRET: {"users": f"{USER}:{{SHA}}{password_hash}\n"},
    }
    return [manifest("Secret", name, stringData=data) for name, data in secrets.items()]


def service_manifests(address: str) -> Generator[Manifest]:
    for application in APPLICATIONS:
        for name in (objects.service_name(application), objects.service_name(application, is_second=True)):
            port = FIRST_APPLICATION_PORT + application
            yield manifest("Service", name, spec={"ports": [{"name": "http", "port": 80, "targetPort": port}]})
            endpoints = [{"addresses": [address], "conditions": {"ready": True}}]
            ports = [{"name": "http", "port": port}]
            endpoint_slice = manifest("EndpointSlice", name, addressType="IPv4", endpoints=endpoints, ports=ports)
            endpoint_slice["metadata"]["labels"] = {"kubernetes.io/service-name": name}
            yield endpoint_slice


def single_host_ingress(name: str, ingress_class: str) -> Manifest:
    """An Ingress for a host to which no request is sent."""
    rule = IngressRule(f"{name}.invalid", "/", "Prefix")
    return objects.ingress_manifest(name, Route(0, rule), rule, ingress_class)


def marker_manifests(name: str, ingress_class: str) -> list[Manifest]:
    """An object of each kind that scenarios have. Watches keep the order of a kind, so a marker follows the earlier changes."""
    route = Route(0, MatchRule((f"Host(`route.{name}.invalid`)",)), settings=RouterSettings(tls_option=name))
    return [
        manifest("TLSOption", name, spec={"minVersion": "VersionTLS12"}),
        manifest("Middleware", name, spec={"addPrefix": {"prefix": "/marker"}}),
        objects.ingress_route_manifest(name, [route]),
        single_host_ingress(name, ingress_class),
    ]


def has_traefik_applied(marker: str) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", TRAEFIK_API_PORT, timeout=TIMEOUT_SECONDS)) as connection:
        try:
            connection.request("GET", "/api/rawdata")
            response = connection.getresponse()
        except ConnectionError:
            return False
        config: dict[str, Any] = json.load(response) if response.status == 200 else {}
    routers = {name: router for name, router in config.get("routers", {}).items() if f"{marker}.invalid" in router["rule"]}
    return (
        {name.partition("@")[2] for name in routers} == {"kubernetes", "kubernetescrd"}
        and objects.qualified_name(marker) in config.get("middlewares", {})
        # The API does not list TLSOptions, but a router reports an option that is missing.
        and not any(marker in error for router in routers.values() for error in router.get("error", []))
    )


def traefik_arguments(current_round: Round, address: str) -> list[str]:
    """The entry points and providers are those of k3s, except that Traefik writes no status."""
    arguments = [
        f"--entryPoints.web.address={address}:80",
        f"--entryPoints.websecure.address={address}:443",
        "--entryPoints.websecure.http.tls=true",
        "--providers.kubernetesCRD",
        "--providers.kubernetesCRD.allowEmptyServices=true",
        "--providers.kubernetesIngress",
        "--providers.kubernetesIngress.allowEmptyServices=true",
        "--providers.providersThrottleDuration=0",
        f"--entryPoints.traefik.address=127.0.0.1:{TRAEFIK_API_PORT}",
        "--api.insecure=true",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
    ]
    if current_round.redirects_to_https:
        arguments.append("--entryPoints.web.http.redirections.entryPoint.to=websecure")
    if current_round.has_default_middlewares:
        middleware = objects.qualified_name(objects.ALL_SITES_MIDDLEWARE)
        arguments += [f"--entryPoints.{name}.http.middlewares={middleware}" for name in ("web", "websecure")]
    if current_round.has_classless_ingresses:
        arguments.append(f"--providers.kubernetesIngress.ingressClass={COPY_CLASS}")
    return arguments


def annotate_ingress_class(current_round: Round) -> None:
    annotations = {
        "redirect-to-https": current_round.redirects_to_https and "true",
        "default-middlewares": current_round.has_default_middlewares and objects.qualified_name(objects.ALL_SITES_MIDDLEWARE),
        "classless-ingresses": current_round.has_classless_ingresses and "traefik",
    }
    changes = [f"bramble.io/{name}={value}" if value else f"bramble.io/{name}-" for name, value in annotations.items()]
    run_on_node(1, "kubectl", "annotate", "--overwrite", "ingressclass", "bramble", *changes)


class ProxyPair:
    """Bramble's ingress and Traefik, which watch the same API."""

    def __init__(self, addresses: LabAddresses, directory: Path) -> None:
        self.addresses, self.directory, self.api = addresses, directory, LanApiClient()
        self.agent_socket = f"/proc/{run_on_node(1, '--pid').strip()}/root/run/bramble/agent.sock"
        self.created: list[Manifest] = []
        self.marker_count = 0
        install_definitions(self.api)
        # Without any Ingress, the node would close its ports between two scenarios.
        permanent_ingress = single_host_ingress("permanent", "traefik")
        # Without a default certificate, Traefik would generate an RSA key after each change.
        store = manifest("TLSStore", "default", spec={"defaultCertificate": {"secretName": objects.CERTIFICATE_SECRET}})
        for item in (*create_secrets(directory), *service_manifests(addresses.traefik), store, permanent_ingress):
            self.api.request("POST", collection_path(item), item)
        kubeconfig = (lab.CLUSTER.directory / "kubeconfig").read_text()
        (directory / "kubeconfig").write_text(re.sub(r"127\.0\.0\.1:\d+", f"{addresses.bramble}:6443", kubeconfig))

    @contextmanager
    def running_round(self, current_round: Round) -> Generator[Callable[[Scenario], None]]:
        """Yields a function that replaces the scenario, and returns when both proxies serve the new one."""
        annotate_ingress_class(current_round)
        command = [TRAEFIK_PROGRAM, *traefik_arguments(current_round, self.addresses.traefik)]
        log, environment = self.directory / "traefik.log", {"KUBECONFIG": str(self.directory / "kubeconfig")}
        with log.open("w") as output:
            traefik = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=output, stderr=output)

        def apply_scenario(scenario: Scenario) -> None:
            self.marker_count += 1
            marker = f"marker{self.marker_count}"
            classes = (None, COPY_CLASS) if current_round.has_classless_ingresses else ("traefik",)
            items = {object_path(item): item for name in classes for item in scenario.manifests(name)}
            self.replace_objects([*items.values(), *marker_manifests(marker, classes[-1])])
            self.wait_until_node_caught_up()
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not has_traefik_applied(marker):
                if traefik.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"Traefik has not applied the objects: {log.read_text()[-2000:]}")
                time.sleep(POLL_SECONDS)

        try:
            yield apply_scenario
        finally:
            traefik.kill()
            traefik.wait()

    def replace_objects(self, items: list[Manifest]) -> None:
        """Creates all objects anew, so that the order of their creation does not depend on earlier scenarios."""
        with closing(self.api.new_connection()) as connection:
            for item in self.created:
                self.api.request("DELETE", object_path(item), connection=connection)
            for item in items:
                self.api.request("POST", collection_path(item), item, connection)
        self.created = items

    def wait_until_node_caught_up(self) -> None:
        """The agent answers as soon as all its parts have applied the current revision, or after the timeout."""
        body = json.dumps({"timeoutSeconds": TIMEOUT_SECONDS})
        with closing(http.client.HTTPConnection("agent")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(2 * TIMEOUT_SECONDS)
            connection.sock.connect(self.agent_socket)
            connection.request("POST", "/catch-up", body, {"Content-Type": "application/json"})
            result = json.loads(connection.getresponse().read().splitlines()[-1])
        if "done" not in result or "applied" not in result["done"]["parts"]["ingress"]:
            log = (lab.CLUSTER.directory / "n1.log").read_text()
            sys.exit(f"the node has not applied the objects: {result}\nthe end of its log:\n{log[-2000:]}")
