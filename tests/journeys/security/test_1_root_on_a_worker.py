"""What root on a worker can read and write with the tokens on its disk.

Whoever has the gossip key is believed about who is a member, so a worker can make up members and
declare others gone. That is not prevented, and no test here says otherwise.
"""

from __future__ import annotations

import base64
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

from nodeagent.core.errors import Secret
from nodeagent.spec import cluster_secrets
from tests.lab.observers.secret_searches import (
    MANAGER_TOKEN,
    PREFIX,
    STRANGER,
    Answer,
    Call,
    as_server,
    ask,
    disguises,
    disk,
    dump_daemon_memory,
    gather,
    managers_secret,
    own_token,
    search,
    servers_secrets,
    store,
)
from tests.lab.rig.lab import Machine
from tests.lab.scenarios.stolen_keys import Loot, catalogued


def kv_reads(key: str) -> list[Call]:
    """Every way to read a key in Consul."""
    folder = key.rpartition("/")[0]
    found: list[Call] = [
        ("GET", f"kv/{key}{how}", None)
        for how in ("", "?raw", "?raw&stale", "?consistent", "?recurse", "?raw&dc=lab")
    ]
    for top in (folder, PREFIX, "", "n"):
        found += [("GET", f"kv/{top}?recurse{how}", None) for how in ("", "&stale", "&consistent")]
    for mode in ("", "?stale", "?consistent"):
        found.append(("PUT", f"txn{mode}", [{"KV": {"Verb": "get", "Key": key}}]))
        found.append(("PUT", f"txn{mode}", [{"KV": {"Verb": "get-tree", "Key": folder}}]))
    return found


# What tells more than names, and never those of a worker.
CLOSED: tuple[Call, ...] = (
    ("GET", "snapshot", None),
    ("GET", "snapshot?stale", None),
    ("GET", "acl/tokens", None),
    ("GET", "acl/policies", None),
    ("PUT", "acl/bootstrap", None),
    ("PUT", "acl/token", {"Policies": [{"Name": "global-management"}]}),
    ("PUT", "acl/policy", {"Name": "mine", "Rules": 'key_prefix "" { policy = "write" }'}),
    ("GET", "operator/raft/configuration", None),
    ("GET", "operator/autopilot/configuration", None),
    ("GET", "operator/keyring", None),
    ("PUT", "event/fire/deploy", "x"),
)


def test_no_token_on_a_worker_reads_the_managers_join_token(
    four: list[Machine], loot: Loot
) -> None:
    server, worker = four[0], loot.worker
    looks = disguises(managers_secret(server))

    def shown(said: Answer) -> bool:
        return any(look in said.body for look in looks)

    # The control, by a server's Consul: the worker's must never have seen what is searched below.
    reads, everything = kv_reads(MANAGER_TOKEN), own_token(server)
    leaks = [read for read in reads if shown(ask(server, *read, token=everything))]
    assert leaks == reads, "each shows it to who may see it"
    for known in (None, *loot.tokens):
        leaks = [read for read in reads if shown(ask(worker, *read, token=known))]
        assert leaks == [], known
        opened = [read for read in CLOSED if ask(worker, *read, token=known).status == 200]
        assert opened == [], known


def test_a_worker_is_no_manager_that_tells_join_tokens(loot: Loot) -> None:
    said = loot.worker.run("docker", "swarm", "join-token", "manager", check=False)
    assert said.returncode == 1
    assert "This node is not a swarm manager" in said.stderr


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


def is_done(said: Answer) -> bool:
    return said.status == 200 and said.text != "false"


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


def test_a_worker_registers_no_server_and_no_manager(four: list[Machine], loot: Loot) -> None:
    """Nor moves a node. But Consul's rules for services are the same on all nodes: a worker can
    write instances of any other service on any, so nothing may be built on those.
    """
    server, worker = four[0], loot.worker

    def entry(node: str, address: str, service: str, *, skip: bool) -> dict[str, object]:
        named = {"ID": f"false:{service}", "Service": service, "Port": 666}
        return {"Node": node, "Address": address, "Service": named, "SkipNodeUpdate": skip}

    names = ("swarm-manager", "consul")
    before = {name: catalogued(server, name) for name in names}
    nodes = [(each["Node"], each["Address"]) for each in as_server(server, "catalog/nodes")]
    where = (("server1", "10.10.0.11"), ("server1", STRANGER), (worker.name, worker.address))
    tries: list[Call] = [
        ("PUT", "catalog/register", entry(node, address, name, skip=skip))
        for name in names
        for node, address in where
        for skip in (False, True)
    ]
    tries += [
        ("PUT", "catalog/register", {"Node": node, "Address": STRANGER})
        for node in ("server1", "server2", "unknown")
    ]
    tries += [("PUT", "catalog/deregister", {"Node": "server1"})]
    tries += [
        ("PUT", "agent/service/register", {"ID": name, "Name": name, "Port": 666}) for name in names
    ]
    tries += [
        (
            "PUT",
            "txn",
            [{"Node": {"Verb": "set", "Node": {"Node": "server1", "Address": STRANGER}}}],
        ),
        ("PUT", "txn", [{"Node": {"Verb": "delete", "Node": {"Node": "server1"}}}]),
    ]
    done = [
        (token, each)
        for token in (None, *loot.tokens)
        for each in tries
        if is_done(ask(worker, *each, token=token))
    ]
    assert done == []
    assert {name: catalogued(server, name) for name in names} == before
    seen = [(each["Node"], each["Address"]) for each in as_server(server, "catalog/nodes")]
    assert seen == nodes

    false = entry("server1", "10.10.0.11", "docker-engine", skip=True)
    try:
        assert ask(worker, "PUT", "catalog/register", false, token=loot.own).text == "true"
        assert ("server1", "10.10.0.11", 666) in catalogued(server, "docker-engine")
    finally:
        gone = {"Node": "server1", "ServiceID": "false:docker-engine"}
        ask(worker, "PUT", "catalog/deregister", gone, token=loot.own)
    assert ("server1", "10.10.0.11", 666) not in catalogued(server, "docker-engine")


def is_known(asked: Machine, token: str) -> bool:
    return ask(asked, "GET", "acl/token/self", token=token).status == 200


def granted(node: str, made_up: str) -> str:
    """The token that a node has once its request is granted."""
    return cluster_secrets.node_token(Secret(made_up), node).reveal()


def test_a_worker_gets_no_token_in_anothers_name(four: list[Machine], loot: Loot) -> None:
    server, worker = four[0], loot.worker
    kept = base64.b64decode(store(server)[f"{PREFIX}enrol/{worker.name}"][1]).decode()
    wanted = {
        "server1": "server1 is the name of a server",
        worker.name: f"a machine named {worker.name} has a token already",
    }
    try:
        for node, why in wanted.items():
            token = str(uuid.uuid4())
            loot.enrol(node, token)
            assert loot.answer_to(server, node) == why
            assert not is_known(worker, granted(node, token))
    finally:
        as_server(server, f"kv/{PREFIX}enrol/server1", "DELETE")
        as_server(server, f"kv/{PREFIX}enrol/{worker.name}", "PUT", kept)
    for node in ("server1", "other"):
        kv_path = f"kv/{PREFIX}nodes/{node}/token"
        said = ask(worker, "PUT", kv_path, loot.request(str(uuid.uuid4())), token=loot.own)
        assert said.status == 403
    assert is_known(worker, loot.own)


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
