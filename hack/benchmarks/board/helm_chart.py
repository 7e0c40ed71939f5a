"""Generates and installs a chart with large CustomResourceDefinitions, as operators have them."""

import json
import os
import random
import subprocess
import time
from pathlib import Path
from typing import Any

from benchmarks.board.connection import STEP_TIMEOUT, NodeApi, StepError, entered_lan, retry_until_true
from benchmarks.harness import lab

HELM = lab.REPO / "out/clients/helm"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
GROUP = "bench.example.com"
# The number of fields in each definition. A field has about 200 bytes, and the large definitions stand for those that embed a pod
# template.
FIELD_COUNTS = (2400, 2400, 1800, 1200, 900, 600, 300, 200, 100, 100)
FIELDS_PER_OBJECT = 10
VOCABULARY = "the reference to Secret that contains credentials of issuer is used when policy selects target namespace"
LEAF_SCHEMAS: list[dict[str, Any]] = [
    {"type": "string", "maxLength": 253},
    {"type": "integer", "format": "int32", "minimum": 0},
    {"type": "boolean", "default": False},
    {"type": "string", "enum": ["Always", "IfNotPresent", "Never"]},
    {"type": "object", "additionalProperties": {"type": "string"}},
    {"type": "array", "items": {"type": "string"}},
]


def generate_schema(field_count: int, generator: random.Random) -> dict[str, Any]:
    """The count includes the described field itself."""
    description = {"description": " ".join(generator.choices(VOCABULARY.split(), k=20))}
    if field_count == 1:
        return generator.choice(LEAF_SCHEMAS) | description
    counts = [(field_count - 1 + number) // FIELDS_PER_OBJECT for number in range(FIELDS_PER_OBJECT)]
    properties = {f"field{number}": generate_schema(count, generator) for number, count in enumerate(counts) if count}
    return {"type": "object", "properties": properties} | description


def generate_definition(number: int) -> dict[str, Any]:
    schema = {"type": "object", "properties": {"spec": generate_schema(FIELD_COUNTS[number], random.Random(number))}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"parts{number}.{GROUP}", "labels": {"chart": "operator"}},
        "spec": {
            "group": GROUP,
            "scope": "Namespaced",
            "names": {"plural": f"parts{number}", "kind": f"Part{number}"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }


def write_chart(directory: Path) -> None:
    files: dict[str, Any] = {"Chart.yaml": {"apiVersion": "v2", "name": "operator", "version": "1.0.0"}}
    for number in range(len(FIELD_COUNTS)):
        metadata = {"metadata": {"name": f"part-{number}"}}
        files[f"crds/{number}.yaml"] = generate_definition(number)
        files[f"templates/part-{number}.yaml"] = {"apiVersion": f"{GROUP}/v1", "kind": f"Part{number}"} | metadata
        files[f"templates/config-{number}.yaml"] = {"apiVersion": "v1", "kind": "ConfigMap"} | metadata
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(json.dumps(content))


def run_helm(api: NodeApi, *arguments: str | Path) -> None:
    command = [HELM, "--kubeconfig", api.write_kubeconfig(), *arguments]
    # The user's proxy settings and caches must not apply.
    environment = {"PATH": os.defpath, "HOME": str(lab.CLUSTER.directory / "helm")}
    try:
        with entered_lan():
            result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=STEP_TIMEOUT)
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"waited {STEP_TIMEOUT} s for helm {arguments[0]}") from None
    if result.returncode:
        raise StepError(f"helm {arguments[0]}: {result.stderr[-300:]}")


def measure_install(api: NodeApi) -> float:
    """Returns seconds, and removes the release and its definitions again."""
    chart = lab.CLUSTER.directory / "chart"
    if not chart.exists():
        write_chart(chart)
    start_time = time.monotonic()
    run_helm(api, "install", "operator", chart)
    seconds = time.monotonic() - start_time
    run_helm(api, "uninstall", "operator")
    definitions = f"{DEFINITIONS}?labelSelector=chart=operator"
    api.request("DELETE", definitions)
    retry_until_true("the deletion of the definitions", lambda: not api.request("GET", definitions)["items"], interval=1)
    return seconds
