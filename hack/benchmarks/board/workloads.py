"""The objects that the benchmarks of boards create, and the states that they wait for."""

from typing import Any

from benchmarks.board.connection import NodeApi

CORE_API = "/api/v1/namespaces/default"
PODS = f"{CORE_API}/pods"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
INGRESSES = "/apis/networking.k8s.io/v1/namespaces/default/ingresses"


def web_pod_spec() -> dict[str, Any]:
    probe = {"tcpSocket": {"port": 80}}
    container = {
        "name": "web",
        "image": "bramble/web",
        "imagePullPolicy": "IfNotPresent",
        "ports": [{"name": "http", "containerPort": 80}],
        "env": [{"name": f"SETTING_{number}", "value": f"value-{number}"} for number in range(5)],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
        "readinessProbe": probe | {"periodSeconds": 1},
        "livenessProbe": probe,
    }
    return {"containers": [container]}


def shell_pod_spec(script: str, image: str = "busybox") -> dict[str, Any]:
    container = {"name": "main", "image": image, "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script]}
    return {"terminationGracePeriodSeconds": 0, "containers": [container]}


def deployment(name: str, pod_spec: dict[str, Any], replicas: int = 1) -> dict[str, Any]:
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": pod_spec}
    return {"metadata": {"name": name}, "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}}


def service(name: str) -> dict[str, Any]:
    return {"metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}}


def ingress(name: str, host: str) -> dict[str, Any]:
    """Leads all paths of the host to the Service of the same name."""
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    return {"metadata": {"name": name}, "spec": {"rules": [{"host": host, "http": {"paths": [path]}}]}}


def add_volume(pod_spec: dict[str, Any], path: str, volume: dict[str, Any]) -> None:
    pod_spec.setdefault("volumes", []).append(volume)
    pod_spec["containers"][0].setdefault("volumeMounts", []).append({"name": volume["name"], "mountPath": path})


def create_application(api: NodeApi, name: str, pod_spec: dict[str, Any]) -> None:
    """Creates a Deployment with a Service, a Secret, and a ConfigMap whose page contains the application's name."""
    metadata = {"metadata": {"name": name}}
    api.request("POST", f"{CORE_API}/configmaps", metadata | {"data": {"index.html": name}})
    api.request("POST", f"{CORE_API}/secrets", metadata | {"stringData": {"password": name}})
    api.request("POST", f"{CORE_API}/services", service(name))
    add_volume(pod_spec, "/var/www/html", {"name": "page", "configMap": {"name": name}})
    add_volume(pod_spec, "/secret", {"name": "secret", "secret": {"secretName": name}})
    api.request("POST", DEPLOYMENTS, deployment(name, pod_spec))


def is_running(pod: Any) -> bool:
    return pod.get("status", {}).get("phase") == "Running"


def is_rolled_out(deployment: Any) -> bool:
    status = deployment.get("status", {})
    counts = {status.get(field) for field in ("replicas", "updatedReplicas", "availableReplicas")}
    return status.get("observedGeneration") == deployment["metadata"]["generation"] and counts == {deployment["spec"]["replicas"]}
