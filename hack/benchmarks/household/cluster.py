"""Fills a cluster with a household, and runs the steps of operations in it."""

import json
import os
import shlex
import subprocess
import sys
import tempfile
import time

from benchmarks.board.helm_chart import HELM
from benchmarks.harness import lab
from benchmarks.household import contents, operations

NODES = range(1, 5)
REST_SERVER = lab.REPO / "out/tools/restic-rest-server"
STEP_TIMEOUT_SECONDS = 600
# The files that the node outside the cluster needs. Each node sees the directory of the cluster's programs at this path.
SHARED_DIRECTORY = "/usr/lib/bramble/shared"
BLOCK_BYTES = 512


class StepError(Exception):
    """A step has failed."""


class HouseholdCluster:
    """Three nodes with a household, and a fourth node in no cluster."""

    def __init__(self, household: contents.Household) -> None:
        self.household = household
        # The laptop shares this directory with node 1.
        self.home = lab.node_file(1, "/root")
        self.variables: dict[str, object] = {
            "laptop": lab.lan_address(1),
            "free_address": lab.lan_address(240),
            "shared": SHARED_DIRECTORY,
            "namespace": household.namespaces[0],
            "pod_count": 2 * len(household.namespaces) + 1,
            "movable_pod_count": len(household.namespaces),
        } | {f"node{node}": lab.node_address(node) for node in (1, 2, 3)}

    def laptop_command(self, line: str) -> list[str]:
        """kubectl and Helm run outside the nodes, so their own processor time and memory do not count."""
        browser = "curl -fsS --compressed -o /dev/null --cacert ca.crt -H @token-header -H 'Accept: text/html'"
        browse = f'browse() {{ path=$1; shift; {browser} "$@" https://{lab.node_address(1)}:8080$path; }}'
        path = f"PATH={lab.CLUSTER.directory / 'bin'}:{HELM.parent}:{os.defpath}"
        script = f"cd {shlex.quote(str(self.home))}; {browse}; {line}"
        return lab.in_lan("env", "-i", path, f"HOME={self.home / 'laptop'}", "KUBECONFIG=kubeconfig", "sh", "-c", script)

    def to_command(self, step: str) -> list[str]:
        place, _, line = step.partition(": ")
        node = [str(lab.REPO / "hack/node"), "--name", lab.CLUSTER.name]
        if place == "laptop":
            return self.laptop_command(line)
        if place == "lab":
            return [*node, *line.split()]
        number, line = (place, line) if place.isdigit() else ("1", step)
        return [*node, number, "sh", "-c", f"cd; {line}"]

    def run_step(self, step: str) -> int:
        """Returns the bytes that the step's own processes have written on a node."""
        if step.startswith("until: "):
            return self.repeat_step(step.removeprefix("until: "))
        command = ["timeout", str(STEP_TIMEOUT_SECONDS), *self.to_command(step.format(**self.variables))]
        with tempfile.TemporaryFile() as errors:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            if process.returncode:
                errors.seek(0)
                raise StepError(f"{step}: exit code {process.returncode}: {errors.read().decode(errors='replace')[-500:]}")
        return 0 if step.startswith("laptop: ") else usage.ru_oublock * BLOCK_BYTES

    def repeat_step(self, step: str) -> int:
        deadline = time.monotonic() + STEP_TIMEOUT_SECONDS
        while True:
            try:
                return self.run_step(step)
            except StepError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(2)

    def run_steps(self, *steps: str) -> None:
        for step in steps:
            self.run_step(step)

    def write_files(self) -> None:
        household, size = self.household, self.household.size
        contents.write_manifests(self.home / "household.yaml", household.draw_objects())
        contents.write_manifests(self.home / "apps.yaml", household.draw_stopped_sites(size.new_applications))
        contents.write_manifests(self.home / "photos.yaml", [contents.claim("photos", node="node1")])
        contents.write_files(self.home / "photos", household.draw_files(size.photos))
        household.write_chart(self.home / "chart")
        household.write_image_archive(self.home / "large.tar", ["large"], size.image_files)
        household.write_image_archive(self.home / "images.tar", household.draw_names(size.loaded_images), 10)

    def fill_volumes(self) -> None:
        for volume in lab.ApiClient().request("GET", "/api/v1/persistentvolumes")["items"]:
            is_photos = volume["spec"]["claimRef"]["name"] == "photos"
            files = self.household.draw_files(self.household.size.photos if is_photos else contents.FILES_PER_APPLICATION)
            contents.write_files(lab.node_file(1, volume["spec"]["local"]["path"]), files)

    def sign_in_laptop(self) -> None:
        self.run_steps(
            # The laptop has no multicast DNS.
            "kube-config kubeconfig --print --name benchmark | sed s/bramble.local/{node1}/ > kubeconfig",
            "cp /var/lib/bramble/pki/ca.crt .",
            "echo Authorization: Bearer $(kubectl create token viewer --duration 24h) > token-header",
        )

    def set_up(self) -> None:
        print(f"setting up {self.household.size}", file=sys.stderr, flush=True)
        self.write_files()
        self.run_steps(
            "lab: 4 --start",
            "mkdir {shared}",
            "kube-config certificates home-ca",
            "kubectl create serviceaccount viewer",
            "kubectl create clusterrolebinding viewer --clusterrole cluster-admin --serviceaccount default:viewer",
            "kubectl apply -f household.yaml",
            "kube-config load images.tar",
            operations.PODS_RUN,
        )
        self.fill_volumes()
        self.sign_in_laptop()
        self.run_steps("until: kube-config volume verify", "until: kube-config info --json | grep Deployment/default/")
        self.find_names()

    def make_backups(self) -> None:
        nas = f"{lab.lan_address(1)}:8000"
        server = lab.in_lan(REST_SERVER, "--no-auth", "--path", lab.CLUSTER.directory / "nas", "--listen", nas)
        subprocess.Popen(server, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.run_steps(
            f"until: laptop: curl {nas}",
            f"kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)",
            "kube-config auto-backup key | tee recovery-key.txt > {shared}/recovery-key.txt",
            "kube-config backup --volumes {shared}/volumes.backup --yes",
            "4: cp -r {shared}/. .",
        )

    def find_names(self) -> None:
        """Adds the variables whose values the cluster chooses."""
        pods = lab.ApiClient().request("GET", "/api/v1/namespaces/default/pods?labelSelector=app=journal")
        self.variables["pod"] = pods["items"][0]["metadata"]["name"]
        problems = json.loads(lab.run_on_node(1, "kube-config", "info", "--json"))["clusterProblems"]["problems"]
        self.variables["problem"] = next(problem["id"] for problem in problems if problem["id"].startswith("Deployment/default/"))
