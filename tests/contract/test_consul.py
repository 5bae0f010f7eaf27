"""What the program relies on in Consul, asked of the fake and of a real Consul."""
# ruff: noqa: ARG001 - a fixture may be needed for what it does alone

from __future__ import annotations

import contextlib
import copy
import functools
import http.client
import itertools
import json
import re
import shutil
import signal
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.features.services.definitions import (
    ENDLESS_TTL,
    PublishedService,
    derive_services,
)
from nodeagent.agent.steps import acls, voters
from nodeagent.agent.steps.secrets import certificate_names
from nodeagent.commands import services
from nodeagent.core import paths
from nodeagent.core.errors import AccessDenied, HostError, NoAnswer, RefusedError, Secret
from nodeagent.laptop.ssh import consul as remote_consul
from nodeagent.machine.consul import client as adapter
from nodeagent.machine.consul.client import CHECK_META_KEY, TIMEOUT_S, LocalConsul, parse_service
from nodeagent.machine.consul.protocol import ConsulAgent
from nodeagent.machine.docker.containers import PublishedPort, RunningContainer
from nodeagent.machine.model import (
    ABSENT,
    CONTAINER_ID_PREFIX,
    DEFINITION_DIGEST_KEY,
    ContainerState,
    Health,
    JsonObject,
    Op,
    Policy,
    RegisteredContainer,
    Service,
    Token,
)
from nodeagent.machine.network.resolver import DnsResolver
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.machine.protocols import Resolver
from nodeagent.shared import consul_version
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports import cluster_status
from nodeagent.shared.volumes.locks import Claim, DataLock, StillLocked, claims_in
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import node_token
from tests.contract.surroundings import (
    IS_NEW,
    ConsulNode,
    give_token,
    needs_root,
    own_network,
    write_keys,
)
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.servers import serving
from tests.unit.fakes import (
    NODE_ID,
    NOW,
    PKI,
    FakeClock,
    FakeConsul,
    FakeFiles,
    Machine,
    World,
    make_spec,
    server_secrets,
    worker_secrets,
)
from tests.unit.laptop.nodes import Laptop

REAL = pytest.param("real", marks=[pytest.mark.lab, needs_root])
CONVERGE_S = 15  # for what Consul does soon, but not before it answers


SPEC = make_spec("server", servers=1)
OTHER = "worker3"  # the other node's name
# A worker's own token, but with every right: what one with few may do is asked of another one.
OWN = Secret(str(uuid.uuid4()))
SHOWN = node_token(OWN, OTHER)  # what comes of it under this name
EVERYBODY, ENROLMENT, CONTAINERS = acls.wanted_cluster_policies(SPEC)


@dataclass
class Rig:
    """A secured cluster of two: a server that leads, and another node."""

    agent: ConsulAgent
    other: ConsulAgent
    address: str
    other_address: str
    resolver: Resolver
    # The other node's agent, as asked by a program with other files than that node's.
    other_with: Callable[[dict[Path, str]], ConsulAgent]
    # Changes the server's files, and returns what was in them.
    write: Callable[[dict[Path, str]], dict[Path, str]]

    def showing(self, token: Secret) -> ConsulAgent:
        """The other node's agent, shown this token."""
        shown = {"recovery": "", "token": token.reveal(), "agent": ""}
        return self.other_with({paths.CONSUL_TOKENS: json.dumps(shown)})


def prepare(agent: ConsulAgent) -> None:
    """Make what the servers' program makes first: what everybody may see, and the tokens."""
    for policy in acls.wanted_cluster_policies(SPEC):
        agent.put_policy(policy)
    for token in acls.shared_tokens(SPEC, server_secrets(), PKI):
        agent.put_token(token)
    agent.put_token(Token(str(uuid.uuid4()), (acls.MANAGEMENT_POLICY,), "the other node", SHOWN))
    agent.put_token(Token(acls.ANONYMOUS_ACCESSOR, (EVERYBODY.name,), "Anonymous Token"))


def fake_rig() -> Rig:
    world = World()
    one = fake_node(world, "server", "127.0.0.2")
    prepare(one.consul)
    two = fake_node(world, "worker", "127.0.0.3")

    def other_with(files: dict[Path, str]) -> ConsulAgent:
        elsewhere = copy.copy(two)
        elsewhere.files = FakeFiles(two.files.texts | files)
        agent = FakeConsul(elsewhere)
        agent.loaded_files = two.consul.loaded_files
        agent.registered = two.consul.registered
        agent.containers = two.consul.containers
        return agent

    def write(files: dict[Path, str]) -> dict[Path, str]:
        old = {path: one.files.texts[path] for path in files}
        one.files.texts.update(files)
        return old

    return Rig(one.consul, two.consul, one.address, two.address, one.resolver, other_with, write)


def fake_node(world: World, role: str, address: str, servers: int = 1) -> Machine:
    """One whose Consul runs."""
    machine = world.machine(make_spec(role, servers=servers), address)
    if role == "worker":
        give_token(machine, OWN)
    write_keys(machine)
    machine.files.write(NODE_ID, f"id-{next(world.ids)}", 0o600)
    machine.system_engine.containers["consul"] = ContainerState("", "running")
    machine.consul.load()
    return machine


