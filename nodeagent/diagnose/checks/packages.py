"""Whether the packages that a node's programs are from are whole."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.facts.packages import NOTHING, PACKAGES, Packages
from nodeagent.diagnose.findings import Check, Facts, Finding, warning

# What a program that is gone can break.
EXPLAINS = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status", "host.sysctl")


def _packages(facts: Facts) -> Iterator[Finding]:
    """A program that is gone is also said where nothing has missed it yet."""
    packages: Packages = facts.newer(PACKAGES.name, NOTHING)
    for package, files in packages["missing"].items():
        yield Finding(
            cause=f"{files[0]} is not there: it belongs to the package {package}",
            evidence=tuple(f"missing: {path}" for path in files[:5]),
            fix=(f"apt-get install --reinstall {package}",),
            explains=EXPLAINS,
            lasts=True,
        )
    if packages["unfinished"]:
        names = ", ".join(packages["unfinished"][:5])
        yield warning(
            cause=f"the installation of packages was interrupted: {names}",
            evidence=("dpkg --audit",),
            fix=("dpkg --configure -a", "apt-get install --fix-broken"),
        )


CHECKS = (Check("host.packages", "host", "the packages of a node's programs are whole", _packages),)
