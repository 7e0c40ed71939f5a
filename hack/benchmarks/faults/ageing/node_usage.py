"""Counts what a node holds, from outside of the node."""

import ctypes
import errno
import os
import platform
import re
import struct
from collections import Counter
from contextlib import suppress
from pathlib import Path

from benchmarks.harness import lab

# The subcommands of the processes that run as long as their node.
DAEMONS = ("agent", "forwarder", "ingress")
BPF_SYSTEM_CALLS = {"x86_64": 321, "aarch64": 280, "armv7l": 386}
BPF_MAP_GET_NEXT_KEY, BPF_MAP_GET_FD_BY_ID = 4, 14
# The size of a BPF program's stack, in which the program builds a key.
MAX_KEY_BYTES = 512
FILE_SYSTEMS = ("var", "run", "tmp")
# Files are counted for each directory at this depth, such as /var/lib/bramble/registry.
DIRECTORY_DEPTH = 4


def call_bpf(command: int, attributes: bytes) -> int:
    result = ctypes.CDLL(None, use_errno=True).syscall(BPF_SYSTEM_CALLS[platform.machine()], command, attributes, len(attributes))
    if result < 0:
        raise OSError(ctypes.get_errno(), "cannot read a BPF map")
    return result


def count_bpf_entries(map_id: int) -> int:
    descriptor = call_bpf(BPF_MAP_GET_FD_BY_ID, struct.pack("=I", map_id))
    key, count = ctypes.create_string_buffer(MAX_KEY_BYTES), 0
    try:
        while True:
            previous_key = ctypes.addressof(key) if count else 0
            call_bpf(BPF_MAP_GET_NEXT_KEY, struct.pack("=I4xQQ", descriptor, previous_key, ctypes.addressof(key)))
            count += 1
    except OSError as error:
        if error.errno != errno.ENOENT:
            raise
        return count
    finally:
        os.close(descriptor)


def measure_processes(root: Path) -> Counter[str]:
    usage: Counter[str] = Counter()
    map_ids: set[str] = set()
    for process in (root / "proc").glob("[0-9]*"):
        # A process can end, or close a descriptor, at any time.
        with suppress(FileNotFoundError, ProcessLookupError):
            usage["processes"] += 1
            subcommand = "".join((process / "cmdline").read_text().split("\0")[1:2])
            if subcommand not in (*DAEMONS, "shim"):
                continue
            name = subcommand if subcommand in DAEMONS else "shims"
            memory = (process / "smaps_rollup").read_text()
            usage[f"heap of the {name}, KiB"] += sum(map(int, re.findall(r"^(?:Pss_Anon|SwapPss):\s+(\d+)", memory, re.M)))
            usage["threads"] += len(os.listdir(process / "task"))
            if name in DAEMONS:
                usage[f"PID of the {name}"] = int(process.name)
            for descriptor in (process / "fdinfo").iterdir():
                with suppress(FileNotFoundError):
                    text = descriptor.read_text()
                    usage["descriptors"] += 1
                    usage["inotify watches"] += text.count("inotify wd")
                    map_ids.update(re.findall(r"^map_id:\s+(\d+)", text, re.M))
    for map_id in map_ids:
        usage["BPF map entries"] += count_bpf_entries(int(map_id))
    return usage


def count_files(root: Path) -> Counter[str]:
    # `find` fails if a file is deleted meanwhile.
    paths = lab.run_command("find", *(root / name for name in FILE_SYSTEMS), "-xdev", "-printf", "%h\n", check=False)
    directories = (path.removeprefix(str(root)).split("/")[: DIRECTORY_DEPTH + 1] for path in paths.splitlines())
    return Counter(f"files in {'/'.join(parts)}" for parts in directories)


def measure_node(node: int) -> dict[str, int]:
    init = Path("/proc") / (lab.CLUSTER.directory / f"n{node}/pid").read_text().strip()
    hierarchies = re.findall(r"^\S+ (\S+) cgroup2? ", Path("/proc/self/mounts").read_text(), re.M)
    return {
        **measure_processes(init / "root"),
        **count_files(init / "root"),
        "mounts": (init / "mountinfo").read_text().count("\n"),
        "cgroups": sum(1 for mount in hierarchies for _ in os.walk(f"{mount}/bramble-lab.{lab.CLUSTER.name}.n{node}")),
        "network interfaces": (init / "net/dev").read_text().count(":"),
    }