@pytest.fixture(scope="module")
def real_rig(network: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    top, binary = tmp_path_factory.mktemp("consul"), images.consul_binary()
    one = ConsulNode(binary, top / "one", 2, expect=1, dns=8600)
    two = ConsulNode(binary, top / "two", 3, expect=0, dns=-1, own=OWN)

    def other_with(files: dict[Path, str]) -> ConsulAgent:
        here = ConsulNode(binary, tmp_path_factory.mktemp("program"), 3, expect=0, dns=-1, own=OWN)
        for path, text in files.items():
            here.write(path, text)
        return here.agent

    def write(files: dict[Path, str]) -> dict[Path, str]:
        return {path: one.write(path, text) for path, text in files.items()}

    with one.running(leader=True):
        # Before the other node asks, which would cache for 30 s that it has no such token.
        wait_until(lambda: known(one.agent), CONVERGE_S, "the server's token")
        prepare(one.agent)
        with two.running(leader=False):
            two.agent.join(one.address)
            wait_until(lambda: two.agent.leader(), CONVERGE_S, "the other node to know the leader")
            wait_until(both_have_synced, 3 * CONVERGE_S, "anti-entropy to succeed on both nodes")
            parts = one.agent, two.agent, one.address, two.address, DnsResolver()
            yield Rig(*parts, other_with, write)


def both_have_synced() -> bool | Waiting:
    """Whether both nodes have written themselves to the catalog, which gives them `Meta`.

    A first sync can come before the ACL tokens exist. Consul then waits 15 to 30 s, and meanwhile
    sends no result of a check to the catalog (consul agent/ae/ae.go, `retryFullSyncState`).
    """
    nodes = Nobody().get("http://127.0.0.1:8500/v1/catalog/nodes").body
    return sum(bool(node["Meta"]) for node in nodes) == 2 or Waiting(nodes)


def known(agent: ConsulAgent) -> bool | Waiting:
    return agent.knows_token() or Waiting("not known")  # None while the ACL system starts


@pytest.fixture(scope="module", params=["fake", REAL])
def rig(request: pytest.FixtureRequest) -> Rig:
    found = fake_rig() if request.param == "fake" else request.getfixturevalue("real_rig")
    assert isinstance(found, Rig)
    return found


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    """A part of the KV store that no other test uses."""
    return f"{request.node.name}/"


@pytest.fixture
def session(rig: Rig) -> Iterator[str]:
    made = rig.agent.create_session("contract", 30)
    yield made
    rig.agent.destroy_session(made)


# -- the agent and its cluster


def test_consul_describes_itself(rig: Rig) -> None:
    for agent, address, is_server in (
        (rig.agent, rig.address, True),
        (rig.other, rig.other_address, False),
    ):
        found = agent.self()
        assert (found.address, found.server) == (address, is_server)
        assert found.node_name
        assert found.datacenter
        assert int(found.version.split(".")[0]) >= 1


def test_everybody_names_the_same_leader(rig: Rig) -> None:
    assert rig.agent.leader() == rig.other.leader() == f"{rig.address}:8300"


def test_members_are_distinguished(rig: Rig) -> None:
    for agent in (rig.agent, rig.other):
        found = {member.address: member for member in agent.members()}
        assert set(found) == {rig.address, rig.other_address}
        assert all(member.alive for member in found.values())
        assert found[rig.address].server
        assert not found[rig.other_address].server


@pytest.mark.parametrize("definition", ["ttl x", "ttl -1", f"ttl {'9' * 5000}", "tcp", "", "ttl"])
def test_what_a_workers_root_registers_is_read(definition: str) -> None:
    """It may register what it likes, and servers look at that in every round."""
    meta = {CHECK_META_KEY: definition}
    entry = {"Service": "nodeagent", "Port": 0, "Tags": None, "Meta": meta}
    assert parse_service(entry) == Service("nodeagent", 0, (), {}, ttl_s=0)


def test_a_service_is_known_by_its_nodes_and_whether_it_passes(rig: Rig) -> None:
    service = Service("nodeagent", 0, ("worker",), {"swarm_node": "id-1"}, ttl_s=90)
    node = rig.other.self()
    rig.other.register(service)
    try:

        def synced() -> bool | Waiting:
            found = rig.agent.registrations("nodeagent")
            return found == {node.node_name: service} or Waiting(found)

        wait_until(synced, CONVERGE_S, "the registration to be in the catalogue")
        assert rig.agent.passing_nodes("nodeagent") == {node.node_name}
        rig.other.update_ttl_check(service.id, "critical", "contract")
        wait_until(
            lambda: not rig.agent.passing_nodes("nodeagent") or Waiting("it passes"),
            CONVERGE_S,
            "failure",
        )
        assert rig.agent.registrations("nodeagent") == {node.node_name: service}
        assert rig.agent.has_services(node.node_name)
    finally:
        rig.other.deregister(service.id)
    wait_until(
        lambda: not rig.agent.registrations("nodeagent") or Waiting("there"), CONVERGE_S, "its end"
    )


@pytest.mark.lab
@needs_root
def test_what_a_worker_registers_elsewhere_hides_nobody(real_rig: Rig) -> None:
    """It may have our service on any node, and there what Python's decoder cannot read."""
    server, worker = real_rig.agent.self(), real_rig.other.self()
    policy = acls.node_policy(SPEC, worker.node_name)
    secret = Secret(str(uuid.uuid4()))
    real_rig.agent.put_policy(policy)
    real_rig.agent.put_token(Token(str(uuid.uuid4()), (policy.name,), "a worker's own", secret))
    own = Service("nodeagent", 0, ("server",), {}, ttl_s=90)
    another = {"Service": "nodeagent", "ID": "another", "Proxy": {"Config": {"levels": []}}}
    registration = {
        "Node": server.node_name,
        "Address": server.address,
        "SkipNodeUpdate": True,  # without it, Consul wants the right to the node
        "Service": another,
    }
    body = json.dumps(registration).replace("[]", "[" * 2000 + "]" * 2000)
    connection = http.client.HTTPConnection("127.0.0.1", 18503, timeout=TIMEOUT_S)
    connection.request("PUT", "/v1/catalog/register", body, {"X-Consul-Token": secret.reveal()})
    assert connection.getresponse().status == 200
    connection.close()
    assert real_rig.agent.registrations("nodeagent") == {}
    assert real_rig.agent.passing_nodes("nodeagent") == frozenset()
    real_rig.agent.register(own)
    try:

        def synced() -> bool | Waiting:
            found = real_rig.agent.registrations("nodeagent")
            return found == {server.node_name: own} or Waiting(found)

        wait_until(synced, CONVERGE_S, "the server's own registration")
        assert real_rig.agent.passing_nodes("nodeagent") == {server.node_name}
    finally:
        real_rig.agent.deregister(own.id)


def test_the_catalogue_has_every_node_with_its_address(rig: Rig) -> None:
    own, other = rig.agent.self(), rig.other.self()
    wanted = {own.node_name: rig.address, other.node_name: rig.other_address}

    def synced() -> bool | Waiting:
        return rig.agent.nodes() == wanted or Waiting(rig.agent.nodes())

    wait_until(synced, CONVERGE_S, "both nodes to be in the catalogue")


def test_the_minimum_number_of_servers_can_be_set(rig: Rig) -> None:
    assert rig.agent.min_quorum() == 1, "as the configuration says"
    rig.agent.set_min_quorum(3)
    try:
        assert rig.agent.min_quorum() == 3
    finally:
        rig.agent.set_min_quorum(1)
    assert rig.agent.min_quorum() == 1


def test_to_join_a_member_again_is_harmless(rig: Rig) -> None:
    rig.other.join(rig.address)
    assert len(rig.other.members()) == 2


def test_to_join_nobody_is_an_error(rig: Rig) -> None:
    with pytest.raises(HostError, match=r"127\.0\.0\.99"):
        rig.agent.join("127.0.0.99")


def test_srv_names_every_server(rig: Rig) -> None:
    assert len(rig.resolver.consul_servers("consul")) == 1


# -- the KV store


def test_a_missing_key_is_no_error(rig: Rig, prefix: str) -> None:
    assert rig.agent.get(prefix) == {}


def test_a_key_with_a_long_name_can_be_deleted(rig: Rig, prefix: str) -> None:
    long_name = prefix + "\x1b" * 60_000
    assert rig.agent.transact(Op("set", long_name, ""))
    assert set(rig.agent.get(prefix)) == {long_name}
    assert rig.agent.transact(Op("delete", long_name))
    assert rig.agent.get(prefix) == {}


def test_a_transaction_takes_less_than_a_key_may_hold(rig: Rig, prefix: str) -> None:
    """Whoever may write a key can leave there what nobody can write back."""
    with pytest.raises(HostError, match="413"):
        rig.agent.transact(Op("set", f"{prefix}a", "x" * 500_000))


@pytest.mark.parametrize("text", ["", "plain", "Zürich → 東京 \0 \n", "x" * 100_000])
def test_a_keys_text_comes_back_as_it_was(rig: Rig, prefix: str, text: str) -> None:
    key = f"{prefix.partition('[')[0]}{len(text)}/"
    assert rig.agent.transact(Op("set", f"{key}a", text))
    entry = rig.other.get(key)[f"{key}a"]
    assert (entry.value, entry.session) == (text, "")
    assert entry.index > 0


def test_get_returns_the_keys_below_its_prefix_alone(rig: Rig, prefix: str) -> None:
    assert rig.agent.transact(
        *(Op("set", f"{prefix}{key}", key) for key in ("a", "a/b", "ab", "b"))
    )
    assert set(rig.agent.get(f"{prefix}a")) == {f"{prefix}{key}" for key in ("a", "a/b", "ab")}


def test_several_prefixes_are_read_at_once(rig: Rig, prefix: str) -> None:
    names = ("a/1", "b/1", "b/2", "c/1")
    assert rig.agent.transact(*(Op("set", f"{prefix}{name}", name) for name in names))
    found = rig.agent.get(f"{prefix}b/", f"{prefix}none/", f"{prefix}c")
    values = {key.removeprefix(prefix): entry.value for key, entry in found.items()}
    assert values == {"b/1": "b/1", "b/2": "b/2", "c/1": "c/1"}
    assert rig.agent.get(f"{prefix}x/", f"{prefix}y/") == {}


def test_an_index_moves_with_the_value_only(rig: Rig, prefix: str) -> None:
    key = f"{prefix}a"
    indexes = []
    for value in ("one", "one", "two"):
        assert rig.agent.transact(Op("set", key, value))
        indexes.append(rig.agent.get(prefix)[key].index)
    assert indexes[0] == indexes[1] < indexes[2]


def test_check_not_exists_fails_once_the_key_is_there(rig: Rig, prefix: str) -> None:
    create = (Op("check-not-exists", f"{prefix}a"), Op("set", f"{prefix}a", "first"))
    assert rig.agent.transact(*create)
    assert not rig.other.transact(create[0], Op("set", f"{prefix}a", "second"))
    assert rig.agent.get(prefix)[f"{prefix}a"].value == "first"


def test_cas_needs_the_very_index(rig: Rig, prefix: str) -> None:
    key = f"{prefix}a"
    assert not rig.agent.transact(Op("cas", key, "none", index=1))
    assert rig.agent.transact(Op("cas", key, "new", index=0)), "0 stands for: not there"
    assert not rig.agent.transact(Op("cas", key, "again", index=0))
    index = rig.agent.get(prefix)[key].index
    assert not rig.agent.transact(Op("cas", key, "stale", index=index - 1))
    assert rig.agent.transact(Op("cas", key, "next", index=index))
    assert not rig.agent.transact(Op("cas", key, "late", index=index))
    assert rig.agent.get(prefix)[key].value == "next"


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_transaction_is_all_or_nothing(rig: Rig, prefix: str, position: int) -> None:
    prefix = f"all-or-nothing-{position}/"
    assert rig.agent.transact(Op("set", f"{prefix}a", "old"))
    index = rig.agent.get(prefix)[f"{prefix}a"].index
    writes = [Op("set", f"{prefix}b", "b"), Op("set", f"{prefix}c", "c")]
    stale = Op("cas", f"{prefix}a", "new", index=index + 1_000_000)
    assert not rig.agent.transact(*writes[:position], stale, *writes[position:])
    assert {key: entry.value for key, entry in rig.agent.get(prefix).items()} == {
        f"{prefix}a": "old"
    }
    right = Op("cas", f"{prefix}a", "new", index=index)
    assert rig.agent.transact(*writes[:position], right, *writes[position:])
    assert {entry.value for entry in rig.agent.get(prefix).values()} == {"new", "b", "c"}


# -- sessions and locks


def test_a_lock_has_one_holder(rig: Rig, prefix: str, session: str) -> None:
    key, rival = f"{prefix}a", rig.other.create_session("rival", 30)
    assert rig.agent.transact(Op("lock", key, "mine", session=session))
    assert not rig.other.transact(Op("lock", key, "theirs", session=rival))
    entry = rig.other.get(prefix)[key]
    assert (entry.value, entry.session) == ("mine", session)
    assert rig.agent.transact(Op("lock", key, "mine still", session=session))
    assert rig.agent.get(prefix)[key].value == "mine still"
    rig.other.destroy_session(rival)


def test_a_lock_can_require_that_the_key_is_new(rig: Rig, prefix: str, session: str) -> None:
    take = (Op("check-not-exists", f"{prefix}a"), Op("lock", f"{prefix}a", "x", session=session))
    assert rig.agent.transact(*take)
    assert not rig.agent.transact(*take)


def test_a_lock_can_require_that_the_key_is_as_it_was_seen(
    rig: Rig, prefix: str, session: str
) -> None:
    key = f"{prefix}a"
    assert rig.agent.transact(Op("set", key, "seen"))
    index = rig.agent.get(prefix)[key].index
    lock = Op("lock", key, "taken", session=session)
    assert not rig.agent.transact(Op("check-index", key, index=index + 1_000_000), lock)
    assert rig.agent.get(prefix)[key].session == ""
    assert rig.agent.transact(Op("check-index", key, index=index), lock)
    assert rig.agent.get(prefix)[key].session == session


def test_a_write_keeps_the_lock(rig: Rig, prefix: str, session: str) -> None:
    key = f"{prefix}a"
    assert rig.agent.transact(Op("lock", key, "1", session=session))
    assert rig.agent.transact(Op("set", key, "2"))
    index = rig.agent.get(prefix)[key].index
    assert rig.agent.transact(Op("cas", key, "3", index=index))
    entry = rig.agent.get(prefix)[key]
    assert (entry.value, entry.session) == ("3", session)


def test_the_end_of_a_session_frees_its_locks_at_once(rig: Rig, prefix: str) -> None:
    keys = {f"{prefix}a", f"{prefix}b"}
    first, second = (rig.agent.create_session(name, 30) for name in ("first", "second"))
    assert rig.agent.transact(*(Op("lock", key, "kept", session=first) for key in keys))
    before = rig.agent.get(prefix)
    rig.agent.destroy_session(first)
    after = rig.agent.get(prefix)
    assert set(after) == keys
    for key in keys:
        assert (after[key].value, after[key].session) == ("kept", "")
        assert after[key].index > before[key].index
    # Without the 15 s for which Consul keeps a lock from others unless told not to.
    assert rig.agent.transact(*(Op("lock", key, "new", session=second) for key in keys))
    rig.agent.destroy_session(second)


def test_a_session_lives_until_it_is_destroyed(rig: Rig, prefix: str) -> None:
    session = rig.agent.create_session("short", 30)
    assert rig.agent.renew_session(session)
    assert rig.other.renew_session(session)
    rig.agent.destroy_session(session)
    assert not rig.agent.renew_session(session)
    assert not rig.agent.transact(Op("lock", f"{prefix}a", "x", session=session))
    assert rig.agent.get(prefix) == {}
    rig.agent.destroy_session(session)  # again: no error


def test_a_data_lock_excludes_others_until_its_session_ends(rig: Rig, prefix: str) -> None:
    keys, claim = KvKeys(prefix), Claim("move db worker2", "ann", volumes=("tables",))
    first, second = (DataLock(it, keys, FakeClock(), claim) for it in (rig.agent, rig.other))
    with first.held(print):
        assert first.transact(Op("cas", f"{prefix}a", "1"))
        assert not first.transact(Op("cas", f"{prefix}a", "2"))
        with pytest.raises(StillLocked, match="ann"), second.held(print, timeout_s=0):
            pass
        [session] = {each.session for each in rig.agent.get(prefix).values()} - {""}
        rig.agent.destroy_session(session)
        with second.held(print, timeout_s=0), pytest.raises(RefusedError, match="lost its lock"):
            first.transact(Op("set", f"{prefix}a", "3"))
    assert rig.agent.get(prefix)[f"{prefix}a"].value == "1"
    assert claims_in(keys, rig.agent.get(prefix)) == []


# -- services

SERVICES = [
    Service("swarm-manager", 2377, (), {"swarm": "abc"}, tcp="127.0.0.1:2377"),
    Service("nodeagent", 0, ("server", "two"), {"cluster": "demo", "note": "Zürich"}, ttl_s=90),
    Service("docker-engine", 0, (), {}, ttl_s=90),
]


@pytest.mark.parametrize("service", SERVICES, ids=lambda service: service.name)
def test_a_service_comes_back_equal(rig: Rig, service: Service) -> None:
    rig.agent.register(service)
    assert rig.agent.services() == {service.id: service}
    assert rig.other.services() == {}, "another node's are not ours"
    moved = Service(service.name, 1234, ("moved",), {"a": "b"}, ttl_s=30)
    rig.agent.register(moved)
    assert rig.agent.services() == {service.id: moved}
    rig.agent.deregister(service.id)
    assert rig.agent.services() == {}


def test_to_deregister_what_is_not_there_is_harmless(rig: Rig) -> None:
    rig.agent.deregister("nodeagent:nothing")


def container_service(name: str = "web", status: str = "passing", digest: str = "1") -> JsonObject:
    return {
        "ID": f"{CONTAINER_ID_PREFIX}web:80",
        "Name": name,
        "Address": "127.0.0.3",
        "Port": 8080,
        "Tags": ["blue"],
        "Meta": {DEFINITION_DIGEST_KEY: digest},
        "Checks": [
            {"CheckID": f"health:{digest}", "TTL": ENDLESS_TTL, "Status": status},
            {"Name": "port", "TCP": "127.0.0.3:9", "Interval": "1h", "Status": "passing"},
        ],
    }


def test_a_containers_service_is_distinguished_from_the_nodes(rig: Rig) -> None:
    service = container_service()
    rig.agent.register_container(service)
    assert rig.agent.container_services() == {
        service["ID"]: RegisteredContainer("1", is_critical=False)
    }
    assert rig.agent.services() == {}
    rig.agent.register_container(container_service(status="critical", digest="2"))
    assert rig.agent.container_services() == {
        service["ID"]: RegisteredContainer("2", is_critical=True)
    }
    without_checks = {**service, "Checks": []}
    rig.agent.register_container(without_checks)
    assert rig.agent.container_services() == {
        service["ID"]: RegisteredContainer("1", is_critical=False)
    }
    rig.agent.deregister(service["ID"])
    assert rig.agent.container_services() == {}


def test_a_worker_may_take_the_maintenance_lock_before_any_update(rig: Rig) -> None:
    """Consul allows `check-index` with read access, but `check-not-exists` only with write."""
    secret, node, keys = Secret(str(uuid.uuid4())), rig.other.self(), KvKeys(SPEC.key_prefix)
    own = acls.node_policy(SPEC, node.node_name)
    rig.agent.put_policy(own)
    rig.agent.put_token(Token(str(uuid.uuid4()), (own.name,), "a worker", secret))
    worker = rig.showing(secret)
    rig.agent.transact(Op("delete", keys.update_slot), Op("delete", keys.restart_lock))
    with pytest.raises(HostError, match="Permission denied"):
        worker.transact(ABSENT.unchanged(keys.update_slot))
    before_any_update = MaintenanceLock(keys)
    assert worker.transact(*before_any_update.unchanged)
    assert rig.agent.transact(*before_any_update.checks_for_slot, Op("set", keys.update_slot, "a"))
    assert not worker.transact(*before_any_update.unchanged)
    assert worker.transact(*MaintenanceLock.among(keys, rig.agent.get(keys.prefix)).unchanged)
    rig.agent.transact(Op("delete", keys.update_slot), Op("delete", keys.restart_lock))


def test_a_worker_may_register_any_name_but_the_clusters(rig: Rig) -> None:
    secret = Secret(str(uuid.uuid4()))
    node = rig.other.self()
    own = acls.node_policy(SPEC, node.node_name)
    rig.agent.put_policy(own)
    rig.agent.put_token(Token(str(uuid.uuid4()), (own.name, CONTAINERS.name), "few", secret))
    worker = rig.showing(secret)
    worker.register_container(container_service())
    worker.register_container(container_service("other"))
    assert len(worker.container_services()) == 1
    for name in ("consul", "swarm-manager"):
        with pytest.raises(HostError, match="Permission denied"):
            worker.register_container(container_service(name))
    worker.deregister(container_service()["ID"])
    assert worker.container_services() == {}


def test_an_instance_is_as_healthy_as_its_ttl_check(rig: Rig) -> None:
    service = Service("ttl-checked", 1, (), {}, ttl_s=90)
    rig.agent.register(service)
    rig.other.register(service)
    ours, theirs = f"{rig.address}:1", f"{rig.other_address}:1"

    def until(**wanted: bool) -> None:
        expected = {ours: wanted["us"], theirs: wanted["them"]}
        wait_until(
            lambda: all(
                each.instances("ttl-checked") == expected for each in (rig.agent, rig.other)
            ),
            CONVERGE_S,
            f"the catalogue to say {expected}",
        )

    until(us=True, them=True)
    rig.agent.update_ttl_check(service.id, "critical", "Zürich: failing at engine")
    until(us=False, them=True)
    rig.agent.update_ttl_check(service.id, "passing", "ready")
    until(us=True, them=True)
    rig.agent.update_ttl_check(service.id, "critical", "once more")
    rig.agent.register(Service("ttl-checked", 1, ("changed",), {}, ttl_s=90))
    until(us=False, them=True)
    for agent in (rig.agent, rig.other):
        agent.deregister(service.id)
    wait_until(lambda: rig.agent.instances("ttl-checked") == {}, CONVERGE_S, "an empty catalogue")


def test_a_name_in_capitals_is_another_service(rig: Rig) -> None:
    """Consul finds both by either, and a worker may register any name but the cluster's own."""
    service = Service("swarm-manager", 1, (), {}, ttl_s=90)
    other = Service("Swarm-Manager", 2, (), {}, ttl_s=90)
    rig.agent.register(service)
    rig.other.register(other)

    def is_synced() -> bool:
        return bool(rig.agent.instances(other.name) and rig.agent.instances(service.name))

    wait_until(is_synced, CONVERGE_S, "both in the catalogue")
    assert rig.agent.instances(service.name) == {f"{rig.address}:1": True}
    assert list(rig.agent.registrations(service.name).values()) == [service]
    assert len(rig.agent.passing_nodes(service.name)) == 1
    rig.agent.deregister(service.id)
    rig.other.deregister(other.id)


def test_a_ttl_update_needs_a_ttl_check(rig: Rig) -> None:
    with pytest.raises(HostError, match="nodeagent:nothing"):
        rig.agent.update_ttl_check("nodeagent:nothing", "passing", "")
    service = Service("connects", 1, (), {}, tcp=f"{rig.address}:8300")
    rig.agent.register(service)
    with pytest.raises(HostError, match="nodeagent:connects"):
        rig.agent.update_ttl_check(service.id, "passing", "")
    rig.agent.deregister(service.id)


class Nobody(LocalProbes):
    """Somebody without a token, at the other node's Consul."""

    def get(self, url: str, *rest: Any, **more: Any) -> HttpResponse:
        if url.startswith("unix:"):  # the Engine's socket
            raise PermissionError(url)
        return super().get(url.replace(":8500/", ":18503/"), *rest, **more)


@pytest.mark.lab
@needs_root
def test_every_node_sees_a_change_of_a_nodes_health_at_once(real_rig: Rig) -> None:
    """Also when only the message differs, which Consul would keep to itself for minutes."""
    service = Service("nodeagent", 0, ("server",), {"version": "0.1.0"}, ttl_s=90)
    real_rig.agent.register(service)
    heard: list[tuple[str, str]] = []
    notes: tuple[tuple[Health, str], ...] = (
        ("passing", "ready: one"),
        ("passing", "ready: two"),
        ("warning", "waiting at swarm: one"),
        ("warning", "waiting at swarm: two"),
        ("critical", "blocked at engine: two"),
    )
    for health, note in notes:
        real_rig.agent.update_ttl_check(service.id, health, note)

        def is_reported(note: str = note) -> bool | Waiting:
            nodes = {each["name"]: each for each in cluster_status.read(Nobody())["nodes"]}
            heard[:] = [(each["state"], each["sentence"]) for each in nodes.values()]
            return note in str(heard) or Waiting(heard)

        wait_until(is_reported, CONVERGE_S, note)
        assert (note.partition(":")[0].partition(" ")[0], note) in heard
    assert [state for state, _ in heard].count("starting") == 1, "the other node has no agent"
    real_rig.agent.deregister(service.id)


# -- what containers and other nodes have registered


def offer(port: int, **settings: str) -> PublishedService:
    """The service of a container on the rig's server."""
    container = RunningContainer(
        id="4f5a",
        name="web",
        image="nginx",
        pid=1,
        ports=(PublishedPort(80, "tcp", "", port),),
        labels=tuple(settings.items()),
    )
    [service] = derive_services(container, "127.0.0.1").services
    return service


@pytest.mark.lab
@needs_root
def test_consul_takes_what_a_container_may_have_at_most(real_rig: Rig) -> None:
    service = offer(
        80,
        SERVICE_NAME="x" * 63,
        SERVICE_TAGS=",".join(f"{number}{'ü' * 255}" for number in range(99)),
        SERVICE_CHECK_TTL="8760h",
        **{f"SERVICE_{'K' * 100}{number}": "ü" * 300 for number in range(99)},
    )
    real_rig.agent.register_container(service.registration(1, is_open=True))
    assert service.id in real_rig.agent.container_services()
    real_rig.agent.deregister(service.id)


@pytest.mark.lab
@needs_root
def test_an_invalid_service_name_hides_no_other(real_rig: Rig) -> None:
    """Consul takes any name, from every node."""
    odd_names = ("shop//web", "/web", "..", "a\nb", "a b", "a?b#c%2f", "büro", "x" * 300)
    for number, name in enumerate((*odd_names, "Web", "web")):
        entry = {"ID": f"{CONTAINER_ID_PREFIX}{number}", "Name": name, "Port": number}
        real_rig.agent.register_container(entry)

    def is_listed() -> bool | Waiting:
        listed = services.read(Nobody())["services"]
        endpoints = {
            each["name"]: [found["place"] for found in each["instances"]] for each in listed
        }
        is_complete = len(endpoints) == len(odd_names) + 2
        own_endpoint = f"{real_rig.address}:{len(odd_names) + 1}"
        return (is_complete and endpoints["web"] == [own_endpoint]) or Waiting(endpoints)

    wait_until(is_listed, CONVERGE_S, "a list of all services")
    assert "..\n    Consul cannot look" in services.format_table(services.read(Nobody()), 80)
    for id_ in real_rig.agent.container_services():
        real_rig.agent.deregister(id_)


class _Elsewhere(BaseHTTPRequestHandler):
    """A container that sends whoever asks it to a page that is not its own."""

    def do_GET(self) -> None:
        if self.path == "/health":
            self.send_response(302)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"the key of somebody else")

    def log_message(self, *_: object) -> None:
        pass


