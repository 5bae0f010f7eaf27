"""An owner whose cluster has a stack with a secret, and the faults that the tests share."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.scenarios import backups
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

RECOVER = "nodeagent recover demo"


@dataclass
class Owner:
    """A laptop with the directory `demo`, and the machines that are there now.

    It logs in at public addresses, and the cluster uses private ones.
    """

    lab: Lab
    laptop: Laptop
    key: str
    machines: dict[str, Machine] = field(default_factory=dict)
    swarm_id: str = ""

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    @property
    def all(self) -> list[Machine]:
        return list(self.machines.values())

    def use(self, release: Path) -> None:
        (self.laptop.home / "bin/nodeagent").unlink(missing_ok=True)
        (self.laptop.home / "bin/nodeagent").symlink_to(release)

    def rent(self, *names: str) -> list[str]:
        """Boot plain machines with the stack's image, and return their lines for a list."""
        lines = []
        for name in names:
            number = int(name[-1]) + (10 if name.startswith("server") else 20)
            machine = self.machines[name] = self.lab.machine(name, address=f"10.10.0.{number}")
            let_in(machine, f"192.0.2.{number}", self.key)
            repositories.use_only(machine, repositories.nftables_source(self.lab))
            machine.boot()
            lines.append(f"{name} 192.0.2.{number} {machine.address}")
        rented = [self[name] for name in names]
        for machine in rented:
            machine.wait_cloud_init(300)
        cluster.on_all(rented, f"curl -sSf {self.lab.serve(images.box_archive())} | docker load")
        return lines

    def create(self, servers: int, **settings: object) -> None:
        """Create a cluster with one worker, the stack, and a key of the owner's in Consul."""
        names = [f"server{number + 1}" for number in range(servers)]
        lines = self.rent(*names, "worker1")
        (self.laptop.home / "machines.txt").write_text("\n".join(lines) + "\n")
        settings = {"consul": cluster.cluster_file(self.lab)["consul"], **settings}
        (self.laptop.home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
        self.laptop.must("nodeagent bootstrap demo machines.txt --open")
        backups.deploy(self["server1"], "worker1")
        backups.wait_stack(self.all, "worker1")
        self["server1"].sh("nodeagent consul kv put owner kept")
        self.swarm_id = cluster.swarm(self["server1"])["Cluster"]["ID"]

    def destroy(self, *names: str) -> None:
        for name in names:
            self.machines.pop(name).destroy()

    def node_ids(self) -> dict[str, str]:
        return {each.name: cluster.swarm(each)["NodeID"] for each in self.all}

    def wait_advised(self, machine: Machine) -> None:
        """Return when the node's `status`, and `diagnose` on the laptop, name the command."""
        backups.wait_said(machine, "nodeagent status", RECOVER)

        def is_advised() -> bool | Waiting:
            said = self.laptop.type("nodeagent diagnose demo")
            return RECOVER in said or Waiting(said)

        wait_until(is_advised, 120, "diagnose to name the command", pause_s=10)

    def follow_plan(self) -> str:
        """Type the command that the plan ends with; return both outputs."""
        plan = self.laptop.must(f"{RECOVER} --plan")
        [command] = re.findall(rf"{RECOVER} .*--yes", plan)
        return plan + self.laptop.must(f"time {command}")

    def recover(self) -> str:
        """Follow the plan, and check the cluster; return the outputs."""
        said = self.follow_plan()
        self.assert_whole()
        return said

    def assert_whole(self) -> None:
        server = self.all[0]
        assert assert_one_swarm(self.all) == self.swarm_id
        backups.wait_members(server, self.machines)
        backups.wait_stack(self.all, "worker1")
        assert "nothing to change" in self.laptop.must("nodeagent push demo")
        assert "nothing to recover" in self.laptop.must(RECOVER)

    def owners_key(self) -> str:
        return self.all[0].sh("nodeagent consul kv get owner", check=False)


@contextlib.contextmanager
def new_owner(lab: Lab, home: Path) -> Iterator[Owner]:
    made = Owner(lab, Laptop(lab, home, {"XDG_CACHE_HOME": str(home / "cache")}), make_laptop(home))
    made.use(cluster.release())
    (home / "demo").mkdir()
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    try:
        yield made
    finally:
        made.destroy(*made.machines)
        lab.run("ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)


@pytest.fixture
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with new_owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        yield made
