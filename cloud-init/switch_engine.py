"""Replaces the Docker Engine's packages with those of the other source, and keeps its data.

`nodeagent push` copies this script to a node, with bootstrap.py and Docker's key, and runs
it with `download PACKAGE` before the drain, and with `install PACKAGE` after it. The first changes
nothing that the Engine uses. Both can be repeated after a kill at any point.

From the moment the Engine is stopped until it has been seen with its data again, BEFORE exists.
So does bootstrap.py's marker, which keeps the agent from starting a half-installed Engine. The
per-boot script, which the agent names as the fix, then finishes the switch.
"""

from __future__ import annotations

import contextlib
import fcntl
import http.client
import json
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import bootstrap
from bootstrap import DOCKER_PACKAGE, BootstrapError

HERE = Path(__file__).parent
BEFORE = HERE / "before.json"  # the Engine's answer to GET /info
TARGET = HERE / "target"  # the package of an unfinished switch, for the next push
PENDING = bootstrap.PROGRAM / "packages-pending"
BOOT_SCRIPT = Path("/var/lib/cloud/scripts/per-boot/nodeagent")
SOCKET = "/run/docker.sock"
ETC = Path("/etc")
# Debian's and Ubuntu's docker.io leave this script behind, and run it when they are purged later.
# It deletes all of /var/lib/docker.
NUKE_SCRIPT = Path("/var/lib/docker/nuke-graph-directory.sh")
# The socket first, or the next client would start the Engine again.
UNITS = ("docker.socket", "docker.service", "containerd.service")
DOCKERS = ("docker-ce", "docker-ce-cli", "containerd.io", "docker-ce-rootless-extras")
DISTRIBUTIONS = (
    "docker.io",
    "docker-cli",
    "containerd",
    "runc",
    "containerd-stable",
    "runc-stable",
)
# Both sources have these storage drivers, and find their data without being told.
DETECTED_DRIVERS = ("overlay2", "btrfs", "zfs", "fuse-overlayfs")
CONTAINERD_STORE_SINCE = 29  # the first major version whose default it is
START_TIMEOUT_S = 120
APT_OPTIONS = (
    *("APT::Get::Purge=false", "APT::Get::AutomaticRemove=false", "DPkg::Lock::Timeout=300"),
    *("Dpkg::Options::=--force-confdef", "Dpkg::Options::=--force-confold", "Acquire::Retries=3"),
)


def main(action: str, package: str) -> None:
    try:
        {"download": download, "install": install}[action](package)
    except (BootstrapError, OSError) as error:
        sys.exit(str(error))


def download(package: str) -> None:
    """Download the new packages; raises BootstrapError if the switch could hide or remove data."""
    if TARGET.exists() and TARGET.read_text("ascii") == package:
        return  # the switch has begun
    info = json.loads(BEFORE.read_text("utf-8")) if TARGET.exists() else engine_info()
    if not info:
        raise BootstrapError("its Docker Engine does not answer: systemctl start docker.service")
    check_command_line()
    needs_docker = package == DOCKER_PACKAGE
    try:
        patience_s = bootstrap.ATTENDED_PATIENCE_S
        failure = bootstrap.update_lists(patience_s, Path(os.devnull), needs_docker=needs_docker)
        finish_interrupted_dpkg()
        command, simulation = choose_command(package, failure)
        check_removals(simulation)
        check_storage(info, package, simulation)
        bootstrap.run(f"download {package}", [*command, "--download-only"])
    except BootstrapError:
        if not TARGET.exists():  # an unfinished switch may need it
            remove_unused_repository()
        raise