@pytest.mark.lab
@needs_root
def test_nobody_can_read_what_a_check_was_answered(real_rig: Rig) -> None:
    with serving(HTTPServer(("127.0.0.1", 0), _Elsewhere)) as server:
        service = offer(
            server.server_port, SERVICE_CHECK_HTTP="/health", SERVICE_CHECK_INTERVAL="1s"
        )
        real_rig.agent.register_container(service.registration(1, is_open=True))

        def output() -> str | Waiting:
            [check] = Nobody().get("http://127.0.0.1:8500/v1/health/checks/nginx").body or [{}]
            return check.get("Output") or Waiting(check)

        said = wait_until(output, CONVERGE_S, "the check's answer")
    assert said == f"HTTP GET http://{service.endpoint}/health: 200 OK Output: e"
    real_rig.agent.deregister(service.id)


@pytest.mark.lab
@needs_root
def test_a_page_with_a_certificate_for_another_name_is_healthy(
    real_rig: Rig, tmp_path: Path
) -> None:
    pki, now = LocalPki(), time.time()
    seed = pki.seed()
    keys = pki.issue(seed, pki.authority(seed, now), ("shop.example",), 1e6, now)
    (tmp_path / "keys.pem").write_text(keys.reveal(), "utf-8")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "keys.pem")
    server = HTTPServer(("127.0.0.1", 0), _Elsewhere)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    with serving(server):
        service = offer(server.server_port, SERVICE_CHECK_HTTPS="/", SERVICE_CHECK_INTERVAL="1s")
        real_rig.agent.register_container(service.registration(1, is_open=True))

        def passes() -> bool | Waiting:
            [check] = Nobody().get("http://127.0.0.1:8500/v1/health/checks/nginx").body or [{}]
            return check.get("Status") == "passing" or Waiting(check)

        wait_until(passes, CONVERGE_S, "the check to pass")
    real_rig.agent.deregister(service.id)


