"""Downloads Debian packages with their dependencies, and reads their files without installing them."""

import io
import re
import subprocess
import tarfile
import urllib.parse
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

# Debian's name of each supported architecture, and OCI's.
OCI_ARCH = {"amd64": "amd64", "arm64": "arm64", "armhf": "arm"}
DEBIAN_ARCHIVE = "[signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian"
# Tar headers and contents of files, by path.
TarEntries = dict[str, tuple[tarfile.TarInfo, bytes]]


class PackageError(Exception):
    """A package cannot be downloaded or read."""


class PackageSource(NamedTuple):
    """A suite of Debian's archive, and Debian's name of an architecture."""

    suite: str
    arch: str


def host_oci_arch() -> str:
    name = run_command(["dpkg", "--print-architecture"]).strip()
    if name not in OCI_ARCH:
        raise PackageError(f"cannot make test images on {name}: only amd64, arm64 and armhf are supported")
    return OCI_ARCH[name]


def run_command(command: list[str]) -> str:
    try:
        result = subprocess.run(command, check=True, capture_output=True, text=True)
    except FileNotFoundError as error:
        raise PackageError(f"{command[0]} is missing: test images can only be made on Debian or Ubuntu") from error
    except subprocess.CalledProcessError as error:
        lines = error.stderr.strip().splitlines()[-3:]
        raise PackageError(f"{' '.join(command[:2])} failed: {' / '.join(lines)}") from error
    return result.stdout


class PackageCache:
    """A directory of downloaded packages. apt resolves dependencies as if nothing were installed, and verifies its downloads.

    Without `source`, apt uses this machine's sources and package lists. The lists of `source` are kept in the directory.
    """

    def __init__(self, directory: Path, source: PackageSource | None = None) -> None:
        self.directory, self.source = directory, source
        self.resolved: dict[tuple[tuple[str, ...], tuple[str, ...]], list[Path]] = {}
        self.used_files: set[str] = set()

    def run_apt(self, archive_directory: Path, *arguments: str) -> str:
        (archive_directory / "partial").mkdir(parents=True, exist_ok=True)
        options = {
            "Dir::State::status": "/dev/null",
            "Dir::Cache::archives": f"{archive_directory}/",
            "APT::Install-Recommends": "false",
            "APT::Sandbox::User": "root",
            "Acquire::Retries": "3",
            "Debug::NoLocking": "true",
        }
        if self.source:
            lists, source_list = self.directory / "lists", self.directory / "sources.list"
            (lists / "partial").mkdir(parents=True, exist_ok=True)
            source_list.write_text(f"deb {DEBIAN_ARCHIVE} {self.source.suite} main\n")
            options |= {
                "APT::Architecture": self.source.arch,
                "APT::Architectures::": self.source.arch,
                "Dir::Etc::SourceList": str(source_list),
                "Dir::Etc::SourceParts": "/dev/null",
                "Dir::State::lists": f"{lists}/",
                "Dir::Cache::pkgcache": "",
                "Dir::Cache::srcpkgcache": "",
            }
        flags = [part for key, value in options.items() for part in ("-o", f"{key}={value}")]
        return run_command(["apt-get", *flags, "-qq", "-y", *arguments])

    def update_lists(self) -> None:
        self.run_apt(self.directory, "update")

    def fetch_with_dependencies(self, names: list[str], excluded: list[str]) -> list[Path]:
        """Downloads packages and their dependencies, without those in `excluded`. Returns the paths of the package files."""
        key = (tuple(names), tuple(excluded))
        if key not in self.resolved:
            # This uses an empty archive directory, because apt does not list packages that it has already downloaded.
            uris = self.run_apt(self.directory / "none", "--print-uris", "install", *names)
            file_names = re.findall(r"^'[^']+' (\S+\.deb)", uris, re.MULTILINE)
            if not all((self.directory / name).exists() for name in file_names):
                self.run_apt(self.directory, "--download-only", "install", *names)
            missing_names = [name for name in file_names if not (self.directory / name).exists()]
            if missing_names or not file_names:
                raise PackageError(f"apt did not download {', '.join(missing_names or names)}: run apt-get update and try again")
            self.resolved[key] = [self.directory / n for n in sorted(file_names) if n.split("_")[0] not in excluded]
            self.used_files |= {urllib.parse.unquote(path.name) for path in self.resolved[key]}
        return self.resolved[key]


def to_merged_usr(path: str) -> str:
    """Converts the path of a package's file for systems where /bin, /sbin and /lib are links into /usr."""
    if path.split("/", 1)[0] in ("bin", "sbin", "lib", "lib32", "lib64", "libx32"):
        return "usr/" + path
    return path


def read_package_files(package: Path, excluded: Iterable[str]) -> TarEntries:
    """Reads a package's files, except those whose path matches one of the `excluded` patterns."""
    # Ubuntu compresses its packages with zstd, which Python cannot read before version 3.14.
    result = subprocess.run(["dpkg-deb", "--fsys-tarfile", package], check=False, capture_output=True)
    if result.returncode != 0:
        raise PackageError(f"cannot read {package.name}: {result.stderr.decode(errors='replace').strip()}")
    excluded_paths = re.compile("|".join(excluded))
    entries: TarEntries = {}
    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as tar:
        for header in tar:
            path = to_merged_usr(header.name.removeprefix("./").rstrip("/"))
            if path in ("", ".") or excluded_paths.match(path + "/"):
                continue
            if header.islnk():
                header.linkname = to_merged_usr(header.linkname.removeprefix("./"))
            content = tar.extractfile(header) if header.isreg() else None
            entries[path] = (header, content.read() if content else b"")
    return entries