def install(package: str) -> None:
    """Replace the packages, and return when the Engine runs with its data."""
    with PENDING.with_name("switch-lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # an earlier run outlives its SSH session
        if not TARGET.exists() and bootstrap.package_status(package) == "installed":
            return
        if not TARGET.exists():
            info = engine_info()
            if not info:
                raise BootstrapError("its Docker Engine does not answer")
            bootstrap.write(BEFORE, json.dumps(info), 0o600)
        bootstrap.write(TARGET, package, 0o600)
        script = f"#!/bin/sh\nexec python3 {HERE}/switch_engine.py install {package}\n"
        bootstrap.write(BOOT_SCRIPT, script, 0o755)
        with PENDING.open("w") as pending:
            fcntl.flock(pending, fcntl.LOCK_EX)
            os.sync()
            replace_packages(package)
            check_engine(json.loads(BEFORE.read_text("utf-8")))
            remove_unused_repository()
            os.sync()
            for file in (PENDING, BOOT_SCRIPT, TARGET, BEFORE):
                file.unlink()
        os.sync()


def replace_packages(package: str) -> None:
    for unit in UNITS:  # a unit is missing while its package is
        subprocess.run(["systemctl", "stop", unit], stderr=subprocess.DEVNULL)
    if engine_info():
        raise BootstrapError("its Docker Engine could not be stopped")
    try:
        finish_interrupted_dpkg()
        bootstrap.run(f"install {package}", choose_command(package)[0])
    finally:
        if not bootstrap.has_package("docker.io"):
            NUKE_SCRIPT.unlink(missing_ok=True)
    subprocess.run(["systemctl", "daemon-reload"])
    subprocess.run(["systemctl", "reset-failed", *UNITS], stderr=subprocess.DEVNULL)
    fix = "see journalctl -u docker.service"
    bootstrap.run("start Docker", ["systemctl", "start", *reversed(UNITS)], fix)


def finish_interrupted_dpkg() -> None:
    configure = ["env", "SYSTEMD_OFFLINE=1", "dpkg", "--force-confdef", "--force-confold"]
    bootstrap.attempt([*configure, "--configure", "-a"])  # apt repairs what this cannot


def remove_unused_repository() -> None:
    if not bootstrap.has_package(DOCKER_PACKAGE):
        bootstrap.remove_repository()


def choose_command(package: str, update_failure: str = "") -> tuple[list[str], str]:
    """Return the command that replaces the packages, and the output of its simulation."""
    others = DISTRIBUTIONS if package == DOCKER_PACKAGE else DOCKERS
    # Without these variables, the packages' scripts would start and restart daemons.
    whole = ["env", "SYSTEMD_OFFLINE=1", "NEEDRESTART_SUSPEND=1", "LC_ALL=C.UTF-8"]
    whole += [*bootstrap.APT_GET.split(), *(f"--option={each}" for each in APT_OPTIONS)]
    whole += ["-y", "--fix-broken", "install", package]
    whole += [f"{name}-" for name in others if bootstrap.has_package(name)]
    lean = [*whole, "--no-install-recommends", bootstrap.RECOMMENDED.format(package)]
    for command in (lean, whole):  # apt's own choice leaves out what cannot be had
        simulated = subprocess.run([*command, "--simulate"], capture_output=True, text=True)
        if not simulated.returncode:
            return command, simulated.stdout
    errors = bootstrap.FIRST_ERROR.findall(simulated.stderr)
    cause = update_failure or next(iter(errors), f"exit status {simulated.returncode}")
    raise BootstrapError(f"apt cannot install {package}: {cause}")


# -- Checks


def check_command_line() -> None:
    """Refuse options that only one of the two packages would apply, such as a data-root."""
    defaults = ETC / "default/docker"
    text = defaults.read_text("utf-8", "replace") if defaults.exists() else ""
    if re.search(r"""^\s*(export )?DOCKER_OPTS=["' ]*[^"'\s]""", text, re.M):
        raise BootstrapError(
            f"only docker.io reads DOCKER_OPTS in {defaults}: move those options to "
            "/etc/docker/daemon.json, and restart docker.service"
        )
    units = ETC / "systemd/system"
    for file in (*units.glob("docker.service"), *units.glob("docker.service.d/*.conf")):
        found = re.search(r"^ExecStart=(/usr/s?bin/dockerd)", file.read_text("utf-8"), re.M)
        if found:
            raise BootstrapError(
                f"{file} runs {found[1]}, which the other package may not have: write dockerd "
                "there without its directory"
            )


def check_removals(simulation: str) -> None:
    removed = re.findall(r"^Remv ([^\s:]+)", simulation, re.M)
    foreign = [name for name in removed if name not in (*DOCKERS, *DISTRIBUTIONS)]
    if foreign:
        names = " ".join(foreign)
        raise BootstrapError(
            f"apt would also remove {names}; if you agree, first run: apt-get remove {names}"
        )


def check_storage(info: dict[str, Any], package: str, simulation: str) -> None:
    """Refuse an Engine that would not find the images and containers of the present one."""
    found = re.search(rf"^Inst {re.escape(package)} .*?\((?:\d+:)?((\d+)[\d.]*)", simulation, re.M)
    if not found:
        return  # an interrupted switch is reverted, and the package is still there
    uses_containerd = "io.containerd.snapshotter" in str(info.get("DriverStatus"))
    if uses_containerd and int(found[2]) < CONTAINERD_STORE_SINCE:
        problem = "keeps its images and containers in containerd's image store"
    elif not uses_containerd and info["Driver"] not in DETECTED_DRIVERS:
        problem = f"keeps its images and containers with the storage driver {info['Driver']}"
    else:
        return
    raise BootstrapError(
        f"Docker {info['ServerVersion']} {problem}, where {package} {found[1]} may not find "
        "them: remove engine.packages from the settings, or replace this machine with a new one"
    )


def check_engine(before: dict[str, Any]) -> None:
    """Raise BootstrapError unless the Engine answers, and has found its data and its Swarm."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while not (info := engine_info()):
        if time.monotonic() > deadline:
            raise BootstrapError(
                "the new Engine does not answer (see journalctl -u docker.service)"
            )
        time.sleep(1)
    old, new = describe_data(before), describe_data(info)
    if old != new:
        raise BootstrapError(f"the old Engine had {old}, and the new one has {new}")


def describe_data(info: dict[str, Any]) -> str:
    is_member = info["Swarm"]["LocalNodeState"] != "inactive"
    return f"{info['Driver']} in {info['DockerRootDir']} and {'a' if is_member else 'no'} Swarm"


def engine_info() -> dict[str, Any]:
    """Return the Engine's answer to GET /info; {} if there is none."""
    connection = http.client.HTTPConnection("docker")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(60)
    errors = (OSError, ValueError, http.client.HTTPException)
    with contextlib.closing(connection), contextlib.suppress(*errors):
        connection.sock.connect(SOCKET)
        connection.request("GET", "/info")
        response = connection.getresponse()
        return dict(json.load(response)) if response.status == http.client.OK else {}
    return {}


if __name__ == "__main__":
    main(*sys.argv[1:])