# -- who may do what


@pytest.fixture
def policy(rig: Rig, request: pytest.FixtureRequest) -> Policy:
    """What a worker named as the other node may do."""
    found = replace(acls.node_policy(SPEC, OTHER), name=f"test-{uuid.uuid4()}")
    rig.agent.put_policy(found)
    return found


@pytest.fixture
def restricted(rig: Rig, policy: Policy) -> ConsulAgent:
    """The other node's agent, shown the token that a worker named as that node has."""
    secret = Secret(str(uuid.uuid4()))
    rig.agent.put_token(Token(str(uuid.uuid4()), (policy.name,), "restricted", secret))
    return rig.showing(secret)


KEYS = kv_keys.KvKeys(SPEC.key_prefix)


def denied(call: Callable[[], object]) -> bool:
    with pytest.raises(HostError) as caught:
        call()
    return bool(re.search("denied|ACL not found", caught.value.cause))


def test_the_token_that_is_shown_is_known(rig: Rig) -> None:
    assert rig.agent.knows_token()
    assert rig.other.knows_token()


def test_a_token_that_nobody_made_is_not_known_and_allows_nothing(rig: Rig) -> None:
    stranger = rig.showing(Secret(str(uuid.uuid4())))
    assert not stranger.knows_token()
    assert denied(lambda: stranger.get(SPEC.key_prefix))
    assert denied(lambda: stranger.transact(Op("set", "x", "1")))
    assert denied(stranger.tokens)


def test_a_request_without_a_token_is_anonymous(rig: Rig, prefix: str) -> None:
    nobody = rig.showing(Secret(""))
    assert rig.agent.transact(Op("set", f"{prefix}a", "1"))
    assert not nobody.knows_token()
    assert nobody.denies_token()
    assert denied(nobody.self)
    assert denied(lambda: nobody.transact(Op("set", f"{prefix}a", "2")))
    assert denied(nobody.reload)


def test_a_policy_is_known_by_its_digest_and_replaced(rig: Rig) -> None:
    first = Policy("test-digest", (("key_prefix", "a/", "read"),))
    assert first.name not in rig.agent.policies()
    for policy in (first, first, replace(first, rules=(("key_prefix", "a/", "write"),))):
        rig.agent.put_policy(policy)
        assert rig.other.policies()[policy.name] == policy.digest
    assert len(set(rig.agent.policies().values())) > 1


