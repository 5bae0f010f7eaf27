"""What real Engines make of a backup's Swarm, and of an object that is brought back from it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodeagent.agent.features.backups.restore.one_service_or_secret import create_from_backup
from nodeagent.machine.backup.snapshot_and_send import LocalBackupTools
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm import protobuf
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared.backups.contents import Backup, BackupManifest
from tests.contract.surroundings import needs_root
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = [pytest.mark.lab, pytest.mark.full, needs_root]

SLEEPER = f"--detach --stop-signal KILL {cluster.BOX_IMAGE} sleep 9999"
ROTATION_S = 20  # in place of 12 hours


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with Lab(tmp_path) as lab:
        yield lab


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

    def networks(self) -> dict[str, str]:
        """The subnets of the Swarm's networks, by their names."""
        listed: list[JsonObject] = self.tools.swarm_contents()["network"]
        return {each["Name"]: each["IPAM"]["Config"][0]["Subnet"] for each in listed}


def until_it_works(machine: Machine, command: str, timeout_s: float = 60) -> None:
    def works() -> bool | Waiting:
        said = machine.run("sh", "-c", command, check=False, timeout_s=60)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(works, timeout_s, f"`{command}` to work")


@pytest.mark.parametrize("flavour", ["trixie", "sid"])
def test_a_restored_swarm_gets_nothing_that_a_new_one_gets(lab: Lab, flavour: str) -> None:
    machine = boot(lab, "one", "10.10.0.11", flavour)
    manager = Manager(machine)
    machine.sh(
        f"docker swarm init --advertise-addr {machine.address} --data-path-port 7789 "
        "--default-addr-pool 10.99.0.0/16 --default-addr-pool-mask-length 26 "
        "--task-history-limit 2 --dispatcher-heartbeat 7s --cert-expiry 500h"
    )
    until_it_works(machine, "echo y | docker network rm ingress")
    until_it_works(machine, "docker network create -d overlay --ingress my-ingress")
    machine.sh("docker network create -d overlay --attachable inner")
    backup = manager.backup()
    # The Engine goes on listing its own copy of the removed network.
    networks = {name: manager.networks()[name] for name in ("my-ingress", "inner")}
    machine = manager.replace_machine()
    manager.restore(backup)

    machine.sh(f"docker run --network inner {SLEEPER}", timeout_s=60)
    links = machine.sh("for each in /run/docker/netns/1-*; do nsenter -n$each ip -d link; done")
    ports = {text.split()[0] for text in links.split("dstport")[1:]}
    assert {"ports": ports, **manager.networks()} == {"ports": {"7789"}, **networks}
    swarm = manager.tools.swarm_contents()["swarm"]
    for key in ("Spec", "DefaultAddrPool", "SubnetSize", "DataPathPort", "JoinTokens"):
        assert swarm[key] == backup.listed["swarm"][key]
    machine.sh("docker network create -d overlay later")
    subnet = manager.networks()["later"]
    assert subnet.startswith("10.99.")
    assert subnet.endswith("/26")
    assert subnet not in networks.values()


def test_a_service_is_brought_back_with_what_only_a_newer_api_has(lab: Lab) -> None:
    machine = boot(lab, "one", "10.10.0.11", "sid")
    manager = Manager(machine)
    machine.sh(f"docker swarm init --advertise-addr {machine.address}")
    machine.sh("docker network create -d overlay inner; echo hush | docker secret create word -")
    options = "--replicas 0 --no-resolve-image --oom-score-adj 500 --network inner --secret word"
    machine.sh(f"docker service create --name web {options} {SLEEPER}")
    backup = manager.backup()
    machine.sh("docker service rm web; docker secret rm word; docker network rm inner")
    create_from_backup("service", "web", backup, manager.tools, print)
    [service] = json.loads(machine.sh("docker service inspect web"))
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["OomScoreAdj"] == 500


def rotate_keys_sooner(machine: Machine) -> None:
    """Change swarmkit's `DefaultKeyRotationInterval` in this machine's own copy of dockerd."""
    program = cluster.inside(machine, machine.sh("realpath $(command -v dockerd)").strip())
    usual, short = ((s * 10**9).to_bytes(8, "little") for s in (12 * 3600, ROTATION_S))
    content = program.read_bytes()
    if usual not in content:
        pytest.skip("this processor's code has the interval in several pieces")
    machine.sh("systemctl stop docker.socket docker.service", timeout_s=60)
    program.write_bytes(content.replace(usual, short))
    machine.sh("systemctl start docker.service", timeout_s=60)


def wait_for_rotation(manager: Manager) -> None:
    def lamport_clock() -> int:
        store = manager.store()
        return protobuf.int_field(store.objects[5, store.swarm_id.encode()], 6)

    before = lamport_clock()
    wait_until(lambda: lamport_clock() != before, 2 * ROTATION_S, "the Swarm to rotate its keys")


def primary_keys(machine: Machine) -> list[tuple[str, str]]:
    """For each change of an Engine's keys, how the primary ones for gossip and IPsec begin."""
    journal = machine.journal("docker")
    gossip = re.findall(r"Primary Key (\w+)", journal)
    ipsec = re.findall(r'(?:Primary: |primary=")\(key: (\w+)', journal)
    return list(zip(gossip, ipsec, strict=False))


def test_a_surviving_worker_follows_the_keys_after_they_have_gone_back(lab: Lab) -> None:
    """One rotation falls between the backup and the loss, and three follow the restore."""
    machine, worker = boot(lab, "one", "10.10.0.11"), boot(lab, "two", "10.10.0.12")
    manager = Manager(machine)
    rotate_keys_sooner(machine)
    machine.sh(f"docker swarm init --advertise-addr {machine.address}")
    machine.sh("docker network create -d overlay --attachable inner")
    token = machine.sh("docker swarm join-token -q worker").strip()
    worker.sh(f"docker swarm join --token {token} {machine.address}", timeout_s=60)
    worker.sh(f"docker run --name survivor --network inner {SLEEPER}", timeout_s=60)

    def learns_of(name: str) -> None:
        machine.sh(f"docker run --rm --name {name} --network inner {SLEEPER}", timeout_s=60)
        until_it_works(worker, f"docker exec survivor ping -c 1 -w 1 {name}", 120)
        machine.sh(f"docker rm -f {name}")

    wait_for_rotation(manager)
    backup = manager.backup()
    wait_for_rotation(manager)
    learns_of("before")
    machine = manager.replace_machine()
    rotate_keys_sooner(machine)
    manager.restore(backup)
    for _ in range(3):
        wait_for_rotation(manager)

    def has_had_the_same_keys() -> bool | Waiting:
        managers, workers = primary_keys(machine), primary_keys(worker)
        is_same = len(managers) >= 3 and workers[-len(managers) :] == managers
        return is_same or Waiting(f"{managers} on the manager, {workers} on the worker")

    wait_until(has_had_the_same_keys, ROTATION_S, "both Engines to have had the same primary keys")
    learns_of("after")
