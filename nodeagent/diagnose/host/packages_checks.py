"""Checks that the packages which provide a node's programs are completely installed."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.host.packages_facts import NO_PROBLEMS, PACKAGES
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning

# The checks that a missing program can break.
BROKEN_WITHOUT_PROGRAM = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status", "host.sysctl")


def _check_packages(facts: Facts) -> Iterator[Finding]:
    """Find missing files of packages, even if nothing has failed yet, and unfinished installs."""
    packages = facts.if_collected(PACKAGES, NO_PROBLEMS)
    for package, files in packages["missing"].items():
        yield failure(
            cause=f"{files[0]} is not there: it belongs to the package {package}",
            evidence=tuple(f"missing: {path}" for path in files[:5]),
            fix=(f"apt-get install --reinstall {package}",),
            explains=BROKEN_WITHOUT_PROGRAM,
            is_persistent=True,
        )
    if packages["unfinished"]:
        names = ", ".join(packages["unfinished"][:5])
        yield warning(
            cause=f"the installation of packages was interrupted: {names}",
            evidence=("dpkg --audit",),
            fix=("dpkg --configure -a", "apt-get install --fix-broken"),
        )


CHECKS = (
    Check("host.packages", "host", "the packages of a node's programs are whole", _check_packages),
)