def test_two_servers_that_set_a_new_policy_at_once_both_succeed(rig: Rig) -> None:
    for number in range(20):
        policy = Policy(f"contract-at-once-{number}", (("key", "x", "read"),))
        with ThreadPoolExecutor(2) as pool:
            made = [pool.submit(each.put_policy, policy) for each in (rig.agent, rig.other)]
        assert [each.exception() for each in made] == [None, None]
        assert rig.agent.policies()[policy.name] == policy.digest


def test_a_deleted_policy_is_gone_and_is_not_missed(rig: Rig) -> None:
    policy = Policy("contract-deleted", (("key", "x", "read"),))
    rig.agent.put_policy(policy)
    assert policy.name in rig.agent.policies()
    for _ in range(2):
        rig.agent.delete_policy(policy.name)
        assert policy.name not in rig.agent.policies()


def test_a_policy_has_a_name_of_letters_digits_and_dashes(rig: Rig) -> None:
    for name in ("a b", "a.b", "Zürich", "a" * 129, ""):
        with pytest.raises(HostError):
            rig.agent.put_policy(Policy(name, ()))


def test_a_token_is_made_once_and_then_has_its_policies_changed(rig: Rig, policy: Policy) -> None:
    secret, accessor = Secret(str(uuid.uuid4())), str(uuid.uuid4())
    token = Token(accessor, (policy.name,), "nodeagent abc node worker3 123", secret)
    for _ in range(2):
        rig.agent.put_token(token)
        assert rig.other.tokens()[accessor] == replace(token, secret=None)
    agent = rig.showing(secret)
    assert agent.knows_token()
    assert not agent.denies_token()
    assert denied(agent.tokens)
    more = replace(token, policies=tuple(sorted((policy.name, acls.MANAGEMENT_POLICY))))
    rig.agent.put_token(replace(more, secret=None))
    assert rig.agent.tokens()[accessor] == replace(more, secret=None)
    assert accessor in agent.tokens()


def test_a_token_of_a_policy_that_is_not_there_is_an_error(rig: Rig) -> None:
    accessor = str(uuid.uuid4())
    with pytest.raises(HostError, match="test"):
        rig.agent.put_token(Token(accessor, ("none",), "test", Secret(str(uuid.uuid4()))))
    assert accessor not in rig.agent.tokens()


@pytest.mark.parametrize(
    "secret", ["not a uuid", "x" * 5000, SHOWN.reveal()], ids=["no-uuid", "too-long", "taken"]
)
def test_not_every_text_can_be_a_token(rig: Rig, secret: str) -> None:
    accessor, text = str(uuid.uuid4()), Secret(secret)
    with pytest.raises(HostError, match="test"):
        rig.agent.put_token(Token(accessor, (), "test", text))
    assert accessor not in rig.agent.tokens()


def test_a_deleted_token_is_known_no_more_and_is_not_missed(rig: Rig, policy: Policy) -> None:
    accessor, secret = str(uuid.uuid4()), Secret(str(uuid.uuid4()))
    rig.agent.put_token(Token(accessor, (policy.name,), "test", secret))
    agent = rig.showing(secret)
    rig.agent.delete_token(accessor)
    assert accessor not in rig.agent.tokens()
    assert not agent.knows_token(), "it was never asked about before"
    rig.agent.delete_token(accessor)


def test_the_anonymous_token_can_be_given_policies(rig: Rig) -> None:
    before = rig.agent.tokens()[acls.ANONYMOUS_ACCESSOR]
    assert before == Token(acls.ANONYMOUS_ACCESSOR, (EVERYBODY.name,), "Anonymous Token")
    rig.agent.put_token(replace(before, policies=()))
    assert rig.resolver.consul_servers("consul") == ()
    rig.agent.put_token(before)
    assert rig.agent.tokens()[acls.ANONYMOUS_ACCESSOR] == before
    assert len(rig.resolver.consul_servers("consul")) == 1


def test_the_servers_first_token_is_the_one_that_consul_made(rig: Rig) -> None:
    [first] = [
        each
        for each in rig.agent.tokens().values()
        if each.description in acls.MASTER_TOKEN_DESCRIPTIONS
    ]
    assert first.policies == (acls.MANAGEMENT_POLICY,)


def test_a_worker_reads_what_is_for_workers_and_writes_what_is_its_own(
    rig: Rig, restricted: ConsulAgent
) -> None:
    own, shared = KEYS.applied_secrets(OTHER), KEYS.worker_secrets
    others = (
        KEYS.applied_secrets("worker4"),
        KEYS.applied_secrets(f"{OTHER}0"),
        KEYS.first_token_request(OTHER),
    )
    for key in (own, shared, *others, KEYS.server_secrets):
        assert rig.agent.transact(Op("set", key, "old"))
    assert set(restricted.get(SPEC.key_prefix)) == {own, shared}, "the rest is not even listed"
    assert restricted.transact(Op("set", own, "new"), Op("check-index", shared, index=_index(rig)))
    for key in (shared, *others, KEYS.server_secrets, "x"):
        assert denied(functools.partial(restricted.transact, Op("set", key, "new")))
    both = (Op("set", own, "half"), Op("set", shared, "half"))
    assert denied(lambda: restricted.transact(*both))
    assert {key: rig.agent.get(SPEC.key_prefix)[key].value for key in (own, shared)} == {
        own: "new",
        shared: "old",
    }


def _index(rig: Rig) -> int:
    return rig.agent.get(SPEC.key_prefix)[KEYS.worker_secrets].index


def test_a_worker_is_no_other_node_and_no_server(rig: Rig, restricted: ConsulAgent) -> None:
    service = Service("nodeagent", 0, (), {}, ttl_s=90)
    restricted.register(service)
    assert restricted.services() == {service.id: service}
    restricted.update_ttl_check(service.id, "passing", "")
    wait_until(
        lambda: rig.agent.instances("nodeagent") == {f"{rig.other_address}:0": True},
        CONVERGE_S,
        "the other node's service",
    )
    assert restricted.instances("nodeagent") == {f"{rig.other_address}:0": True}
    restricted.deregister(service.id)
    assert denied(lambda: restricted.register(Service("swarm-manager", 2377, (), {}, ttl_s=90)))
    session = restricted.create_session("own", 30)
    theirs = rig.agent.create_session("theirs", 30)
    assert restricted.renew_session(session)
    assert denied(lambda: restricted.destroy_session(theirs))
    restricted.destroy_session(session)
    rig.agent.destroy_session(theirs)
    assert denied(restricted.tokens)
    assert denied(restricted.policies)
    assert denied(lambda: restricted.put_policy(EVERYBODY))
    assert denied(
        lambda: restricted.put_token(Token(acls.ANONYMOUS_ACCESSOR, (acls.MANAGEMENT_POLICY,)))
    )
    assert denied(lambda: restricted.delete_token(acls.ANONYMOUS_ACCESSOR))


def test_a_workers_engine_cannot_have_managers_follow_it(rig: Rig) -> None:
    """Of a policy's rules the one for this very key counts."""
    policy, secret = (
        acls.engine_policy(SPEC, OTHER, is_server=False),
        Secret(str(uuid.uuid4())),
    )
    rig.agent.put_policy(policy)
    rig.agent.put_token(Token(str(uuid.uuid4()), (policy.name,), "an engine's", secret))
    engine = rig.showing(secret)
    assert engine.transact(Op("set", "docker/swarm/nodes/10.10.0.21:2376", "x"))
    assert denied(lambda: engine.transact(Op("set", classic_swarm.LEADER_KEY, "10.10.0.21:2376")))


def test_a_new_worker_can_only_ask(rig: Rig) -> None:
    new = rig.showing(worker_secrets().enrolment)
    assert new.knows_token()
    for key in (
        KEYS.server_secrets,
        KEYS.worker_secrets,
        KEYS.applied_secrets(OTHER),
        KEYS.next_token_request(OTHER),
    ):
        assert rig.agent.transact(Op("set", key, "old"))
        assert denied(functools.partial(new.transact, Op("set", key, "new")))
    assert new.transact(Op("set", KEYS.first_token_request("new"), "x"))
    assert all(key.startswith(f"{SPEC.key_prefix}enrol/") for key in new.get(SPEC.key_prefix))
    assert denied(lambda: new.register(Service("nodeagent", 0, (), {}, ttl_s=90)))
    assert denied(lambda: new.create_session("new", 30))


# -- keys and certificates


def test_the_gossip_key_changes_in_three_steps(rig: Rig) -> None:
    old, new = cluster_secrets.derive_keys(server_secrets(), PKI).gossip[0], PKI.seed()
    for _ in range(2):  # each may be repeated
        rig.agent.change_keyring("install", new)
    with pytest.raises(HostError, match="key"):
        rig.agent.change_keyring("remove", old)  # it is in use
    for _ in range(2):
        rig.agent.change_keyring("use", new)
    with pytest.raises(HostError, match="key"):
        rig.agent.change_keyring("remove", new)
    for _ in range(2):
        rig.agent.change_keyring("remove", old)
    with pytest.raises(HostError, match="key"):
        rig.agent.change_keyring("use", old)
    assert {member.alive for member in rig.agent.members()} == {True}
    rig.agent.change_keyring("install", old)
    rig.agent.change_keyring("use", old)
    rig.agent.change_keyring("remove", new)


