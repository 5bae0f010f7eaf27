"""First boots that fail, or that have to install an Engine."""

from __future__ import annotations

import configparser
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from nodeagent import __version__
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.flavours import flavour
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories

TOLD = "/var/log/cloud-init-output.log"


@contextmanager
def booted(
    lab: Lab,
    name: str,
    address: str,
    data: Mapping[str, Any] | None = None,
    layers: tuple[Path, ...] = (),
    state: Path | None = None,
) -> Iterator[Machine]:
    """A machine with a server's user-data (or none), switched on and destroyed in the end.

    `state` is what its /var/lib/nodeagent holds before the first boot.
    """
    text = cluster.user_data(data, "server") if data else "#cloud-config\n{}\n"
    machine = lab.machine(name, address=address, user_data=text, layers=layers)
    try:
        if state:
            shutil.copytree(state, machine.state, dirs_exist_ok=True)
        machine.boot()
        yield machine
    finally:
        machine.destroy()


def refused(machine: Machine) -> str:
    """The one message that the bootstrap ended with; cloud-init calls the boot a failure."""
    result = machine.wait_cloud_init()
    assert "(nodeagent)" in str(result["errors"])
    said = machine.run("cloud-init", "status", check=False)
    assert (said.returncode, said.stdout) == (1, "status: error\n")
    lines = machine.read(TOLD).splitlines()
    (message,) = [line for line in lines if line.startswith("nodeagent: could not be installed")]
    assert "Traceback" not in "\n".join(lines)
    return message


def assert_nothing_is_installed(machine: Machine) -> None:
    names = ("node.yaml", "secrets.json", "bootstrap.json", "bootstrap.py", "docker.asc")
    staged = {str(paths.USER_DATA_FILES / name) for name in names}
    assert set(machine.sh("find /opt/nodeagent -type f").splitlines()) == staged
    assert machine.sh(f"stat -c %a {paths.USER_DATA_FILES}/secrets.json") == "600"
    assert (
        machine.sh("find /etc /usr/local /root /var/lib -name '*nodeagent*' -not -path '*/cloud/*'")
        == ""
    )


def _requirements() -> list[str]:
    setup = configparser.ConfigParser()
    setup.read(cluster.PROJECT / "setup.cfg")
    return setup["options"]["install_requires"].strip().splitlines()


def from_an_index(lab: Lab) -> dict[str, str]:
    """The spec's `agent`, for an index with our wheel and all it needs, as PEP 503 describes."""
    (ours,) = cluster.release().parent.glob("nodeagent-*.whl")
    others = images.wheels(_requirements(), flavour("trixie").python)
    for wheel in (ours, *others.iterdir()):
        project = re.sub(r"[-_.]+", "-", wheel.name.partition("-")[0]).lower()
        page = lab.http_root / "simple" / project / "index.html"
        page.parent.mkdir(parents=True, exist_ok=True)
        (page.parent / wheel.name).unlink(missing_ok=True)
        (page.parent / wheel.name).symlink_to(wheel)
        page.write_text(
            f'<!DOCTYPE html>\n<a href="{wheel.name}#sha256={cluster.digest(wheel)}">'
            f"{wheel.name}</a>\n"
        )
    return {"package": f"nodeagent=={__version__}", "index": f"{lab.url}/simple/"}


GO_ON = "/root/go-on"
#: Has apt stop when all is unpacked and nothing is set up, until that file is there.
HOLD_APT = f"""#!/bin/sh
[ "$DPKG_HOOK_ACTION" = configure ] && [ -e /usr/sbin/dockerd ] || exit 0
touch /run/held
until [ -e {GO_ON} ]; do sleep 0.1; done
"""


def wait_for(machine: Machine, step: str, state: str) -> dict[str, str]:
    def result() -> dict[str, str] | host.Waiting:
        status = cluster.status(machine)
        found = status.get("steps", {}).get(step, {})
        return dict(found) if found.get("state") == state else host.Waiting(status)

    return host.wait_until(result, 120, f"{step} to be {state}")


def engine_starts(machine: Machine) -> int:
    return machine.sh("journalctl -b -u docker.service").count('msg="Starting up"')


@contextmanager
def while_apt_is_held(lab: Lab, data: dict[str, Any]) -> Iterator[Machine]:
    """A machine without an Engine, whose agent has done all that it can while apt is held."""
    user_data = cluster.user_data(repositories.with_debians_engine(data), "server")
    machine = lab.machine("ways-plain", address="10.10.0.48", user_data=user_data)
    try:
        plain = flavour("trixie")
        inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
        host.run(*inside, "dpkg", "--purge", *plain.packages, timeout_s=60)
        served = lab.serve(images.repository(plain.packages, plain.suite))
        for path in (machine.root / "etc/apt/sources.list.d").iterdir():
            path.unlink()
        (machine.root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] {served} ./\n")
        machine.write("/usr/local/bin/hold-apt", HOLD_APT, 0o755)
        machine.write("/etc/dpkg/dpkg.cfg.d/hold", "pre-invoke=/usr/local/bin/hold-apt\n")
        machine.boot()
        wait_for(machine, "access", "done")
        host.wait_until(cluster.inside(machine, "/run/held").exists, 60, "apt to be held")
        yield machine
    finally:
        machine.destroy()
