"""Root on a worker tries all ways to write to Consul and to find a secret; so does a container."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.journeys.first_cluster.test_3_root_on_a_worker import is_done
from tests.journeys.first_cluster.test_4_containers import assert_isolated
from tests.lab.observers.secret_searches import (
    PREFIX,
    Call,
    ask,
    disk,
    dump_daemon_memory,
    gather,
    own_token,
    search,
    servers_secrets,
    store,
)
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios.stolen_keys import Loot, search_worker

pytestmark = pytest.mark.usefixtures("whole_afterwards")


@pytest.fixture(scope="module")
def loot(four: list[Machine]) -> Loot:
    """What root finds on the worker's disk."""
    return search_worker(four[-1])


OTHERS = (
    "nodes/server1/secrets",
    "nodes/server1/token",
    "nodes/other/token",
    "swarm/state",
    "swarm/manager-token",
    "swarm/manager-join",
    "swarm/manager-join-second",
    "swarm/new",
    "secrets/state",
    "worker/swarm",
    "worker/secrets",
    "new",
)


def kv_writes(key: str, session: str) -> Iterator[Call]:
    """Every way to write or delete a key in Consul."""
    value = base64.b64encode(b"owned").decode()
    folder = key.rpartition("/")[0] + "/"
    yield "PUT", f"kv/{key}", "owned"
    yield "PUT", f"kv/{key}?cas=0", "owned"
    yield "PUT", f"kv/{key}?acquire={session}", "owned"
    yield "DELETE", f"kv/{key}", None
    yield "DELETE", f"kv/{folder}?recurse", None
    for verb in ("set", "cas", "lock", "delete", "delete-cas"):
        operation = {"Verb": verb, "Key": key, "Value": value, "Index": 0, "Session": session}
        yield "PUT", "txn", [{"KV": operation}]
    yield "PUT", "txn", [{"KV": {"Verb": "delete-tree", "Key": folder}}]


def test_no_token_on_a_worker_writes_what_is_not_its_own(four: list[Machine], loot: Loot) -> None:
    server, worker = four[0], loot.worker
    before = store(server)
    said = ask(worker, "PUT", "session/create", {"Node": worker.name}, token=loot.own)
    session = said.json()["ID"]
    try:
        done = [
            (token, write)
            for token in (None, *loot.tokens)
            for key in (*(f"{PREFIX}{key}" for key in OTHERS), "nodeagent/other/x", "elsewhere/x")
            for write in kv_writes(key, session)
            if is_done(ask(worker, *write, token=token))
        ]
        assert done == []
        assert store(server) == before
        own = list(kv_writes(f"{PREFIX}nodes/{worker.name}/x/x", session))
        mine = [write for write in own if is_done(ask(worker, *write, token=loot.own))]
        assert {write[0] for write in mine} == {"PUT", "DELETE"}, "its own it does write"
    finally:
        ask(worker, "PUT", f"session/destroy/{session}", token=loot.own)
        ask(worker, "DELETE", f"kv/{PREFIX}nodes/{worker.name}/x/x", token=loot.own)
    assert store(server) == before


def test_a_worker_has_nothing_of_what_is_the_servers(
    four: list[Machine], loot: Loot, tmp_path: Path
) -> None:
    server, worker = four[0], loot.worker
    named = servers_secrets(four[:3])
    for machine, tokens in ((server, (own_token(server),)), (worker, loot.tokens)):
        gather(machine, tokens, tmp_path / machine.name / "told")
        dump_daemon_memory(machine, tmp_path / machine.name / "memory")

    def found(machine: Machine) -> dict[str, set[str]]:
        return search(named, tmp_path / machine.name, *disk(machine))

    assert found(worker) == {}

    # The control: on a server the same search finds what is there, in every kind of source.
    by_file = {Path(file).name: names for file, names in found(server).items()}
    key = "seed 0 in base64"
    assert key in by_file["secrets.json"]
    assert key in by_file["user-data.txt"]
    assert key in by_file["agent"], "in the agent's memory"
    assert "server token" in by_file["consul"], "in Consul's memory"
    assert "key of server1" in by_file["node.pem"], "base64 in lines"
    assert "managers' join token" in by_file["api.1.kv_?recurse"], "base64 in Consul's answer"
    raft_logs = [names for file, names in by_file.items() if file.endswith(("raft.db", ".wal"))]
    assert any("managers' join token" in names for names in raft_logs)


def test_the_search_finds_secrets_that_are_encoded(tmp_path: Path) -> None:
    secret = os.urandom(32)
    for shift in range(3):
        text = base64.b64encode(b"x" * shift + secret + b"y" * 30)
        (tmp_path / f"base64.{shift}").write_bytes(text)
        (tmp_path / f"twice.{shift}").write_bytes(base64.b64encode(b"user-data: " + text))
        lines = base64.encodebytes(b"x" * (30 + shift) + secret + b"y" * 50)
        (tmp_path / f"lines.{shift}").write_bytes(lines)
    (tmp_path / "hex").write_text(secret.hex())
    (tmp_path / "raw").write_bytes(b"\0" + secret + b"\n")
    (tmp_path / "another").write_bytes(os.urandom(10_000))
    found = search({"it": secret}, tmp_path)
    assert {Path(file).name for file in found} == {
        *(f"{kind}.{shift}" for kind in ("base64", "twice", "lines") for shift in range(3)),
        "hex",
        "raw",
    }


NETWORKS = {"attacked": "bridge", "attacked-wide": "overlay --attachable"}  # with their drivers


@pytest.fixture(scope="module")
def with_networks(four: list[Machine]) -> Iterator[tuple[Machine, Machine]]:
    """A server and a worker with containers on every kind of network."""
    server, worker = four[0], four[-1]
    for machine in (server, worker):
        machine.run("docker", "network", "create", "attacked")
    server.sh(f"docker network create -d {NETWORKS['attacked-wide']} attacked-wide")
    yield server, worker
    for machine in (server, worker):
        machine.run("docker", "network", "rm", "attacked")

    def removed() -> bool | Waiting:
        said = server.run("docker", "network", "rm", "attacked-wide", check=False)
        return said.returncode == 0 or Waiting(said.stderr)

    wait_until(removed, 30, "the network to go")


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("role", ["server", "worker"])
def test_a_container_reaches_neither_metadata_nor_consul(
    with_networks: tuple[Machine, Machine], four: list[Machine], role: str, network: str
) -> None:
    assert_isolated(with_networks[("server", "worker").index(role)], network, four)