@pytest.mark.skipif(IS_NEW, reason="newer agents pass it on to a server")
def test_only_a_server_changes_the_gossip_key(rig: Rig) -> None:
    with pytest.raises(HostError, match="server"):
        rig.other.change_keyring("install", PKI.seed())


SERVER_NAME = f"server.{SPEC.datacenter}.{SPEC.domain}"


def test_a_server_and_a_node_of_one_cluster_complete_a_tls_handshake(rig: Rig) -> None:
    for agent in (rig.agent, rig.other):
        assert agent.probe_tls(rig.address, SERVER_NAME) == ""


def test_a_tls_check_of_an_address_without_a_listener_reports_nothing(rig: Rig) -> None:
    assert rig.agent.probe_tls("127.0.0.99", SERVER_NAME) == ""
    assert rig.agent.probe_tls(rig.other_address, SERVER_NAME) == "", "a worker listens to nobody"


def test_a_server_tells_other_nodes_its_leader(rig: Rig) -> None:
    assert rig.other.probe_leader(rig.address, SERVER_NAME) == f"{rig.address}:8300"
    assert rig.other.probe_leader(rig.address, "") == "", "only with TLS"
    assert rig.other.probe_leader(rig.address, "server.other.consul") == ""
    assert rig.agent.probe_leader(rig.other_address, SERVER_NAME) == ""


def other_ca() -> tuple[str, str]:
    """Another cluster's CA, and a worker's certificate by it."""
    seed = PKI.seed()
    authority = PKI.authority(seed, NOW)
    return authority, PKI.issue(seed, authority, ("worker.x",), 1e9, NOW).reveal()


def test_a_server_of_another_ca_is_refused_here(rig: Rig) -> None:
    said = rig.other_with({paths.CONSUL_AUTHORITIES: other_ca()[0]}).probe_tls(
        rig.address, SERVER_NAME
    )
    assert said.startswith("its certificate is refused here: ")


def test_a_server_of_another_name_is_refused_here(rig: Rig) -> None:
    said = rig.other.probe_tls(rig.address, "server.other.consul")
    assert said.startswith("its certificate is refused here: ")
    assert "server.other.consul" in said


def test_a_server_refuses_a_node_of_another_ca(rig: Rig) -> None:
    stranger = rig.other_with({paths.CONSUL_CERTIFICATE: other_ca()[1]})
    assert stranger.probe_tls(rig.address, SERVER_NAME).startswith(
        "it refuses this node's certificate"
    )


def test_both_cas_are_accepted_while_one_replaces_the_other(rig: Rig) -> None:
    both = other_ca()[0] + server_secrets().authorities[0]
    assert (
        rig.other_with({paths.CONSUL_AUTHORITIES: both}).probe_tls(rig.address, SERVER_NAME) == ""
    )


def test_a_reload_takes_keys_and_certificates(rig: Rig) -> None:
    """Of another CA, so that it shows; then those it had."""
    seed = PKI.seed()
    authority = PKI.authority(seed, NOW)
    names = certificate_names(SPEC, "server2")
    issued = PKI.issue(seed, authority, names, 86400 * 3650, NOW).reveal()
    new = {paths.CONSUL_CERTIFICATE: issued, paths.CONSUL_AUTHORITIES: authority}
    old = rig.write(new)
    assert rig.other.probe_tls(rig.address, SERVER_NAME) == "", "not before the reload"
    rig.agent.reload()
    said = rig.other.probe_tls(rig.address, SERVER_NAME)
    rig.write(old)
    rig.agent.reload()
    assert said.startswith("its certificate is refused here: ")
    assert rig.other.probe_tls(rig.address, SERVER_NAME) == ""


def test_a_reload_takes_the_recovery_token_and_the_one_before_is_worth_nothing(rig: Rig) -> None:
    """So a node never makes itself another while Consul runs: it could not ask for the reload."""
    new = str(uuid.uuid4())
    old = rig.write({paths.CONSUL_KEYS: "", paths.CONSUL_TOKENS: ""})
    keys, shown = (json.loads(old[path]) for path in (paths.CONSUL_KEYS, paths.CONSUL_TOKENS))
    shown["agent"] = ""  # which is another call than the reload itself
    rig.write({paths.CONSUL_TOKENS: json.dumps(shown)})
    keys["acl"]["tokens"]["agent_master"] = new
    rig.write({paths.CONSUL_KEYS: json.dumps(keys)})
    assert rig.agent.self() is not None, "not before the reload"
    rig.agent.reload()
    with pytest.raises(AccessDenied):
        rig.agent.self()
    assert denied(rig.agent.reload)
    rig.write({paths.CONSUL_TOKENS: json.dumps(shown | {"recovery": new})})
    assert rig.agent.self() is not None
    rig.write({paths.CONSUL_KEYS: old[paths.CONSUL_KEYS]})
    rig.agent.reload()
    rig.write(old)
    assert rig.agent.self() is not None


def test_a_reload_of_files_that_are_wrong_is_an_error_and_changes_nothing(rig: Rig) -> None:
    old = rig.write({paths.CONSUL_CERTIFICATE: "damaged"})
    with pytest.raises(HostError, match="reload"):
        rig.agent.reload()
    assert rig.other.probe_tls(rig.address, SERVER_NAME) == ""
    rig.write(old)
    rig.agent.reload()


# -- the servers' raft


def test_a_server_knows_its_raft(rig: Rig) -> None:
    found = rig.agent.raft()
    [peer] = found.peers
    assert (peer.name, peer.address) == (rig.address, rig.address)
    assert [peer.id] == list(rig.agent.voters())
    [own] = [each.node_id for each in rig.agent.members() if each.server]
    assert list(rig.agent.voters()) == [own]
    assert found.term >= 1
    rig.agent.transact(Op("set", "x/raft", "1"))
    assert rig.agent.raft().index > found.index
    rig.agent.transact(Op("delete", "x/raft"))


@pytest.mark.lab
@needs_root
def test_a_server_that_was_started_again_knows_its_raft_without_a_leader(
    network: None, tmp_path: Path
) -> None:
    binary = images.consul_binary()
    servers = [
        ConsulNode(binary, tmp_path / str(number), number, expect=3, dns=-1, join="127.0.0.6")
        for number in (6, 7, 8)
    ]
    names = {server.address: server.name for server in servers}
    survivor = servers[0]

    def is_whole() -> bool | Waiting:
        voters = survivor.agent.raft().peers if survivor.agent.leader() else ()
        return len(voters) == 3 or Waiting(voters)

    snapshot = survivor.directory / "data/serf/local.snapshot"

    def has_written_members() -> bool:
        survivor.agent.join(servers[1].address)  # serf buffers its last lines until the next one
        return all(name in snapshot.read_text("utf-8") for name in names.values())

    with contextlib.ExitStack() as all_run:
        for server in servers:
            all_run.enter_context(server.running(leader=False))
        wait_until(is_whole, 30, "three servers with a vote")
        wait_until(has_written_members, 30, "serf's snapshot, which is written twice a second")
        before = survivor.agent.raft()
        for server in servers:  # two of them are followers
            ask = functools.partial(survivor.agent.probe_leader, server.address, SERVER_NAME)
            assert wait_until(ask, 30, "the leader").partition(":")[0] in names
    with survivor.running(leader=False):
        after = survivor.agent.raft()
        assert survivor.agent.leader() == ""
        assert survivor.agent.probe_leader(survivor.address, SERVER_NAME) == ""
        assert (after.term, after.index) >= (before.term, before.index)
        assert after.peers == before.peers
        assert {peer.address for peer in after.peers} == set(names)
        # So a server of a release without a record of its own has it still.
        files = FakeFiles({paths.CONSUL_MEMBERS: snapshot.read_text("utf-8")})
        named = voters.with_peer_names(after, survivor.agent.members(), files)
        assert {peer.address: peer.name for peer in named.peers} == names


def test_a_server_takes_connections_and_others_do_not(rig: Rig) -> None:
    assert rig.agent.is_rpc_port_open(rig.address)
    assert not rig.agent.is_rpc_port_open(rig.other_address)
    assert not rig.agent.is_rpc_port_open("127.0.0.9")


# -- failures


