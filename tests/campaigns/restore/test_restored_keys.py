"""A worker that has outlived its manager follows the network keys of the restored Swarm."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.machine.swarm import protobuf
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.restored_swarm import SLEEPER, Manager, boot, until_it_works

ROTATION_S = 20  # in place of 12 hours


@pytest.fixture(autouse=True)
def _destroy_machines(lab: Lab) -> Iterator[None]:
    """The next file in this lab needs their addresses."""
    yield
    for name, machine in lab.machines().items():
        if name in ("one", "two", "new"):
            machine.destroy()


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
