"""A foreign key and a deleted token are named, in the words of the real Consul."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.machine.pki.keys_and_certificates import LocalPki
from nodeagent.spec import cluster_secrets, secrets_file, spec
from nodeagent.spec.keys_and_defaults.top_level import Cluster
from tests.lab.clusters import cluster
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.secret_searches import KEYRING, SECRETS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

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
    return secrets_file.dump(made).reveal()


def test_a_node_with_another_clusters_key_is_blocked_and_names_the_fix(
    lab: Lab, four: list[Machine]
) -> None:
    """It is new, so nothing but its key is wrong; the cluster does not notice it."""
    data = cluster.cluster_file(lab)
    stranger = lab.machine(
        "worker7", address="10.10.0.27", user_data=cluster.user_data(data, "worker")
    )
    try:
        stranger.boot()
        stranger.wait_cloud_init()
        stranger.run("systemctl", "stop", "nodeagent", paths.CONSUL_UNIT)
        stranger.run("rm", "-f", KEYRING)
        stranger.write(SECRETS, worker_secrets(time.time()), 0o600)
        with undisturbed(four):
            message = blocked(stranger, "cannot decrypt this node's gossip: the key")
        assert f"of {SECRETS}, is not the cluster's" in message
        assert "nodeagent install --secrets FILE" in message
    finally:
        stranger.destroy()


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
