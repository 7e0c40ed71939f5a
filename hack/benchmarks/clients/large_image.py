"""Pushes an image that consists of busybox and a layer of random data. The data differ each time.

python3 -m benchmarks.clients.large_image http://HOST:PORT NAME MEBIBYTES
"""

import base64
import gzip
import hashlib
import http.client
import json
import os
import sys

from benchmarks.harness.lab import REPO

sys.path.append(str(REPO / "tests/images"))

import build
import push


class AuthenticatedClient(push.RegistryClient):
    """A client for the built-in registry, whose password is a token."""

    def __init__(self, url: str, token: str) -> None:
        super().__init__(url)
        self.credentials = {"Authorization": f"Basic {base64.b64encode(f'bench:{token}'.encode()).decode()}"}

    def send_request(
        self, method: str, path: str, body: bytes = b"", headers: push.Headers | None = None
    ) -> tuple[http.client.HTTPResponse, bytes]:
        return super().send_request(method, path, body, self.credentials | (headers or {}))


def push_image(url: str, name: str, files: dict[str, bytes], is_compressed: bool = False, token: str | None = None) -> None:
    out = REPO / "out/images"
    layout = build.ImageLayout(out / "layout")
    manifest = json.loads(layout.read_blob(build.load_image_descriptors(out)["library/busybox"]["digest"]))
    blobs: dict[str, bytes] = {}

    def add_blob(data: bytes, kind: str) -> build.JsonObject:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        blobs[digest] = data
        return {"mediaType": build.OCI_TYPE_PREFIX + kind, "digest": digest, "size": len(data)}

    entries = {path: (build.tar_header(build.tarfile.REGTYPE, 0o644), data) for path, data in files.items()}
    build.add_parent_directories(entries)
    archive = build.create_tar(entries)
    layer = add_blob(archive, "layer.v1.tar")
    config = json.loads(layout.read_blob(manifest["config"]["digest"]))
    config["rootfs"]["diff_ids"].append(layer["digest"])
    config.pop("history", None)
    manifest["config"] = add_blob(build.canonical_json(config), "config.v1+json")
    manifest["layers"].append(add_blob(gzip.compress(archive, compresslevel=1), "layer.v1.tar+gzip") if is_compressed else layer)
    descriptor = add_blob(build.canonical_json(manifest), "manifest.v1+json")
    client = AuthenticatedClient(url, token) if token else push.RegistryClient(url)
    client.push_image(name, "latest", descriptor, lambda digest: blobs.get(digest) or layout.read_blob(digest))


def main(url: str, name: str, mebibytes: str) -> None:
    push_image(url, name, {"data": os.urandom(int(mebibytes) << 20)})


if __name__ == "__main__":
    main(*sys.argv[1:])
