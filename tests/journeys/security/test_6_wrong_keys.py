"""Gossip refuses strangers, and a foreign key and a deleted token are named in Consul's words.

`diagnose` reports gossip with a wrong key for 90 s. All steps that cause it are in this file, so
that the journey waits for that only once.
"""

from __future__ import annotations

import base64
import functools
import json
import os
import socket
import time
from collections.abc import Callable, Iterator

import pytest

from nodeagent.core import paths
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Cluster
from tests.lab.clusters import cluster
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.secret_searches import (
    KEYRING,
    SECRETS,
    STRANGER,
    foreign_consul,
    members,
    socket_in,
    stranger,
)
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.stolen_keys import consuls_words, packed, wait_said

NODE_TOKEN = "/var/lib/nodeagent/node-token.json"
PKI = LocalPki()


@pytest.fixture
def worker(four: list[Machine]) -> Iterator[Machine]:
    """The worker; its secrets are restored and it is ready again afterwards."""
    machine = four[-1]
    kept = machine.read(SECRETS)
    yield machine
    machine.write(SECRETS, kept, 0o600)
    cluster.wait_ready(four)


def blocked(machine: Machine, words: str) -> str:
    """The whole message of a machine that is blocked with these words in it."""

    def seen() -> bool | Waiting:
        said = cluster.status(machine)
        is_it = said.get("state") == "blocked" and words in said["sentence"]
        return is_it or Waiting(str(said.get("sentence")))

    machine.run("systemctl", "restart", "nodeagent")  # now, and not at its slow timer
    wait_until(seen, 90, f"{machine.name} to be blocked: {words}")
    return str(cluster.status(machine)["sentence"])


def worker_secrets(now: float) -> str:
    """What a worker of another cluster has, made at this time."""
    data = spec.parse("{cluster: demo, servers: 1, address: eth1, datacenter: lab}", "x", Cluster)
    made = cluster_secrets.for_workers(cluster_secrets.new(PKI, now), data, PKI, now)
    return cluster_secrets.dump(made).reveal()


NO_KEY = {
    "without a key": "Remote state is encrypted and encryption is not configured",
    "with another key": "No installed keys could decrypt the message",
}


@pytest.mark.parametrize("how", NO_KEY)
def test_gossip_takes_no_stranger_in(lab: Lab, four: list[Machine], how: str) -> None:
    key = {"encrypt": base64.b64encode(os.urandom(32)).decode()} if "another" in how else {}
    with foreign_consul(lab, "stranger", config=key) as consul:
        for machine in (four[0], four[-1]):
            said = consul.ask("PUT", f"agent/join/{machine.address}")
            assert said.status == 500
            assert NO_KEY[how] in said.text
            assert [each["Name"] for each in consul.ask("GET", "agent/members").json()] == [
                "stranger"
            ]
    assert set(members(four[0])) == {machine.name for machine in four}


def engines_words(machine: Machine) -> str:
    return machine.journal("docker", since="-2min")


# memberlist/net.go: message types. Consul 1.8.7 and Engine 26.1 have the same library.
PING, PUSH_PULL, ENCRYPTED = b"\0", b"\6", b"\n"
GOSSIP: dict[str, tuple[int, Callable[[Machine], str], str]] = {
    "consul": (8301, consuls_words, "Decrypt packet failed"),
    "swarm": (7946, engines_words, "Decrypt packet failed"),
}


@pytest.mark.parametrize("whose", GOSSIP)
@pytest.mark.parametrize("role", ["server", "worker"])
def test_gossip_that_is_not_encrypted_is_not_understood(
    lab: Lab, four: list[Machine], role: str, whose: str
) -> None:
    """A stream is answered, but with what only members can read; a packet is not at all."""
    machine = four[0] if role == "server" else four[-1]
    port, words, complaint = GOSSIP[whose]
    with socket_in(lab.netns_path) as stream:
        stream.connect((machine.address, port))
        state = {"Nodes": 0, "UserStateLen": 0, "Join": True}
        stream.sendall(PUSH_PULL + packed(state))
        answer = stream.recv(4096)
        assert answer[:1] == ENCRYPTED
        assert machine.name.encode() not in answer
        asker = f"from={':'.join(map(str, stream.getsockname()))}"
        refused = "Encryption is configured but remote state is not encrypted"
        wait_said(functools.partial(words, machine), f"{refused} {asker}")
    with stranger(lab), socket_in(lab.netns_path, socket.SOCK_DGRAM) as packets:
        packets.bind((STRANGER, 0))
        packets.sendto(PING + packed({"SeqNo": 1, "Node": ""}), (machine.address, port))
        asker = f"from={':'.join(map(str, packets.getsockname()))}"
        wait_said(functools.partial(words, machine), f"{complaint}: .*{asker}")
        packets.setblocking(False)
        with pytest.raises(BlockingIOError):
            packets.recv(4096)


def test_a_node_with_another_clusters_key_is_blocked_and_names_the_fix(
    lab: Lab, four: list[Machine]
) -> None:
    """It is new, so nothing but its key is wrong; the cluster does not notice it."""
    data = cluster.cluster_file(lab)
    newcomer = lab.machine(
        "worker7", address="10.10.0.27", user_data=cluster.user_data(data, "worker")
    )
    try:
        newcomer.boot()
        newcomer.wait_cloud_init()
        newcomer.run("systemctl", "stop", "nodeagent", paths.CONSUL_UNIT)
        newcomer.run("rm", "-f", KEYRING)
        newcomer.write(SECRETS, worker_secrets(time.time()), 0o600)
        with undisturbed(four):
            message = blocked(newcomer, "cannot decrypt this node's gossip: the key")
        assert f"of {SECRETS}, is not the cluster's" in message
        assert "nodeagent install --secrets FILE" in message
    finally:
        newcomer.destroy()


def test_a_deleted_token_is_named_and_one_command_replaces_it(
    four: list[Machine], worker: Machine
) -> None:
    """Named, and asked for anew by the one command that the message gives."""
    own = worker.read(NODE_TOKEN)
    assert (
        "delete Consul's token for"
        in four[0].run("nodeagent", "secrets", "forget", worker.name).stdout
    )
    message = blocked(worker, "Consul does not know the token that this node shows")
    assert f"rm {NODE_TOKEN}" in message
    assert worker.read(NODE_TOKEN) == own
    worker.sh(f"rm {NODE_TOKEN}; systemctl restart nodeagent")
    cluster.wait_ready(four)
    assert json.loads(worker.read(NODE_TOKEN))["tokens"] != json.loads(own)["tokens"]
