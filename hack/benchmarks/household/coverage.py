"""Checks that the table of operations has each command of kube-config and each route of the status page.

python3 -m benchmarks.household.coverage
"""

import re
import sys

from benchmarks.harness.lab import REPO
from benchmarks.household.operations import LEFT_OUT, OPERATIONS

# A test of kube-config keeps this page the same as the definitions of the commands.
MANUAL_PAGE = REPO / "image-builder/layers/bramble/recipes/agent/files/root/usr/share/man/man1/kube-config.1"
ROUTER = REPO / "agent/admin/dashboard/src/web.rs"


def find_gaps() -> list[str]:
    headings = re.findall(r"^\.SS\nkube-config((?: [a-z-]+)+)", MANUAL_PAGE.read_text().replace("\\-", "-"), re.M)
    commands: list[str] = sorted((heading.strip() for heading in headings), reverse=True)
    routes = re.findall(r'(?:\.route\(\s*|^ +)"(/[^"]*)"(?:,| =>)', ROUTER.read_text(), re.M)
    if not commands or not routes:
        return [f"found no commands in {MANUAL_PAGE}, or no routes in {ROUTER}"]
    measured: set[str] = set()
    for operation in OPERATIONS:
        step = f"{operation.step} "
        # A subcommand comes before its group, so `volume ls` does not count for `volume`.
        measured.update([command for command in commands if f"kube-config {command} " in step][:1])
        measured.update(route for route in routes if re.search(f"browse {re.sub(r'{[a-z]+}', '[^/]+', route)} ", step))
    expected = {*commands, *routes}
    gaps = [f"{name} has no operation, and is not in LEFT_OUT" for name in sorted(expected - measured - LEFT_OUT.keys())]
    return gaps + [f"{name} is in LEFT_OUT, but is measured or gone" for name in sorted(LEFT_OUT.keys() - (expected - measured))]


def require_coverage() -> None:
    if gaps := find_gaps():
        sys.exit("\n  ".join(["update hack/benchmarks/household/operations.py:", *gaps]))


if __name__ == "__main__":
    require_coverage()
