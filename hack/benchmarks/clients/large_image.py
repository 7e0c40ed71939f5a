"""Pushes an image that consists of busybox and a layer of random data. The data differ each time.

python3 -m benchmarks.clients.large_image http://HOST:PORT NAME MEBIBYTES
"""

import hashlib
import json
import os
import sys

from benchmarks.harness.lab import REPO

sys.path.append(str(REPO / "tests/images"))

import build
import push


def main(url: str, name: str, mebibytes: str) -> None:
    out = REPO / "out/images"
    layout = build.ImageLayout(out / "layout")
    manifest = json.loads(layout.read_blob(build.load_image_descriptors(out)["library/busybox"]["digest"]))
    blobs: dict[str, bytes] = {}

    def add_blob(data: bytes, kind: str) -> build.JsonObject:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        blobs[digest] = data
        return {"mediaType": build.OCI_TYPE_PREFIX + kind, "digest": digest, "size": len(data)}

    header = build.tar_header(build.tarfile.REGTYPE, 0o644)
    layer = add_blob(build.create_tar({"data": (header, os.urandom(int(mebibytes) << 20))}), "layer.v1.tar")
    config = json.loads(layout.read_blob(manifest["config"]["digest"]))
    config["rootfs"]["diff_ids"].append(layer["digest"])
    config.pop("history", None)
    manifest["config"] = add_blob(build.canonical_json(config), "config.v1+json")
    manifest["layers"].append(layer)
    descriptor = add_blob(build.canonical_json(manifest), "manifest.v1+json")
    push.RegistryClient(url).push_image(name, "latest", descriptor, lambda digest: blobs.get(digest) or layout.read_blob(digest))


if __name__ == "__main__":
    main(*sys.argv[1:])
