"""Real Engines whose certificates have expired, as after months without power."""

from __future__ import annotations

import datetime
import json

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodeagent.machine.swarm import raft_wal
from tests.campaigns.recover.conftest import Owner
from tests.lab.clusters import cluster
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups

SWARM = "/var/lib/docker/swarm"
CERTIFICATE = f"{SWARM}/certificates/swarm-node.crt"
LONG_DAYS = 6 * 365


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


def test_a_new_cluster_returns_by_itself(owner: Owner) -> None:
    owner.create(3)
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
