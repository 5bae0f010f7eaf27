"""One cluster of three servers has one fault after another, and is whole after each."""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Iterator
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodeagent.core import paths
from nodeagent.machine.swarm import raft_wal
from tests.campaigns.recover.conftest import RECOVER, Owner, new_owner
from tests.lab.clusters import cluster
from tests.lab.observers.membership import voters
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups

pytestmark = pytest.mark.in_order

SWARM = "/var/lib/docker/swarm"
CERTIFICATE = f"{SWARM}/certificates/swarm-node.crt"
LONG_DAYS = 6 * 365


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with new_owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.create(3)
        yield made


def test_the_advice_of_diagnose_repairs_a_server_with_a_truncated_snapshot(owner: Owner) -> None:
    server, laptop = owner["server2"], owner.laptop
    # For this, that server first writes a snapshot to its own data directory.
    laptop.must("nodeagent consul demo --node server2 snapshot save -stale consul.snap")
    server.sh(f"truncate -s 100 {paths.CONSUL_DATA}/raft/snapshots/*/state.bin")
    server.run("systemctl", "restart", paths.CONSUL_UNIT, check=False, timeout_s=60)

    def advice() -> str | Waiting:
        said = laptop.type("nodeagent diagnose demo")
        command = re.search(rf"{RECOVER}.*", said)
        return command[0] if command and "any existing snapshots" in said else Waiting(said)

    plan = laptop.must(wait_until(advice, 120, "diagnose to name the damage", pause_s=5))
    [command] = re.findall(rf"{RECOVER} .*--yes", plan)
    laptop.must(command)
    owner.assert_whole()
    stale = "nodeagent consul kv get -stale owner"
    wait_until(lambda: server.sh(stale, check=False) == "kept", 60, "the server to have the data")
    laptop.must("nodeagent diagnose demo --wait")


def certificate(machine: Machine) -> x509.Certificate:
    return x509.load_pem_x509_certificate(machine.read(CERTIFICATE).encode())


def days_left(machine: Machine) -> int:
    left = certificate(machine).not_valid_after_utc - datetime.datetime.now(datetime.timezone.utc)
    return round(left / datetime.timedelta(days=1))


def days_issued(server: Machine) -> float:
    spec = json.loads(server.sh("docker info --format '{{json .Swarm.Cluster.Spec}}'"))
    return float(spec["CAConfig"]["NodeCertExpiry"] / 86400e9)


def expire(server: Machine, machines: list[Machine]) -> None:
    """Sign their certificates again with an end in the past, and switch them off and on.

    A new Swarm's CA is valid from five minutes before it was made.
    """
    store = raft_wal.read(cluster.inside(server, SWARM), "")
    key = serialization.load_pem_private_key(store.authority[1], password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    start = x509.load_pem_x509_certificate(store.authority[0]).not_valid_before_utc
    for machine in machines:
        old, end = certificate(machine), start + datetime.timedelta(minutes=1)
        builder = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            start,
            end,
            [*old.extensions],
        )
        pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        machine.write(CERTIFICATE, pem.decode())
        machine.kill()
    for machine in machines:
        machine.boot()
    for machine in machines:
        machine.wait_booted(120)
        backups.wait_said(machine, "journalctl -b -u docker", "not valid after")


def test_a_cluster_with_expired_certificates_returns_by_itself(owner: Owner) -> None:
    """As after months without power."""
    server, worker = owner["server1"], owner["worker1"]
    print("days left:", {machine.name: days_left(machine) for machine in owner.all})
    assert days_issued(server) == LONG_DAYS
    expire(server, [worker])
    cluster.wait_ready(owner.all)
    owner.assert_whole()

    expire(server, owner.all)
    cluster.wait_ready(owner.all)
    owner.assert_whole()

    assert days_left(worker) == LONG_DAYS, "the leader has restarted"
    server.sh("docker swarm update --cert-expiry 2160h; systemctl restart nodeagent")
    cluster.wait_ready([server])
    assert days_issued(server) == 90, "that is the owner's choice"


def test_two_of_three_servers_are_replaced_by_following_what_is_printed(owner: Owner) -> None:
    """They are rebuilt at once, so they answer with other host keys. No command is refused."""
    laptop = owner.laptop
    owner.destroy("server1", "server3")
    owner.rent("server1", "server3")

    def first_command(verb: str) -> str | Waiting:
        said = " ".join(laptop.type(f"nodeagent {verb} demo").split())
        commands = re.findall(r"nodeagent \w+ demo", said)
        return commands[0] if commands[:1] == [RECOVER] else Waiting(said)

    for verb in ("status", "diagnose"):
        wait_until(partial(first_command, verb), 120, f"{verb} to name recover first", pause_s=5)
    # On a terminal, it asks whether the servers are gone.
    said = laptop.must(f"echo yes | script -qec '{RECOVER} | cat' /dev/null")
    assert "The cluster is recovered." in said
    for add in re.findall(r"nodeagent add .*--replace", said):
        laptop.must(add)
    assert len(voters(owner["server2"])) == 3
    owner.assert_whole()


def test_all_databases_of_consul_are_damaged(owner: Owner) -> None:
    """Last, because it loses the owner's key."""
    servers = [owner[name] for name in cluster.SERVERS]
    database = backups.container(owner["worker1"], "db")
    cluster.on_all(servers, f"systemctl stop nodeagent {paths.CONSUL_UNIT}")
    damage = f"head -c 16384 /dev/urandom | dd of={paths.CONSUL_DATA}/raft/raft.db conv=notrunc"
    cluster.on_all(
        servers, f"{damage}; rm -rf {paths.CONSUL_DATA}/raft/wal; systemctl start nodeagent"
    )
    backups.wait_said(servers[0], "nodeagent diagnose", RECOVER)
    assert "keys that you have stored in it are lost" in owner.recover()
    assert backups.container(owner["worker1"], "db") == database
