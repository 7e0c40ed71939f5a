#!/usr/bin/env python3
"""Creates the test images from Debian packages, and pushes them to a registry.

    build.py build [--out DIR] [--refresh]      create out/images/{layout,*.oci.tar,*.docker.tar}
    build.py push URL [--out DIR] [NAME...]     push them with the distribution protocol
    build.py save FILE.tar.gz NAME... [--out DIR]   one docker-save archive of several images
    build.py addons [ARCH...] [--out DIR]       create out/images/addons/*.tar.gz, the images of add-ons for `kube-config load`

The images are reproducible: the same packages always give the same bytes.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.parse
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import debs
import push
import recipes
from debs import TarEntries

# A JSON object, such as a descriptor, a manifest or an index.
JsonObject = dict[str, Any]

SCRIPT_DIRECTORY = Path(__file__).resolve().parent
OCI_TYPE_PREFIX = "application/vnd.oci.image."
EXIT_CODE_FAILED = 1


class BuildError(Exception):
    """An error whose message tells the user what to do."""


def print_progress(text: str) -> None:
    print(f"    {text}", flush=True)


# --- blobs ---------------------------------------------------------------------------------------------------------


class ImageLayout:
    """A directory in the OCI image layout, which contains blobs by digest."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.blobs = self.root / "blobs" / "sha256"

    def create(self) -> None:
        self.blobs.mkdir(parents=True, exist_ok=True)
        (self.root / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')

    def add_blob(self, data: bytes, media_type: str) -> JsonObject:
        digest = hashlib.sha256(data).hexdigest()
        (self.blobs / digest).write_bytes(data)
        return {"mediaType": media_type, "digest": "sha256:" + digest, "size": len(data)}

    def read_blob(self, digest: str) -> bytes:
        return (self.blobs / digest.removeprefix("sha256:")).read_bytes()


def canonical_json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


# --- layers --------------------------------------------------------------------------------------------------------


def create_tar(entries: TarEntries) -> bytes:
    """Creates a reproducible tar archive: entries are sorted, owned by root, and have the time 0."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(entries):
            info, data = entries[path]
            info.name, info.mtime, info.uname, info.gname = path, 0, "", ""
            info.size = len(data) if info.isreg() else 0
            tar.addfile(info, io.BytesIO(data) if info.isreg() else None)
    return buffer.getvalue()


def tar_header(kind: bytes, mode: int, link: str = "") -> tarfile.TarInfo:
    info = tarfile.TarInfo()
    info.type, info.mode, info.linkname = kind, mode, link
    return info


def add_parent_directories(entries: TarEntries) -> None:
    for path in list(entries):
        for parent in Path(path).parents:
            name = parent.as_posix()
            if name != ".":
                entries.setdefault(name, (tar_header(tarfile.DIRTYPE, 0o755), b""))


def create_exit0_program(arch: str) -> bytes:
    """Creates a static ELF program that calls exit(0)."""
    code = {
        "amd64": bytes.fromhex("31ffb83c0000000f05"),  # xor edi,edi; mov eax,60; syscall
        "arm64": bytes.fromhex("000080d2a80b80d2010000d4"),  # mov x0,0; mov x8,93; svc 0
        "arm": bytes.fromhex("0000a0e30170a0e3000000ef"),  # mov r0,0; mov r7,1; svc 0
    }[arch]
    machine, is_64_bit = {"amd64": (62, True), "arm64": (183, True), "arm": (40, False)}[arch]
    word_size = 8 if is_64_bit else 4
    header, program = (64, 56) if is_64_bit else (52, 32)
    base = 0x10000
    start = base + header + program
    size = header + program + len(code)

    def le(value: int, width: int) -> bytes:
        return value.to_bytes(width, "little")

    elf = b"\x7fELF" + bytes([2 if is_64_bit else 1, 1, 1]) + bytes(9) + le(2, 2) + le(machine, 2) + le(1, 4)
    elf += le(start, word_size) + le(header, word_size) + le(0, word_size)
    elf += le(0 if is_64_bit else 0x05000000, 4) + le(header, 2) + le(program, 2) + le(1, 2) + le(0, 6)
    if is_64_bit:
        elf += le(1, 4) + le(5, 4) + le(0, 8) + le(base, 8) * 2 + le(size, 8) * 2 + le(0x1000, 8)
    else:
        elf += le(1, 4) + le(0, 4) + le(base, 4) * 2 + le(size, 4) * 2 + le(5, 4) + le(0x1000, 4)
    return elf + code


def add_busybox_links(entries: TarEntries, binary: str) -> None:
    """Adds a link for each command that this busybox binary lists."""
    program = Path(os.environ["BRAMBLE_IMAGES_TMP"]) / "busybox"
    program.write_bytes(entries[binary][1])
    program.chmod(0o755)
    try:
        applets = subprocess.run([program, "--list"], check=True, capture_output=True, text=True).stdout.split()
    except (OSError, subprocess.CalledProcessError) as error:
        raise BuildError(f"busybox does not run on this machine: {error}") from error
    directory = str(Path(binary).parent)
    for applet in applets:
        if applet != "busybox":
            entries.setdefault(f"{directory}/{applet}", (tar_header(tarfile.SYMTYPE, 0o777, "busybox"), b""))


def create_layer_entries(recipe: JsonObject, packages: Iterable[Path], arch: str) -> TarEntries:
    entries: TarEntries = {}
    for package in packages:
        entries.update(debs.read_package_files(package, recipes.EXCLUDED_PATHS + recipe.get("excluded", [])))
    if "busybox" in recipe:
        add_busybox_links(entries, recipe["busybox"])
    for path, mode in recipe.get("dirs", {}).items():
        entries[path] = (tar_header(tarfile.DIRTYPE, mode), b"")
    for path, target in recipe.get("links", {}).items():
        entries[path] = (tar_header(tarfile.SYMTYPE, 0o777, target), b"")
    for path, text in recipe.get("files", {}).items():
        entries[path] = (tar_header(tarfile.REGTYPE, 0o644), text.encode())
    if "exit0" in recipe:
        entries[recipe["exit0"]] = (tar_header(tarfile.REGTYPE, 0o755), create_exit0_program(arch))
    add_parent_directories(entries)
    return entries


class ImageBuilder:
    """Creates images. A layer that several images use is created only once."""

    def __init__(self, layout: ImageLayout, package_cache: debs.PackageCache) -> None:
        self.layout, self.package_cache = layout, package_cache
        self.arch = debs.host_oci_arch()
        self.created_layers: dict[tuple[str, tuple[str, ...], str], tuple[JsonObject, str]] = {}

    def create_layer(self, name: str, lower_layers: list[str], arch: str) -> tuple[JsonObject, str]:
        """Returns a layer's descriptor and diff ID. The layer leaves out the packages of the layers in `lower_layers`."""
        key = (name, tuple(lower_layers), arch)
        if key not in self.created_layers:
            recipe = recipes.LAYERS[name]
            lower_packages = [p for layer in lower_layers for p in self.packages_of_layer(layer)]
            packages = [p for p in self.packages_of_layer(name) if p not in lower_packages]
            data = create_tar(create_layer_entries(recipe, packages, arch))
            compressed = gzip.compress(data, compresslevel=6, mtime=0)
            descriptor = self.layout.add_blob(compressed, OCI_TYPE_PREFIX + "layer.v1.tar+gzip")
            print_progress(f"layer {name} ({arch}): {len(data) >> 10} KiB, {len(packages)} packages")
            self.created_layers[key] = (descriptor, "sha256:" + hashlib.sha256(data).hexdigest())
        return self.created_layers[key]

    def packages_of_layer(self, name: str) -> list[Path]:
        recipe = recipes.LAYERS[name]
        if "debs" not in recipe:
            return []
        packages = self.package_cache.fetch_with_dependencies(recipe["debs"], recipe.get("without", []))
        return [p for p in packages if "only" not in recipe or p.name.split("_")[0] in recipe["only"]]

    def create_manifest(self, layers: list[str], config: JsonObject, platform: str) -> JsonObject:
        """Writes the manifest for a platform. Returns its descriptor, which names the platform."""
        arch, _, variant = platform.partition("/")
        created_layers = [self.create_layer(name, layers[:i], arch) for i, name in enumerate(layers)]
        document = {
            "architecture": arch,
            "os": "linux",
            "created": "1970-01-01T00:00:00Z",
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": [diff for _, diff in created_layers]},
            "history": [{"created": "1970-01-01T00:00:00Z", "created_by": name} for name in layers],
        }
        if variant:
            document["variant"] = variant
        manifest = {
            "schemaVersion": 2,
            "mediaType": OCI_TYPE_PREFIX + "manifest.v1+json",
            "config": self.layout.add_blob(canonical_json(document), OCI_TYPE_PREFIX + "config.v1+json"),
            "layers": [descriptor for descriptor, _ in created_layers],
        }
        descriptor = self.layout.add_blob(canonical_json(manifest), OCI_TYPE_PREFIX + "manifest.v1+json")
        descriptor["platform"] = {"architecture": arch, "os": "linux"}
        if variant:
            descriptor["platform"]["variant"] = variant
        return descriptor

    def create_platform_manifest(self, recipe: JsonObject, platform: str) -> JsonObject:
        if platform in ("host", self.arch):
            return self.create_manifest(recipe["layers"], recipe["config"], self.arch)
        return self.create_manifest(["exit0"], {"Entrypoint": ["/exit0"]}, platform)

    def create_image(self, recipe: JsonObject) -> JsonObject:
        """Returns the descriptor of an image's manifest, or of its index if it has several platforms."""
        if "index" not in recipe:
            return self.create_platform_manifest(recipe, recipe.get("single", "host"))
        platforms = sorted({self.arch if p == "host" else p for p in recipe["index"]})
        index = {
            "schemaVersion": 2,
            "mediaType": OCI_TYPE_PREFIX + "index.v1+json",
            "manifests": [self.create_platform_manifest(recipe, platform) for platform in platforms],
        }
        return self.layout.add_blob(canonical_json(index), OCI_TYPE_PREFIX + "index.v1+json")


# --- archives ------------------------------------------------------------------------------------------------------


def reachable_digests(layout: ImageLayout, descriptor: JsonObject) -> list[str]:
    """Returns the digests of a descriptor and of everything that it refers to, the descriptor last."""
    digests: list[str] = []
    if descriptor["mediaType"].endswith("+json") and "config" not in descriptor["mediaType"]:
        document = json.loads(layout.read_blob(descriptor["digest"]))
        children = document.get("manifests") or [document["config"], *document["layers"]]
        for child in children:
            digests += [d for d in reachable_digests(layout, child) if d not in digests]
    return [*digests, descriptor["digest"]]


def write_tar(path: Path, members: dict[str, bytes]) -> None:
    entries: TarEntries = {name: (tar_header(tarfile.REGTYPE, 0o644), data) for name, data in members.items()}
    add_parent_directories(entries)
    data = create_tar(entries)
    if path.suffix == ".gz":
        data = gzip.compress(data, compresslevel=6, mtime=0)
    temporary = path.with_name(path.name + ".new")
    temporary.write_bytes(data)
    temporary.rename(path)


def image_reference(name: str) -> str:
    return f"docker.io/{name}" if ":" in name else f"docker.io/{name}:latest"


def write_oci_archive(layout: ImageLayout, images: dict[str, JsonObject], path: Path) -> None:
    """Writes a tar archive in the OCI layout. Container tools read the names of the images from annotations in index.json."""
    members = {"oci-layout": (layout.root / "oci-layout").read_bytes()}
    manifests: list[JsonObject] = []
    for name, descriptor in images.items():
        for digest in reachable_digests(layout, descriptor):
            members["blobs/sha256/" + digest.removeprefix("sha256:")] = layout.read_blob(digest)
        annotations = {"io.containerd.image.name": image_reference(name), "org.opencontainers.image.ref.name": "latest"}
        manifests.append({**descriptor, "annotations": annotations})
    index = {"schemaVersion": 2, "mediaType": OCI_TYPE_PREFIX + "index.v1+json", "manifests": manifests}
    members["index.json"] = canonical_json(index)
    write_tar(path, members)


def write_docker_archive(layout: ImageLayout, images: dict[str, JsonObject], path: Path) -> None:
    """Writes an archive in the format of older `docker save`, which has uncompressed layers and a single architecture."""
    members: dict[str, bytes] = {}
    archive_manifest: list[JsonObject] = []
    for name, descriptor in images.items():
        document = json.loads(layout.read_blob(descriptor["digest"]))
        if "manifests" in document:
            raise BuildError(f"{name} has several architectures, which a docker-save archive cannot contain")
        config = document["config"]["digest"].removeprefix("sha256:") + ".json"
        members[config] = layout.read_blob(document["config"]["digest"])
        layers: list[str] = []
        for layer in document["layers"]:
            layers.append(layer["digest"].removeprefix("sha256:") + "/layer.tar")
            members[layers[-1]] = gzip.decompress(layout.read_blob(layer["digest"]))
        tag = image_reference(name).removeprefix("docker.io/")
        archive_manifest.append({"Config": config, "RepoTags": [tag], "Layers": layers})
    members["manifest.json"] = canonical_json(archive_manifest)
    write_tar(path, members)


# --- commands ------------------------------------------------------------------------------------------------------


def recipe_hash() -> str:
    """Returns a hash of everything except the versions of the packages, which only change with --refresh."""
    sources = [path.read_bytes() for path in sorted(SCRIPT_DIRECTORY.glob("*.py"))]
    return hashlib.sha256(b"\0".join([debs.host_oci_arch().encode(), *sources])).hexdigest()


def load_image_descriptors(out: Path) -> dict[str, JsonObject]:
    path = out / "images.json"
    record = json.loads(path.read_text()) if path.exists() else {}
    if not record.get("images"):
        raise BuildError("there are no images, run hack/images")
    return record["images"]


def build(out: Path, refresh: bool) -> None:
    record_file = out / "images.json"
    if record_file.exists() and not refresh and json.loads(record_file.read_text()).get("recipe") == recipe_hash():
        print_progress(f"the images in {out} are up to date")
        return
    new_layout, temporary_directory = out / "layout.new", out / "tmp"
    for directory in (new_layout, temporary_directory):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    os.environ["BRAMBLE_IMAGES_TMP"] = str(temporary_directory)
    layout = ImageLayout(new_layout)
    layout.create()
    builder = ImageBuilder(layout, debs.PackageCache(out / "debs"))
    images = {name: builder.create_image(recipe) for name, recipe in recipes.IMAGES.items()}
    for name, descriptor in images.items():
        stem = name.replace("/", "_")
        write_oci_archive(layout, {name: descriptor}, out / f"{stem}.oci.tar")
        if "index" not in descriptor["mediaType"]:
            write_docker_archive(layout, {name: descriptor}, out / f"{stem}.docker.tar")
        print_progress(f"image {image_reference(name)} {descriptor['digest'][:19]}")
    shutil.rmtree(out / "layout", ignore_errors=True)
    new_layout.rename(out / "layout")
    shutil.rmtree(temporary_directory)
    record = {"recipe": recipe_hash(), "images": images, "packages": sorted(builder.package_cache.used_files)}
    temporary = out / "images.json.new"
    temporary.write_text(json.dumps(record, indent=1) + "\n")
    temporary.rename(record_file)


def push_all(out: Path, url: str, names: list[str]) -> None:
    images, layout = load_image_descriptors(out), ImageLayout(out / "layout")
    registry = push.RegistryClient(url)
    for name, descriptor in select_images(images, names).items():
        sent_bytes = registry.push_image(name, "latest", descriptor, layout.read_blob)
        print_progress(f"pushed {name} ({sent_bytes >> 10} KiB sent)")


def select_images(images: dict[str, JsonObject], names: list[str]) -> dict[str, JsonObject]:
    unknown_names = [name for name in names if name not in images]
    if unknown_names:
        raise BuildError(f"unknown images {', '.join(unknown_names)}, known are {', '.join(sorted(images))}")
    return {name: images[name] for name in names} if names else images


def build_addon_images(out: Path, debian_archs: list[str]) -> None:
    """Creates an archive of each image of an add-on for each architecture."""
    unknown_archs = [arch for arch in debian_archs if arch not in debs.OCI_ARCH]
    if unknown_archs:
        raise BuildError(f"unknown architectures {', '.join(unknown_archs)}, known are {', '.join(debs.OCI_ARCH)}")
    (out / "addons").mkdir(exist_ok=True)
    for debian_arch in debian_archs or list(debs.OCI_ARCH):
        arch = debs.OCI_ARCH[debian_arch]
        source = debs.PackageSource(recipes.ADDON_SUITE, debian_arch)
        package_cache = debs.PackageCache(out / f"debs-{source.suite}-{debian_arch}", source)
        package_cache.update_lists()
        with tempfile.TemporaryDirectory(dir=out) as directory:
            layout = ImageLayout(Path(directory))
            layout.create()
            builder = ImageBuilder(layout, package_cache)
            for name, recipe in recipes.ADDON_IMAGES.items():
                platform = "arm/v7" if arch == "arm" else arch
                descriptor = builder.create_manifest(recipe["layers"], recipe["config"], platform)
                stem = name.rpartition("/")[2].partition(":")[0]
                path = out / "addons" / f"{stem}-{debian_arch}.tar.gz"
                write_docker_archive(layout, {name: descriptor}, path)
                packages = [package.stem for layer in recipe["layers"] for package in builder.packages_of_layer(layer)]
                print_progress(f"{path} contains {image_reference(name)}, made of {urllib.parse.unquote(', '.join(packages))}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Test images from Debian packages.")
    parser.add_argument("--out", type=Path, default=SCRIPT_DIRECTORY.parent.parent / "out" / "images")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("build").add_argument("--refresh", action="store_true")
    push_parser = commands.add_parser("push")
    push_parser.add_argument("url")
    push_parser.add_argument("names", nargs="*")
    commands.add_parser("addons").add_argument("archs", nargs="*", metavar="ARCH")
    save_parser = commands.add_parser("save")
    save_parser.add_argument("file", type=Path)
    save_parser.add_argument("names", nargs="+")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    try:
        if args.command == "build":
            build(args.out, args.refresh)
        elif args.command == "push":
            push_all(args.out, args.url, args.names)
        elif args.command == "addons":
            build_addon_images(args.out, args.archs)
        else:
            images = select_images(load_image_descriptors(args.out), args.names)
            write_docker_archive(ImageLayout(args.out / "layout"), images, args.file)
    except (BuildError, debs.PackageError, push.PushError) as error:
        print(f"images: {error}", file=sys.stderr)
        sys.exit(EXIT_CODE_FAILED)


if __name__ == "__main__":
    main()
