"""What root on a worker can read and register with the tokens on its disk.

Whoever has the gossip key is believed about who is a member, so a worker can make up members and
declare others gone. That is not prevented, and no test here says otherwise.
"""

from __future__ import annotations

import base64
import uuid

from tests.lab.observers.secret_searches import (
    MANAGER_TOKEN,
    PREFIX,
    STRANGER,
    Answer,
    Call,
    as_server,
    ask,
    disguises,
    managers_secret,
    own_token,
    store,
)
from tests.lab.rig.lab import Machine
from tests.lab.scenarios.stolen_keys import Loot, catalogued, granted, is_known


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


def is_done(said: Answer) -> bool:
    return said.status == 200 and said.text != "false"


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
