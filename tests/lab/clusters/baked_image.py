"""Machines from a baked image: `bake` makes one machine an image, and `make` others from it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.rig import host
from tests.lab.rig.droplet import Droplet
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories

PROVISION = "packer/provision.sh"


def provisioning(
    lab: Lab, machine: Machine | Droplet, data: Mapping[str, Any], commit: str = ""
) -> str:
    """Give a machine packer/provision.sh and a cluster file; return what makes it an image.

    The script is that of `commit`, or else of this tree.
    """
    script = (cluster.PROJECT / PROVISION).read_text("utf-8")
    if commit:
        script = host.run("git", "-C", cluster.PROJECT, "show", f"{commit}:{PROVISION}").stdout
    machine.write("/srv/provision.sh", script)
    machine.write("/srv/cluster.yaml", json.dumps(data))
    fetch = f"curl -sSf -o /tmp/nodeagent.pyz {data['agent']['url']}"
    machine.sh("rm -f /etc/apt/sources.list.d/*")
    machine.write("/etc/apt/sources.list", repositories.nftables_source(lab))
    return f"{fetch}; mv /srv/cluster.yaml /tmp; sh -eu /srv/provision.sh"


def bake(lab: Lab, data: Mapping[str, Any], commit: str, directory: Path) -> None:
    """Make an image with this cluster file and its release, which is that of `commit`.

    `directory` gets `upper` and `volumes`, as the machine had from which the image was made.
    """
    directory.mkdir()
    machine = lab.machine("image", address="10.10.9.1")
    try:
        machine.boot()
        machine.wait_booted()
        machine.sh(provisioning(lab, machine, data, commit), timeout_s=180)
        machine.power_off()
        for part in ("upper", "volumes"):
            host.run("cp", "-a", machine.directory / part, directory / part, timeout_s=120)
    finally:
        machine.destroy()


def make(
    lab: Lab, image: Path, user_data: Mapping[str, str], addresses: Mapping[str, str]
) -> list[Machine]:
    """Make machines from an image, switched off. Each one's name is its role and a number."""
    machines = []
    for name, address in addresses.items():
        role = name.rstrip("0123456789")
        layers = [image / "upper"]
        machine = lab.machine(name, address=address, user_data=user_data[role], layers=layers)
        host.run("cp", "-a", f"{image / 'volumes'}/.", machine.volumes, timeout_s=120)
        machines.append(machine)
    return machines