def failures(agent: Callable[[], ConsulAgent], *names: str) -> dict[str, HostError | None]:
    """What each call of `names` raises; at the same time, for each may take seconds."""
    calls: dict[str, Callable[[ConsulAgent], object]] = {
        "self": lambda a: a.self(),
        "leader": lambda a: a.leader(),
        "members": lambda a: a.members(),
        "join": lambda a: a.join("127.0.0.2"),
        "get": lambda a: a.get("x/"),
        "transact": lambda a: a.transact(Op("set", "x/a", "1")),
        "create_session": lambda a: a.create_session("x", 30),
        "renew_session": lambda a: a.renew_session("5f1b4c1e-0000-4000-8000-000000000000"),
        "destroy_session": lambda a: a.destroy_session("5f1b4c1e-0000-4000-8000-000000000000"),
        "instances": lambda a: a.instances("x"),
        "services": lambda a: a.services(),
        "register": lambda a: a.register(Service("x", 1, (), {}, ttl_s=30)),
        "deregister": lambda a: a.deregister("nodeagent:x"),
        "update_ttl_check": lambda a: a.update_ttl_check("nodeagent:x", "passing", ""),
        "reload": lambda a: a.reload(),
        "raft": lambda a: a.raft(),
        "knows_token": lambda a: a.knows_token(),
        "denies_token": lambda a: a.denies_token(),
        "policies": lambda a: a.policies(),
        "put_policy": lambda a: a.put_policy(EVERYBODY),
        "tokens": lambda a: a.tokens(),
        "put_token": lambda a: a.put_token(Token(acls.ANONYMOUS_ACCESSOR, ())),
        "delete_token": lambda a: a.delete_token("5f1b4c1e-0000-4000-8000-000000000000"),
        "change_keyring": lambda a: a.change_keyring("install", PKI.seed()),
    }

    def attempt(name: str) -> HostError | None:
        try:
            calls[name](agent())
        except HostError as error:
            return error
        return None

    wanted = names or tuple(calls)
    with ThreadPoolExecutor(len(wanted)) as pool:
        return dict(zip(wanted, pool.map(attempt, wanted), strict=True))


NEED_A_LEADER = (
    "get", "transact", "create_session", "renew_session", "destroy_session", "instances",
    "policies", "put_policy", "tokens", "put_token", "delete_token",
)  # fmt: skip
NEED_A_TOKEN = ("services", "register", "deregister", "update_ttl_check")


@pytest.fixture(scope="module")
def lonely(network: None, tmp_path_factory: pytest.TempPathFactory) -> ConsulNode:
    """The first of three servers, whose others never come; off."""
    top = tmp_path_factory.mktemp("lonely")
    return ConsulNode(images.consul_binary(), top, 4, expect=3, dns=-1)


def test_without_a_quorum_the_fake_reports_an_error() -> None:
    agent = fake_node(World(), "server", "127.0.0.2", servers=3).consul
    assert agent.leader() == ""
    assert agent.self() is not None
    assert agent.members()
    agent.reload()
    assert all(failures(lambda: agent, *NEED_A_LEADER, *NEED_A_TOKEN).values())


@pytest.mark.lab
@needs_root
def test_without_a_quorum_consul_reports_an_error(lonely: ConsulNode) -> None:
    with lonely.running(leader=False):
        assert lonely.agent.leader() == ""
        assert lonely.agent.self() is not None
        assert lonely.agent.members()
        lonely.agent.reload()
        began = time.monotonic()
        found = failures(lonely.another_agent, *NEED_A_LEADER, *NEED_A_TOKEN)
        assert time.monotonic() - began < 2 * TIMEOUT_S
        for name, error in found.items():
            assert error is not None, name
            # Consul's own answer, not our time-out, which would say less. No token is known yet.
            answers = ["No cluster leader", "ACL not found", "ACL system is currently in legacy"]
            if IS_NEW:  # which looks for a leader for longer than we wait
                answers.append("no answer within")
            assert any(answer in error.cause for answer in answers), (name, error.cause)


@pytest.mark.lab
@needs_root
def test_only_an_old_consul_accepts_any_token_while_the_servers_are_down(tmp_path: Path) -> None:
    server = ConsulNode(images.consul_binary(), tmp_path / "server", 2, expect=1, dns=-1)
    worker = ConsulNode(images.consul_binary(), tmp_path / "worker", 3, expect=0, dns=-1, own=OWN)

    def status_with_a_made_up_token() -> int:
        url = f"http://127.0.0.1:{worker.port}/v1/agent/self"
        return LocalProbes().get(url, {"X-Consul-Token": str(uuid.uuid4())}, CONVERGE_S).status

    def has_left_legacy_mode() -> bool | Waiting:
        """Before 1.11, an agent starts with the legacy ACL system, which does not have the flaw.

        Only the RPC that it logs for an unknown token shows which system it uses.
        """
        log = worker.directory / "log"
        before = log.read_text().count("method=ACL.GetPolicy")
        assert status_with_a_made_up_token() == 403
        return log.read_text().count("method=ACL.GetPolicy") == before or Waiting("legacy")

    with own_network(), contextlib.ExitStack() as workers:
        with server.running(leader=True):
            wait_until(lambda: known(server.agent), CONVERGE_S, "the server's token")
            prepare(server.agent)
            workers.enter_context(worker.running(leader=False))
            worker.agent.join(server.address)
            wait_until(lambda: known(worker.agent), CONVERGE_S, "the worker's token")
            wait_until(has_left_legacy_mode, 3 * CONVERGE_S, "the worker to use the new ACLs")
        has_flaw = consul_version.TOKEN_FLAW in consul_version.security_flaws(images.CONSUL_VERSION)
        assert status_with_a_made_up_token() == (200 if has_flaw else 403)


@pytest.mark.parametrize("kind", ["fake", REAL])
def test_requests_fail_where_no_consul_listens(kind: str, request: pytest.FixtureRequest) -> None:
    fake = World().machine(SPEC, "127.0.0.2").consul
    if kind == "real":
        request.getfixturevalue("network")

    def agents() -> ConsulAgent:
        return LocalConsul(port=1) if kind == "real" else fake

    found = failures(agents)
    assert found.pop("self") is None
    assert agents().self() is None
    assert [name for name, error in found.items() if error is None] == []


@pytest.mark.lab
@pytest.mark.full
@needs_root
def test_a_consul_that_hangs_is_an_error_in_bounded_time(lonely: ConsulNode) -> None:
    with lonely.running(leader=False) as process:
        process.signal(signal.SIGSTOP)
        began = time.monotonic()
        found = failures(lonely.another_agent)
        assert time.monotonic() - began < 2 * TIMEOUT_S
        assert [name for name, error in found.items() if error is None] == []
        assert isinstance(found["self"], NoAnswer)
        assert isinstance(found["leader"], NoAnswer)


