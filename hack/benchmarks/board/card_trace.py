"""Attributes the writes that a node's card receives to the files that own their blocks."""

import fcntl
import os
import re
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

from benchmarks.harness import lab

BLOCK_BYTES = 4096
JOURNAL_INODE = 8
# The default of vm.dirty_expire_centisecs, which card images use. A longer setting of this machine would hide writes.
SYNC_INTERVAL = 30
# The owners of blocks that have no path.
EXT4_JOURNAL, EXT4_METADATA, UNKNOWN_OWNER = "<journal>", "<metadata>", "<unknown>"

# These definitions are from <linux/fiemap.h>.
FS_IOC_FIEMAP = 0xC020660B
FIEMAP = struct.Struct("=8xQ4xII4x")  # length, mapped_extents, extent_count
FIEMAP_EXTENT = struct.Struct("=8xQQ16xI12x")  # physical, length, flags
FIEMAP_EXTENT_UNKNOWN = 2
# The blocks of further extents have an unknown owner.
MAX_EXTENTS = 256


def list_file_blocks(path: str) -> Iterator[int]:
    """Does not sync the file, so data in the page cache may have no blocks yet."""
    buffer = bytearray(FIEMAP.pack(2**64 - 1, 0, MAX_EXTENTS) + bytes(MAX_EXTENTS * FIEMAP_EXTENT.size))
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        fcntl.ioctl(descriptor, FS_IOC_FIEMAP, buffer)
    finally:
        os.close(descriptor)
    _, count, _ = FIEMAP.unpack_from(buffer)
    for offset, length, flags in FIEMAP_EXTENT.iter_unpack(buffer[FIEMAP.size :][: count * FIEMAP_EXTENT.size]):
        if not flags & FIEMAP_EXTENT_UNKNOWN:
            yield from range(offset // BLOCK_BYTES, (offset + length) // BLOCK_BYTES)


def map_fixed_blocks(image: str) -> dict[int, str]:
    """The blocks of the journal, the superblocks, the group descriptors, the bitmaps and the inode tables."""
    owners: dict[int, str] = {}
    # dumpe2fs can find wrong checksums in the bitmaps of a mounted file system. It then fails, but still prints the layout.
    layout = lab.run_command("dumpe2fs", image, check=False)
    for first, last in re.findall(r" at (\d+)(?:-(\d+))?", layout):
        owners |= dict.fromkeys(range(int(first), int(last or first) + 1), EXT4_METADATA)
    journal = lab.run_command("debugfs", "-c", "-R", f"blocks <{JOURNAL_INODE}>", image)
    return owners | dict.fromkeys(map(int, journal.split()), EXT4_JOURNAL)


def current_sync_period() -> int:
    """Changes 15 and 45 s after a full minute. A sync during the run of a CronJob would write files that are too young for the
    kernel's writeback."""
    return round(time.time() / SYNC_INTERVAL)


class CardTrace:
    """Reads the trace of hack/lib/sd-card."""

    def __init__(self, node: int) -> None:
        directory = lab.CLUSTER.directory / f"n{node}"
        self.root = str(directory / "disk")
        # A deleted file keeps its blocks here until another file gets them.
        self.block_owners = map_fixed_blocks(str(directory / "disk.img"))
        self.trace = (directory / "card.trace").open("w+")
        self.synced_period = current_sync_period()

    def sync_if_due(self) -> None:
        if (period := current_sync_period()) != self.synced_period:
            self.synced_period = period
            lab.run_command("sync", "--file-system", self.root)

    def map_directory(self, path: str) -> None:
        self.block_owners |= dict.fromkeys(list_file_blocks(path), EXT4_METADATA)
        for entry in list(os.scandir(path)):
            with suppress(FileNotFoundError):
                if entry.is_dir(follow_symlinks=False):
                    self.map_directory(entry.path)
                elif entry.is_file(follow_symlinks=False):
                    self.block_owners |= dict.fromkeys(list_file_blocks(entry.path), entry.path.removeprefix(self.root))

    def skip_new_writes(self) -> None:
        self.trace.readlines()

    def read_new_writes(self) -> Counter[str]:
        """The bytes for each owner since the last call. Files that existed only between two calls are unknown."""
        lines, written = self.trace.readlines(), Counter[str]()
        if lines:
            self.map_directory(f"{self.root}/var")
        for line in lines:
            offset, length = map(int, line.split())
            while length:
                part = min(length, BLOCK_BYTES - offset % BLOCK_BYTES)
                written[self.block_owners.get(offset // BLOCK_BYTES, UNKNOWN_OWNER)] += part
                offset, length = offset + part, length - part
        return written
