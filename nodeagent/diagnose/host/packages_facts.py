"""Facts about the packages that provide a node's programs, on machines that have dpkg."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.diagnose.collect import Context, FactSource

DPKG = "/usr/bin/dpkg"
# Debian's, Ubuntu's and Docker's packages of what a node runs. Those that are not installed have no
# list of files, and are left out.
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


class Packages(TypedDict):
    missing: dict[str, list[str]]  # programs and units, by the package that has them
    unfinished: list[str]  # packages whose installation was interrupted, needed or not


NO_PROBLEMS = Packages(missing={}, unfinished=[])


def _check_packages(context: Context) -> Packages:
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


PACKAGES = FactSource("packages", _check_packages)
SOURCES = (PACKAGES,)