class _Other(BaseHTTPRequestHandler):
    """Something that is not Consul, and listens on its port."""

    status, body = 404, b"<html>not here</html>"

    def do_GET(self) -> None:
        self.send_response(self.status)
        self.end_headers()
        self.wfile.write(self.body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.mark.lab
@needs_root
@pytest.mark.usefixtures("network")
@pytest.mark.parametrize(
    ("status", "body"),
    [(404, b"<html>"), (200, b"<html>"), (200, b"{}"), (200, b"[]"), (200, b""), (503, b"later")],
)
def test_something_else_on_consuls_port_is_an_error(status: int, body: bytes) -> None:
    handler = type("_This", (_Other,), {"status": status, "body": body})
    server = HTTPServer(("127.0.0.1", 0), handler)
    with serving(server), pytest.raises(HostError, match="Consul"):
        LocalConsul(port=server.server_port).self()


@pytest.mark.parametrize("is_alive", [True, False], ids=["only-the-leaving", "all-of-it"])
def test_a_consul_that_hangs_while_it_leaves_is_waited_for_once(
    is_alive: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twice as long, and the watchdog would end the agent."""
    monkeypatch.setattr(adapter, "LEAVE_TIMEOUT_S", 1.5)
    monkeypatch.setattr(adapter, "TIMEOUT_S", 0.1)
    config = {"NodeName": "one", "Datacenter": "dc1", "Server": True, "Version": "1.21.0"}
    over = threading.Event()

    class Hung(_Other):
        protocol_version = "HTTP/1.1"

        def do_PUT(self) -> None:
            over.wait()

        def do_GET(self) -> None:
            if not is_alive:
                over.wait()
            about = json.dumps({"Config": config, "Member": {"Addr": ""}})
            body = (about if self.path == "/v1/agent/self" else "Consul Agent").encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Hung)) as server:
        began = time.monotonic()
        with pytest.raises(NoAnswer, match="within 1.5 s" if is_alive else "within 0.1 s"):
            LocalConsul(port=server.server_port).leave()
        assert time.monotonic() - began < 2 * 1.5
        over.set()


@pytest.mark.lab
@pytest.mark.full
@needs_root
def test_a_check_that_connects_notices_that_nobody_listens(real_rig: Rig) -> None:
    open_, closed = f"{real_rig.address}:8300", f"{real_rig.address}:1"
    real_rig.agent.register(Service("open", 8300, (), {}, tcp=open_))
    real_rig.agent.register(Service("closed", 1, (), {}, tcp=closed))
    wait_until(
        lambda: real_rig.other.instances("closed") == {closed: False},
        2 * CONVERGE_S,  # it looks every 10 s
        "the check to fail",
    )
    assert real_rig.other.instances("open") == {open_: True}
    for name in ("open", "closed"):
        real_rig.agent.deregister(f"nodeagent:{name}")


# -- the watch: the fake has none, for nothing happens in the background of its world


class Watching:
    """A watch in a thread of its own."""

    def __init__(self, agent: ConsulAgent, prefix: str) -> None:
        self.woken, self._stop = threading.Event(), threading.Event()
        arguments = (prefix, lambda _keys: self.woken.set(), self._stop)
        threading.Thread(target=agent.watch, args=arguments, daemon=True).start()

    def stop(self) -> None:
        self._stop.set()


def quiet(woken: threading.Event) -> bool:
    woken.clear()
    return not woken.wait(0.3)


@pytest.mark.lab
@needs_root
def test_a_watch_wakes_on_changes_below_its_prefix(real_rig: Rig, prefix: str) -> None:
    watching = Watching(real_rig.agent, prefix)
    numbers = itertools.count()

    def woken_by(key: str) -> bool:
        real_rig.other.transact(Op("set", key, str(next(numbers))))
        return watching.woken.wait(0.2)

    assert watching.woken.wait(CONVERGE_S), "a key may have changed before the watch began"
    watching.woken.clear()
    wait_until(lambda: woken_by(f"{prefix}a"), CONVERGE_S, "the watch to wake")
    session = real_rig.agent.create_session("held", 30)
    assert real_rig.agent.transact(Op("lock", f"{prefix}a", "locked", session=session))
    wait_until(lambda: quiet(watching.woken), 5, "the watch to be quiet again")
    assert not woken_by("elsewhere/a")
    real_rig.agent.destroy_session(session)
    assert watching.woken.wait(CONVERGE_S), "a lock's end is a change too"
    watching.stop()


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_what_concerns_other_nodes_does_not_wake_a_worker(
    rig: Rig, restricted: ConsulAgent
) -> None:
    """Or each of many workers that join would wake all the others."""
    watching = Watching(restricted, SPEC.key_prefix)
    numbers = itertools.count()

    def woken_by(key: str) -> bool:
        assert rig.agent.transact(Op("set", key, str(next(numbers))))
        return watching.woken.wait(0.3)

    own, others = KEYS.applied_secrets(OTHER), KEYS.applied_secrets("worker4")
    wait_until(lambda: woken_by(own), CONVERGE_S, "the watch to begin and wake")
    wait_until(lambda: quiet(watching.woken), 5, "the watch to be quiet again")
    assert not woken_by(others)
    wait_until(lambda: woken_by(own), CONVERGE_S, "the watch to wake all the same")
    watching.stop()


@pytest.mark.lab
@needs_root
def test_two_watches_of_one_agent_do_not_mix_up_their_prefixes(real_rig: Rig, prefix: str) -> None:
    """As the loop's are: each has blocked for its own, and neither hears of the other's."""
    prefixes = f"{prefix}one/", f"{prefix}two/"
    watching = [Watching(real_rig.agent, watched) for watched in prefixes]
    numbers = itertools.count()

    def woken_by(watched: str, which: int) -> bool:
        real_rig.other.transact(Op("set", f"{watched}a", str(next(numbers))))
        return watching[which].woken.wait(0.2)

    for which, watched in enumerate(prefixes):
        wait_until(functools.partial(woken_by, watched, which), CONVERGE_S, "the watch to wake")
    for each in watching:
        wait_until(functools.partial(quiet, each.woken), 5, "the watch to be quiet again")
    for which, watched in enumerate(prefixes):
        wait_until(
            functools.partial(woken_by, watched, which), CONVERGE_S, "the watch to wake again"
        )
        assert not watching[1 - which].woken.wait(0.3)
        watching[which].woken.clear()
    for each in watching:
        each.stop()


@dataclass
class Mortal:
    """A node of a cluster, as a server sees it, and how it dies and lives again."""

    agent: ConsulAgent
    name: str
    die: Callable[[], object]
    live: Callable[[], object]
    begin_anew: Callable[[], object]  # at once, under its name, with nothing it had


@pytest.fixture(params=["fake", REAL])
def mortal(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Mortal]:
    if request.param == "fake":
        world = World()
        one = fake_node(world, "server", "127.0.0.2")
        two = fake_node(world, "worker", "127.0.0.3")
        running, exited = ContainerState("", "running"), ContainerState("", "exited")

        def live() -> None:
            two.system_engine.containers["consul"] = running
            two.system_engine.start_process("consul")

        def die() -> None:
            two.system_engine.containers["consul"] = exited

        def begin_anew() -> None:
            world.former_owners[two.name] = two
            fake_node(world, "worker", "127.0.0.3").start_consul_node()

        two.start_consul_node()
        yield Mortal(one.consul, two.name, die, live, begin_anew)
        return
    request.getfixturevalue("network")
    binary = images.consul_binary()
    first = ConsulNode(binary, tmp_path / "one", 4, expect=1, dns=-1)
    other = ConsulNode(binary, tmp_path / "two", 5, expect=0, dns=-1, own=OWN, join="127.0.0.4")
    with first.running(leader=True), contextlib.ExitStack() as stack:
        wait_until(lambda: known(first.agent), CONVERGE_S, "the server's token")
        prepare(first.agent)
        life = stack.enter_context(contextlib.ExitStack())
        life.enter_context(other.running(leader=False))
        again = other.running(leader=False)
        shown = node_token(OWN, other.name)
        first.agent.put_token(Token(str(uuid.uuid4()), (acls.MANAGEMENT_POLICY,), "mortal", shown))

        def refused() -> bool | Waiting:
            log = (other.directory / "log").read_text("utf-8")
            return f"Node name {other.name} is reserved by node" in log or Waiting(log[-300:])

        def begin_anew() -> None:
            life.close()
            shutil.rmtree(other.directory / "data")
            stack.enter_context(again)
            wait_until(refused, 60, "its registration to be refused")

        yield Mortal(
            first.agent, other.name, life.close, lambda: stack.enter_context(again), begin_anew
        )


def test_a_dead_node_is_removed_and_comes_back_if_it_lives(mortal: Mortal) -> None:
    agent, name = mortal.agent, mortal.name

    def state() -> list[bool]:
        return [each.alive for each in agent.members() if each.name == name]

    wait_until(lambda: (state() == [True] and name in agent.nodes()) or Waiting(state()), 30, "it")
    mortal.die()
    wait_until(lambda: state() == [False] or Waiting(state()), 30, "its death to be known")
    assert name in agent.nodes()
    assert not agent.has_services(name)
    for _ in range(2):  # a second time is harmless
        agent.force_leave(name)
        agent.deregister_node(name)
    wait_until(lambda: not state() or Waiting(state()), CONVERGE_S, "no member")
    wait_until(lambda: name not in agent.nodes() or Waiting("there"), CONVERGE_S, "no node")
    assert not agent.has_services(name)
    mortal.live()
    wait_until(lambda: state() == [True] or Waiting(state()), 30, "it to be back")
    wait_until(lambda: name in agent.nodes() or Waiting("away"), CONVERGE_S, "its node")


def test_a_node_made_anew_at_once_is_registered_as_its_former_until_that_is_removed(
    mortal: Mortal,
) -> None:
    agent, name = mortal.agent, mortal.name

    def ids() -> tuple[list[str], str | None]:
        """As gossip has it, and as the catalogue."""
        alive = [each.node_id for each in agent.members() if each.name == name and each.alive]
        return alive, agent.node_ids().get(name)

    def agree() -> bool | Waiting:
        gossip, catalogue = ids()
        return gossip == [catalogue] or Waiting(ids())

    wait_until(agree, 30, "it")
    [former], _ = ids()
    mortal.begin_anew()
    wait_until(lambda: ids()[0] not in ([], [former]) or Waiting(ids()), 30, "the new one")
    assert ids()[1] == former
    agent.deregister_node(name)
    wait_until(agree, 90, "it to be registered as what it is")
    assert ids()[1] != former


@pytest.mark.lab
@needs_root
def test_a_watch_wakes_after_an_outage(network: None, tmp_path: Path) -> None:
    node = ConsulNode(images.consul_binary(), tmp_path, 5, expect=1, dns=-1)
    watching = Watching(node.agent, "x/")
    with node.running(leader=True):
        # Nothing was written: it wakes because something may have been while nobody could tell.
        assert watching.woken.wait(CONVERGE_S)
    watching.stop()


@pytest.mark.parametrize("kind", ["model", REAL])
def test_the_laptop_takes_the_maintenance_lock_over(kind, request, monkeypatch) -> None:
    """The model of the laptop's tests answers as Consul does to the function that servers run."""
    laptop = Laptop()
    if kind == "real":
        rig = request.getfixturevalue("real_rig")
        monkeypatch.setattr(paths, "CONSUL_TOKENS", rig.agent._tokens)
        monkeypatch.setattr(
            "nodeagent.core.port_numbers.CONSUL_HTTP_PORT", int(f"1850{rig.address[-1]}")
        )
        laptop.shell.ask_consul = lambda _server, *request: remote_consul.ask_consul(*request)
    cluster = laptop.pusher.cluster
    consul, key = remote_consul.RemoteConsul(cluster, cluster.servers), "maintenance/lock"
    assert consul.get(key, "maintenance/slot") == {}
    first, second = (consul.create_session(key, 1800) for _ in range(2))
    assert consul.transact(ABSENT.unchanged(key), Op("lock", key, "one", session=first))
    held, take = consul.get(key)[key], Op("lock", key, "two", session=second)
    assert not consul.transact(take)
    assert not consul.transact(ABSENT.unchanged(key), Op("delete", key), take)
    assert consul.transact(Op("set", "maintenance/slot", "same"))
    slot = consul.get("maintenance/slot")
    assert consul.transact(Op("set", "maintenance/slot", "same"))
    assert consul.get("maintenance/slot") == slot, "the same value keeps the index"
    assert consul.transact(held.unchanged(key), Op("delete", key), take)
    consul.destroy_session(first)
    consul.renew_session(first)
    taken = consul.get(key)[key]
    assert (taken.value, taken.session) == ("two", second)
    consul.destroy_session(second)
    assert not consul.get(key)[key].session
    assert not consul.transact(taken.unchanged(key))
