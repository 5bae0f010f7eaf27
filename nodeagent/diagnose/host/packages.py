"""Checks that the packages which provide a node's programs are completely installed, with dpkg."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.shared.fixes import restarts

DPKG = "/usr/bin/dpkg"
# Debian's, Ubuntu's and Docker's packages of the programs that a node runs. A package that is not
# installed has no file list, and is skipped.
NEEDED_PACKAGES = (
    "containerd",
    "containerd.io",
    "docker-ce",
    "docker.io",
    "iproute2",
    "iptables",
    "runc",
    "systemd-resolved",
)
PROGRAM_DIRECTORIES = (
    "/bin/",
    "/sbin/",
    "/usr/bin/",
    "/usr/sbin/",
    "/usr/lib/systemd/",
    "/lib/systemd/",
)
# update-alternatives creates this link, so it is in no package's list of files.
ALTERNATIVES_LINKS = {"iptables": "/usr/sbin/iptables"}

# The checks that a missing program can break.
BROKEN_WITHOUT_PROGRAM = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status", "host.sysctl")


class Packages(TypedDict):
    missing: dict[str, list[str]]  # programs and units, by the package that has them
    unfinished: list[str]  # packages whose installation was interrupted, needed or not


NO_PROBLEMS = Packages(missing={}, unfinished=[])


def _read_packages(context: Context) -> Packages:
    if not context.exists(DPKG):
        return NO_PROBLEMS
    missing: dict[str, list[str]] = {}
    for package in NEEDED_PACKAGES:
        files = context.read_text(f"/var/lib/dpkg/info/{package}.list").split("\n")
        if files == [""]:
            continue
        files.append(ALTERNATIVES_LINKS.get(package, ""))
        gone = [
            path
            for path in files
            if path.startswith(PROGRAM_DIRECTORIES) and not context.exists(path)
        ]
        if gone:
            missing[package] = gone
    audit = context.probes.run(DPKG, "--audit")
    unfinished = []
    for line in audit.splitlines():
        if line.startswith(" ") and line.strip():  # ` PACKAGE  its description`
            unfinished.append(line.split()[0])
    return {"missing": missing, "unfinished": unfinished}


PACKAGES = FactSource("packages", _read_packages)


def _check_packages(facts: Facts) -> Iterator[Finding]:
    """Find missing files of packages, even if nothing has failed yet, and unfinished installs."""
    packages = facts.if_collected(PACKAGES, NO_PROBLEMS)
    for package, files in packages["missing"].items():
        yield failure(
            cause=f"{files[0]} is not there: it belongs to the package {package}",
            evidence=tuple(f"missing: {path}" for path in files[:5]),
            fix=(restarts(shell_command("apt-get", "install", "--reinstall", package)),),
            explains=BROKEN_WITHOUT_PROGRAM,
            is_persistent=True,
        )
    if packages["unfinished"]:
        names = ", ".join(packages["unfinished"][:5])
        yield warning(
            cause=f"the installation of packages was interrupted: {names}",
            evidence=("dpkg --audit",),
            fix=(restarts("dpkg --configure -a"), restarts("apt-get install --fix-broken")),
        )


CHECKS = (
    Check("host.packages", "host", "the node's packages are completely installed", _check_packages),
)
