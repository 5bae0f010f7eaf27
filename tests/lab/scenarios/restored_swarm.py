"""A Swarm without agents whose manager is backed up, destroyed and restored."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared.backups.contents import Backup, BackupManifest
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

SLEEPER = f"--detach --stop-signal KILL {cluster.BOX_IMAGE} sleep 9999"


def boot(lab: Lab, name: str, address: str, flavour: str = "trixie") -> Machine:
    machine = lab.machine(name, address=address, flavour=flavour)
    machine.write("/etc/docker/daemon.json", json.dumps({"debug": True}))  # it logs its keys
    machine.boot()
    machine.wait_booted(180)
    url = lab.serve(images.box_archive(), "box.tar")
    machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)
    return machine


@dataclass
class Manager:
    """An Engine without an agent, and the program's own tools on its socket and its files."""

    machine: Machine

    @property
    def tools(self) -> LocalBackupTools:
        return LocalBackupTools(socket=cluster.inside(self.machine, "/run/docker.sock"))

    @property
    def directory(self) -> Path:
        return self.machine.volumes / "var/lib/docker/swarm"

    def store(self) -> SwarmStore:
        return self.tools.read_swarm_store(self.directory)

    def backup(self) -> Backup:
        manifest = BackupManifest("id", "demo", 0.0, self.machine.name, "", "", "", nodes=())
        return Backup(manifest, "", "", b"", self.store(), self.tools.swarm_contents())

    def replace_machine(self) -> Machine:
        """Destroy it, and boot a new one with its address."""
        lost = self.machine
        lost.destroy()
        self.machine = boot(lost.lab, "new", lost.address, lost.flavour)
        return self.machine

    def restore(self, backup: Backup) -> None:
        assert backup.store is not None
        swarm_spec = backup.listed["swarm"]["Spec"]
        self.tools.restore_swarm(self.directory, backup.store, swarm_spec, self.machine.address)
        own = "$(docker info -f '{{.Swarm.NodeID}}')"
        shown = self.machine.sh(f"docker node inspect -f '{{{{.Spec.Availability}}}}' {own}")
        assert shown == "pause"
        until_it_works(self.machine, f"docker node update --availability active {own}")

    def networks(self) -> dict[str, str]:
        """The subnets of the Swarm's networks, by their names."""
        listed: list[JsonObject] = self.tools.swarm_contents()["network"]
        return {each["Name"]: each["IPAM"]["Config"][0]["Subnet"] for each in listed}


def until_it_works(machine: Machine, command: str, timeout_s: float = 60) -> None:
    def works() -> bool | Waiting:
        said = machine.run("sh", "-c", command, check=False, timeout_s=60)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(works, timeout_s, f"`{command}` to work")
