"""A device plugin for `test.bramble.io/disk`, whose devices are /dev/loop0 and /dev/loop1. Containers may only read them.

device_plugin.py                 serves; a device is unhealthy while the file /tmp/ID.broken exists
device_plugin.py pod-resources   prints the answer of the pod resources API
"""

import itertools
import json
import sys
import time
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

from rpc import Message, Method, call, start_server

KUBELET = Path("/var/lib/kubelet")
KUBELET_SOCKET = KUBELET / "device-plugins/kubelet.sock"
OWN_SOCKET = KUBELET / "device-plugins/test.sock"
DEVICES = ["loop0", "loop1"]
# What newer and older versions of Go's library send if a program dials a path.
AUTHORITIES = [urllib.parse.quote(str(KUBELET_SOCKET)[1:], safe=""), str(KUBELET_SOCKET)]


def list_and_watch(_: Message) -> Iterator[Message]:
    while True:
        yield {"devices": [{"id": id, "health": "Broken" if Path(f"/tmp/{id}.broken").exists() else "Healthy"} for id in DEVICES]}
        time.sleep(0.5)


def prefer_last(request: Message) -> Message:
    return {"containers": [{"ids": request["containers"][0]["ids"][-1:]}]}


def allocate(request: Message) -> Message:
    (id,) = request["containers"][0]["ids"]
    device = {"host_path": f"/dev/{id}", "container_path": "/dev/disk", "permissions": "r"}
    mount = {"host_path": "/etc/hostname", "container_path": "/firmware", "read_only": True}
    return {"containers": [{"envs": {"DISK": id}, "mounts": [mount], "devices": [device]}]}


def prepare(request: Message) -> Message:
    print("prepared", *request["ids"], flush=True)
    return {}


def serve() -> None:
    options = {"pre_start_required": True, "get_preferred_allocation_available": True}
    methods: dict[str, Method] = {
        "GetDevicePluginOptions": ("Empty", "PluginOptions", lambda _: options),
        "ListAndWatch": ("Empty", "DeviceList", list_and_watch),
        "GetPreferredAllocation": ("DeviceIdsByContainer", "DeviceIdsByContainer", prefer_last),
        "Allocate": ("DeviceIdsByContainer", "Allocation", allocate),
        "PreStartContainer": ("DeviceIds", "Empty", prepare),
    }
    request = {"version": "v1beta1", "endpoint": OWN_SOCKET.name, "resource_name": "test.bramble.io/disk"}
    for authority in itertools.cycle(AUTHORITIES):
        server = start_server(OWN_SOCKET, "v1beta1.DevicePlugin", methods)
        call(KUBELET_SOCKET, authority, "/v1beta1.Registration/Register", ("RegisterRequest", "Empty"), request)
        print("registered as", authority, flush=True)
        # As generic-device-plugin does, it registers again only when its socket is removed.
        while OWN_SOCKET.exists():
            time.sleep(0.2)
        server.stop(0).wait()


if sys.argv[1:] == ["pod-resources"]:
    socket = KUBELET / "pod-resources/kubelet.sock"
    print(json.dumps(call(socket, str(socket), "/v1.PodResourcesLister/List", ("Empty", "PodResourcesList"), {})))
else:
    serve()
