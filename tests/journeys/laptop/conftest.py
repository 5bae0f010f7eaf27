"""Three machines as a template leaves them, and a laptop with the wheel in a new environment."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import NFTABLES
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images, releases
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

ADDRESSES = {"alder": "192.0.2.11", "birch": "192.0.2.21", "cedar": "192.0.2.22"}
INVENTORY = """\
[managers]
alder ansible_host=192.0.2.11

[workers]
birch ansible_host=192.0.2.21 ansible_port=2222

[all:vars]
ansible_user=root
"""
#: The addresses are public, and the kernel that these machines share may have no WireGuard.
OWNERS_SETTINGS = "# The owner's comment.\nnetwork:\n  encryption: off\nbackups:\n  every: never\n"
DATA_ROOT = "/var/lib/docker/own"  # the lab's machines have no other disk for it
BIRCH_SETTINGS = f"""\
engine:
  options: {{"data-root": "{DATA_ROOT}", "storage-driver": "overlay2", "log-driver": "journald"}}
"""
BOOTSTRAP = "nodeagent bootstrap demo inventory.ini"


@dataclass
class Owner:
    """The laptop and the machines. alder is the server, birch the worker, and cedar is spare."""

    laptop: Laptop
    machines: dict[str, Machine] = field(default_factory=dict)
    #: What the commands that made the cluster have printed, and the server's Engine before them.
    plan: str = ""
    bootstrap: str = ""
    baked_engine_pid: object = None

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def nodes(self) -> list[Machine]:
        return [self["alder"], self["birch"]]

    def read(self, name: str) -> str:
        return (self.laptop.home / "demo" / name).read_text("utf-8")

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace a text in a file of the cluster's directory."""
        assert old in self.read(name), self.read(name)
        (self.laptop.home / "demo" / name).write_text(self.read(name).replace(old, new), "utf-8")

    def refused(self, command: str) -> str:
        """Type a command after which the owner has to act; return what it printed."""
        said, _, code = self.laptop.type(command).rpartition("\nexit ")
        assert int(code) == Exit.BLOCKED, said
        return said


def bake(lab: Lab, machine: Machine) -> None:
    """As packer/provision.sh does, without sealing it."""
    keys = {"cluster": "any", "servers": 1, "address": "host0"}
    consul = cluster.cluster_file(lab)["consul"]
    engine = {"options": {"labels": ["baked=yes"]}}
    machine.write("/root/cluster.yaml", json.dumps({**keys, "consul": consul, "engine": engine}))
    machine.sh(
        f"curl -sSfo /root/nodeagent.pyz {lab.serve(cluster.release())} && "
        "python3 /root/nodeagent.pyz install --no-start && nodeagent bake /root/cluster.yaml",
        timeout_s=600,
    )


@contextlib.contextmanager
def new_owner(lab: Lab, home: Path) -> Iterator[Owner]:
    key = make_laptop(home)
    environment = {"XDG_CACHE_HOME": str(home / "cache"), "DOCKER_CONFIG": str(home / "docker")}
    made = Owner(Laptop(lab, home, environment))
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    try:
        for name, address in ADDRESSES.items():
            machine = lab.machine(name, address=address.replace("192.0.2", "10.10.0"))
            made.machines[name] = machine
            let_in(machine, address, key)
            repositories.install(machine, NFTABLES)
            if name == "birch":
                machine.write("/etc/ssh/sshd_config.d/port.conf", "Port 2222\n")
            machine.boot()
        command = releases.install_wheel(home / "venv")
        releases.warm_cache(command, environment)
        (home / "bin/nodeagent").symlink_to(command)
        client = images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker"
        (home / "bin/docker").symlink_to(client)
        (home / "inventory.ini").write_text(INVENTORY)
        (home / "demo/nodes").mkdir(parents=True)
        (home / "demo/nodes/birch.yaml").write_text(BIRCH_SETTINGS)
        (home / "demo/cluster.yaml").write_text(OWNERS_SETTINGS)
        for machine in made.machines.values():
            machine.wait_cloud_init(300)
        for machine in made.nodes:
            machine.sh("hostnamectl set-hostname debian", timeout_s=120)
        bake(lab, made["alder"])
        made.baked_engine_pid = engine_pid(made["alder"])

        made.laptop.must(made.refused(BOOTSTRAP).partition("and dashes: ")[2])
        made.plan = made.laptop.must(f"{BOOTSTRAP} --plan")
        assert made.read("cluster.yaml") == OWNERS_SETTINGS
        assert not cluster.inside(made["birch"], "/opt/nodeagent").exists()
        made.bootstrap = made.laptop.must(BOOTSTRAP)
        yield made
    finally:
        for machine in made.machines.values():
            machine.destroy()
        lab.run("ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        shutil.rmtree(home / "venv", ignore_errors=True)


@pytest.fixture(scope="package")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with new_owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        yield made
