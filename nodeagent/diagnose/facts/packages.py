"""Facts about the packages that a node's programs are from, on machines that have dpkg."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.diagnose.facts import Context, Source

DPKG = "/usr/bin/dpkg"
# Debian's, Ubuntu's and Docker's packages of what a node runs. Those that are not installed have no
# list of files, and are left out.
NEEDED = (
    "containerd",
    "containerd.io",
    "docker-ce",
    "docker.io",
    "iproute2",
    "iptables",
    "runc",
    "systemd-resolved",
)
PROGRAMS = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/usr/lib/systemd/", "/lib/systemd/")
# This link is update-alternatives', and in no list.
LINKS = {"iptables": "/usr/sbin/iptables"}


class Packages(TypedDict):
    missing: dict[str, list[str]]  # programs and units, by the package that has them
    unfinished: list[str]  # packages whose installation was interrupted, whatever they are


NOTHING = Packages(missing={}, unfinished=[])


def _packages(context: Context) -> Packages:
    if not context.has(DPKG):
        return NOTHING
    missing: dict[str, list[str]] = {}
    for package in NEEDED:
        files = context.text(f"/var/lib/dpkg/info/{package}.list").split("\n")
        if files == [""]:
            continue
        files.append(LINKS.get(package, ""))
        gone = [path for path in files if path.startswith(PROGRAMS) and not context.has(path)]
        if gone:
            missing[package] = gone
    audit = context.probes.run(DPKG, "--audit")
    unfinished = []
    for line in audit.splitlines():
        if line.startswith(" ") and line.strip():  # ` PACKAGE  its description`
            unfinished.append(line.split()[0])
    return {"missing": missing, "unfinished": unfinished}


PACKAGES = Source("packages", _packages)
SOURCES = (PACKAGES,)
