"""Finds the kinds that both servers serve, with their schemas and a valid object of each."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.harness.lab import REPO

from comparison.client import RUN, ApiClient

DIRECTORY = Path(__file__).parent
# The samples of the unit tests. The top-level fields in samples.json of this directory replace theirs.
UNIT_TEST_SAMPLES = REPO / "agent/api/resources/src/kinds/samples.json"


@dataclass
class Kind:
    api_version: str
    name: str
    plural: str
    is_namespaced: bool
    verbs: list[str]
    subresources: list[str]
    schema: Any
    # The schemas to which `schema` refers, by name.
    components: Any
    # JSON text, in which $NAME and $NUMBER distinguish the objects, and $HOME is their namespace.
    sample: str
    # The CustomResourceDefinition of a custom kind.
    definition: Any = None

    @property
    def namespace(self) -> str:
        """Each kind has its own namespace, so that quotas and limit ranges do not affect other kinds."""
        return f"{RUN}-{self.plural}-{self.api_version.replace('/', '-').replace('.', '-')}"[:63].rstrip("-")

    @property
    def path(self) -> str:
        return f"{api_root(self.api_version)}{f'/namespaces/{self.namespace}' if self.is_namespaced else ''}/{self.plural}"

    def new_object(self, number: int) -> Any:
        text = self.sample.replace("$NAME", f"{RUN}-{number}").replace("$NUMBER", str(number))
        return json.loads(text.replace("$HOME", self.namespace))


def api_root(api_version: str) -> str:
    return "/api/v1" if api_version == "v1" else f"/apis/{api_version}"


def served_versions(client: ApiClient) -> list[str]:
    groups = client.require("GET", "/apis")["groups"]
    versions = [version["groupVersion"] for group in groups for version in group["versions"]]
    # These groups belong to other runs.
    return ["v1", *(version for version in versions if ".example.com/" not in version)]


def load_samples() -> dict[tuple[str, str], str]:
    own = json.loads((DIRECTORY / "samples.json").read_text())
    samples: dict[tuple[str, str], Any] = {}
    for sample in [*json.loads(UNIT_TEST_SAMPLES.read_text()), *own["objects"]]:
        key = sample["apiVersion"], sample["kind"]
        samples[key] = {"metadata": {"name": "$NAME", "labels": {"app": "web"}}, **samples.get(key, {}), **sample}

    def expand(sample: Any) -> str:
        text = json.dumps(sample)
        for name, part in own["parts"].items():
            text = text.replace(f'"{name}"', json.dumps(part))
        return text

    return {key: expand(sample) for key, sample in samples.items()}


def custom_kinds(samples: dict[tuple[str, str], str]) -> list[Kind]:
    kinds: list[Kind] = []
    for definition in json.loads((DIRECTORY / "custom-kinds.json").read_text()):
        spec = definition["spec"]
        version, names = spec["versions"][0], spec["names"]
        key = f"{spec['group']}/{version['name']}", names["kind"]
        verbs, subresources = ["create", "get", "deletecollection"], list(version.get("subresources", []))
        schema, is_namespaced = version["schema"]["openAPIV3Schema"], spec["scope"] == "Namespaced"
        kinds.append(Kind(*key, names["plural"], is_namespaced, verbs, subresources, schema, {}, samples[key], definition))
    return kinds


def discover_kinds(bramble: ApiClient, upstream: ApiClient, selected_names: list[str] | None) -> list[Kind]:
    """Exits if a kind that clients can create has no sample."""
    samples, bramble_versions = load_samples(), served_versions(bramble)
    kinds: list[Kind] = []
    for api_version in (version for version in served_versions(upstream) if version in bramble_versions):
        root = api_root(api_version)
        shared = {resource["name"] for resource in bramble.require("GET", root)["resources"]}
        resources = [resource for resource in upstream.require("GET", root)["resources"] if resource["name"] in shared]
        components: Any = None
        for resource in resources:
            name, plural, verbs = resource["kind"], resource["name"], resource["verbs"]
            if "/" in plural or "create" not in verbs or name not in (selected_names or [name]):
                continue
            if (api_version, name) not in samples:
                sys.exit(f"{api_version} {name} has no sample: add one to {UNIT_TEST_SAMPLES}")
            components = components or upstream.require("GET", f"/openapi/v3{root}")["components"]["schemas"]
            schema = next(schema for key, schema in components.items() if key.endswith(f".{root.rsplit('/')[-1]}.{name}"))
            subresources = [other["name"].split("/")[1] for other in resources if other["name"].startswith(f"{plural}/")]
            sample = samples[api_version, name]
            kinds.append(Kind(api_version, name, plural, resource["namespaced"], verbs, subresources, schema, components, sample))
    kinds += [kind for kind in custom_kinds(samples) if kind.name in (selected_names or [kind.name])]
    if unknown := set(selected_names or []) - {kind.name for kind in kinds}:
        sys.exit(f"the servers have no common kind {', '.join(unknown)}")
    return kinds
