"""A CSI driver and its registrar. A volume is a directory in /nas, which all nodes share, or a loop device of a file there.
With the attribute `share`, it is an NFS or SMB share, which the node's own `mount` mounts. That needs `hostPID`.

Each call that changes a volume is appended to /nas/NODE.calls. `NodePublishVolume` fails for a volume with the attribute `error`.
These files in /nas cause other faults:

VOLUME.hang   `NodePublishVolume` mounts, and then does not return
VOLUME.full   `NodeExpandVolume` fails, with another text each time
VOLUME.gone   calls that unmount do so, and then return `NOT_FOUND`
NODE.busy     calls that unmount fail
"""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from rpc import Message, Method, NotFoundError, start_server

NAME = "test.bramble.io"
NODE = os.environ["NODE"]
STORAGE = Path("/nas")
KUBELET = Path("/var/lib/kubelet")
STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME = 1, 2, 3


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def is_mounted(path: Path) -> bool:
    return f" {path} " in Path("/proc/self/mountinfo").read_text()


def bind_mount(source: Path, target: Path) -> None:
    if not is_mounted(target):
        run("mount", "--bind", source, target)


def find_loop_device(volume: str) -> str:
    return run("losetup", "--noheadings", "--output", "NAME", "--associated", STORAGE / f"{volume}.img")


def volume_directory(request: Message) -> Path:
    directory = STORAGE / request["volume_id"]
    directory.mkdir(exist_ok=True)
    return directory


def mount_share(share: str, request: Message) -> None:
    mount, target = request["volume_capability"]["mount"], Path(request["staging_target_path"])
    options = mount["mount_flags"] + [f"{key}={value}" for key, value in request.get("secrets", {}).items()]
    if not is_mounted(target):
        run("nsenter", "--target=1", "--mount", "--net", "mount", "-t", mount["fs_type"], "-o", ",".join(options), share, target)


def stage(request: Message) -> None:
    volume = request["volume_id"]
    if share := request["volume_context"].get("share"):
        mount_share(share, request)
    elif "mount" in request["volume_capability"]:
        bind_mount(volume_directory(request), Path(request["staging_target_path"]))
    elif not find_loop_device(volume):
        run("losetup", "--find", STORAGE / f"{volume}.img")


def publish(request: Message) -> None:
    volume, target = request["volume_id"], Path(request["target_path"])
    if error := request["volume_context"].get("error"):
        raise RuntimeError(error)
    if "block" in request["volume_capability"]:
        target.touch()
        bind_mount(Path(find_loop_device(volume)), target)
    else:
        target.mkdir(exist_ok=True)
        bind_mount(Path(request.get("staging_target_path") or volume_directory(request)), target)
    while (STORAGE / f"{volume}.hang").exists():
        time.sleep(0.1)


def expand(request: Message) -> None:
    if (STORAGE / f"{request['volume_id']}.full").exists():
        raise RuntimeError(f"the pool is full at {time.time()}")


def unmount(request: Message) -> None:
    if (STORAGE / f"{NODE}.busy").exists():
        raise RuntimeError("the target is busy")
    if is_mounted(Path(request["path"])):
        run("umount", request["path"])
    if (STORAGE / f"{request['volume_id']}.gone").exists():
        raise NotFoundError("no such volume")


def unstage(request: Message) -> None:
    unmount(request)
    if device := find_loop_device(request["volume_id"]):
        run("losetup", "--detach", device)


def read_statistics(request: Message) -> Message:
    used = sum(file.stat().st_size for file in Path(request["path"]).glob("*"))
    return {"usage": [{"unit": 1, "total": 1000, "used": used, "available": 1000 - used}]}


def logged(name: str, request_type: str, function: Callable[[Message], None]) -> tuple[str, Method]:
    def log_and_call(request: Message) -> Message:
        with (STORAGE / f"{NODE}.calls").open("a") as log:
            log.write(json.dumps({"method": name, **request}) + "\n")
        function(request)
        return {}

    return name, (request_type, "Empty", log_and_call)


def print_status(status: Message) -> Message:
    print(status, flush=True)
    return {}


def main() -> None:
    info = {"node_id": f"id-{NODE}", "max_volumes_per_node": 3, "accessible_topology": {"segments": {f"{NAME}/rack": NODE}}}
    capabilities = [{"rpc": {"type": value}} for value in (STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME)]
    methods: dict[str, Method] = {
        "NodeGetInfo": ("Empty", "NodeInfo", lambda _: info),
        "NodeGetCapabilities": ("Empty", "NodeCapabilities", lambda _: {"capabilities": capabilities}),
        "NodeGetVolumeStats": ("PathRequest", "VolumeStats", read_statistics),
    }
    changes = [
        logged("NodeStageVolume", "StageRequest", stage),
        logged("NodePublishVolume", "PublishRequest", publish),
        logged("NodeExpandVolume", "ExpandRequest", expand),
        logged("NodeUnpublishVolume", "PathRequest", unmount),
        logged("NodeUnstageVolume", "PathRequest", unstage),
    ]
    endpoint = KUBELET / "plugins/test.sock"
    driver = start_server(endpoint, "csi.v1.Node", methods | dict(changes))
    plugin = {"type": "CSIPlugin", "name": NAME, "endpoint": str(endpoint), "supported_versions": ["1.0.0"]}
    registration: dict[str, Method] = {
        "GetInfo": ("Empty", "PluginInfo", lambda _: plugin),
        "NotifyRegistrationStatus": ("RegistrationStatus", "Empty", print_status),
    }
    registrar = start_server(KUBELET / f"plugins_registry/{NAME}-reg.sock", "pluginregistration.Registration", registration)
    for server in (driver, registrar):
        server.wait_for_termination()


main()
