"""Programs from Debian packages, which are unpacked into out/tools and not installed."""

import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.harness.lab import REPO, run_command

sys.path.append(str(REPO / "tests/images"))

import debs

TOOLS = REPO / "out/tools"


def unpack_program(package: str, name: str) -> Path:
    """The program NAME of a package, in `/usr/bin` or `/usr/sbin`. It must not need libraries that this machine lacks."""
    program = TOOLS / name
    if program.exists():
        return program
    with tempfile.TemporaryDirectory() as directory:
        command = ["apt-get", "-q", "-o", "APT::Sandbox::User=root", "download", package]
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True)
        if result.returncode:
            sys.exit(f"cannot download {package}, run apt-get update first: {result.stderr}")
        (archive,) = Path(directory).glob("*.deb")
        run_command("dpkg-deb", "-x", archive, directory)
        TOOLS.mkdir(parents=True, exist_ok=True)
        (unpacked_program,) = Path(directory).glob(f"usr/*bin/{name}")
        run_command("install", unpacked_program, program)
    return program


class ProgramDirectory:
    """A directory with several packages and all libraries that they need."""

    def __init__(self, name: str, packages: list[str]) -> None:
        self.path = TOOLS / name
        if self.path.exists():
            return
        try:
            archives = debs.PackageCache(REPO / "out/images/debs").fetch_with_dependencies(packages, [])
        except debs.PackageError as error:
            sys.exit(f"cannot download {', '.join(packages)}, run apt-get update first: {error}")
        TOOLS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=TOOLS) as directory:
            root = Path(directory) / "root"
            for archive in archives:
                run_command("dpkg-deb", "-x", archive, root)
            root.rename(self.path)

    def command(self, program: str, mount_point: Path | None = None) -> list[str]:
        """The command that runs a program with the libraries in this directory, which containers see at `mount_point`."""
        root = mount_point or self.path

        def paths(pattern: str) -> list[str]:
            found = (path for path in self.path.glob(pattern) if not path.is_symlink())
            return [str(root / path.relative_to(self.path)) for path in found]

        (loader,) = paths("**/ld-linux*.so.*")
        libraries = paths("lib/*-linux-gnu*") + paths("usr/lib/*-linux-gnu*")
        return [loader, "--library-path", ":".join(libraries), str(root / program)]
