"""Whatever root on a worker writes into Consul, or says of itself, costs that worker alone."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import pytest

from nodeagent.agent.converge import cycle as converge_cycle
from nodeagent.agent.converge.cluster_changes import DeleteKeys
from nodeagent.core import paths
from nodeagent.machine.consul import responses as consul_responses
from nodeagent.machine.consul.client import CHECK_META_KEY, services_by_node
from nodeagent.machine.model import ABSENT, Entry, JsonObject, Member, Service
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.worker_requests import TokenRequest
from tests.unit.clusters.classic import ready_classic_cluster
from tests.unit.clusters.garbling import (
    FIELDS,
    TEXTS,
    WORDS,
    may_write,
    recording_cache,
    rules_of_worker,
    with_wrong_field,
    writable_keys,
    write,
)
from tests.unit.clusters.native import cluster, converge, cycle
from tests.unit.fakes import FakeConsul, FakeEngine, Machine, World, made_once, make_spec
from tests.unit.simulation.consul_access import Rules
from tests.unit.variants import full

WORKER = "worker21"  # whose root is somebody else
ROUNDS = 2  # in the last one, nothing may be left to do or to say
LONGEST_LINE = 300
MAX_LINES = 40  # in the log of four nodes, however much the worker writes

Results = Mapping[str, tuple[str, str]]  # the state and the message of each step


@made_once
def native_cluster() -> World:
    """Five ready nodes, which tell each other of their updates, too."""
    world = cluster(workers=2)
    for machine in world.machines.values():
        machine.spec = make_spec(machine.spec.role, updates="{window: never}")
        machine.files.texts[paths.BOOT_ID] = "boot-1\n"
    converge(world)
    return world


CLUSTERS: Mapping[str, Callable[[], World]] = {
    "native": native_cluster,
    "classic": ready_classic_cluster,
}
CLUSTER_NAMES = ("native", full("classic"))


def others(world: World) -> list[Machine]:
    return [machine for machine in world.machines.values() if machine.name != WORKER]


def results(machine: Machine) -> Results:
    """Run a round, and return how the steps stand, without numbers.

    Some count the tokens that there are, and the worker may lose its own.
    """
    return {
        result.name: (result.state, re.sub(r"\d+", "0", result.message))
        for result in cycle(machine).results
    }


@dataclass(frozen=True)
class Scene:
    """A cluster before anything is garbled."""

    ready: World
    rules: list[Rules]  # of each token that the worker has
    keys: list[str]  # where the worker can write
    of_others: frozenset[str]  # where it cannot
    expected: Mapping[str, Results]  # how the steps of all other nodes stand


@functools.cache
def scene(name: str) -> Scene:
    ready = CLUSTERS[name]()
    asked: set[str] = set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(converge_cycle, "cached_consul", recording_cache(asked))
        for machine in ready.machines.values():
            cycle(machine)
    expected = {machine.name: results(machine) for machine in others(ready)}
    keys = writable_keys(ready, WORKER, asked)
    of_others = ready.kv.keys() - set(keys)
    return Scene(ready, rules_of_worker(ready, WORKER), keys, frozenset(of_others), expected)


def record_of_others(before: Scene, world: World) -> dict[str, Entry]:
    """Return all keys but those that the worker can write, and but one of the servers' own.

    There they note who wants updates, which any node may for itself.
    """
    new_keys = world.kv.keys() - before.of_others - set(before.keys)
    keys = {key for key in new_keys if not may_write(before.rules, f"key:{key}")}
    keys |= before.of_others
    return {key: world.kv.get(key, ABSENT) for key in keys if not key.endswith("/worker/updates")}


def assert_unharmed(before: Scene, world: World, caplog: pytest.LogCaptureFixture) -> None:
    """Fail unless all other nodes go on as before, and say no more than a few short lines."""
    caplog.set_level("INFO", "nodeagent")
    caplog.clear()
    for _ in range(ROUNDS):
        lines_before = len(caplog.messages)
        found = {machine.name: results(machine) for machine in others(world)}
    for name, results_of_node in found.items():
        assert results_of_node == before.expected[name], name
    assert record_of_others(before, world) == record_of_others(before, before.ready)
    assert caplog.messages[lines_before:] == [], "they say it again and again"
    assert len(caplog.messages) <= MAX_LINES
    for line in caplog.messages:
        assert line.isprintable()
        assert len(line) <= LONGEST_LINE


@pytest.mark.parametrize("text", [pytest.param(text, id=name) for name, text in TEXTS.items()])
@pytest.mark.parametrize("name", CLUSTER_NAMES)
def test_no_text_in_a_workers_keys_harms_others(
    name: str, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    before = scene(name)
    world = before.ready.copy()
    for key in before.keys:
        write(world, key, text)
    assert_unharmed(before, world, caplog)


@pytest.mark.parametrize("wrong", [pytest.param(text, id=name) for name, text in FIELDS.items()])
@pytest.mark.parametrize("name", CLUSTERS)
@pytest.mark.full
def test_no_wrong_field_in_a_workers_records_harms_others(
    name: str, wrong: str, caplog: pytest.LogCaptureFixture
) -> None:
    before = scene(name)
    records = {}
    for key in before.keys:
        if key in before.ready.kv and before.ready.kv[key].value.startswith("{"):
            records[key] = before.ready.kv[key].value
    most_fields = max(len(json.loads(record)) for record in records.values())
    for number in range(most_fields):
        world = before.ready.copy()
        for key, record in records.items():
            write(world, key, with_wrong_field(record, number, wrong))
        assert_unharmed(before, world, caplog)


@pytest.mark.parametrize("name", CLUSTER_NAMES)
def test_a_thousand_keys_harm_nobody(name: str, caplog: pytest.LogCaptureFixture) -> None:
    """Each holds a record that would be right under another key, or a request without an answer."""
    before = scene(name)
    world = before.ready.copy()
    unanswered = TokenRequest(id="0" * 16, generation="old", sealed="")
    texts = [unanswered.dump(), *(entry.value for entry in before.ready.kv.values())]
    for key in before.keys:
        folder = key.rpartition("/")[0]
        for number in range(1000):
            new_key = f"{folder}/worker{100 + number}"
            if may_write(before.rules, f"key:{new_key}"):
                write(world, new_key, texts[number % len(texts)])
    assert len(world.kv) > 1000
    assert_unharmed(before, world, caplog)


# -- what its programs say of themselves


def members_with(found: Callable[[FakeConsul], tuple[Member, ...]], garbled: JsonObject) -> Any:
    """Return a `members` for FakeConsul: one more answers as `GET /v1/agent/members` has it."""

    def members(consul: FakeConsul) -> tuple[Member, ...]:
        return found(consul) + consul_responses.parse_members([garbled])

    return members


@pytest.mark.parametrize("word", [pytest.param(word, id=name) for name, word in WORDS.items()])
@pytest.mark.parametrize("name", CLUSTER_NAMES)
def test_no_words_in_gossip_harm_others(
    name: str, word: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = scene(name)
    tags = {"role": "consul", "id": word, "build": word, word: word}
    for member in (
        {"Name": word, "Addr": "10.10.0.99", "Status": 1, "Tags": tags},
        {"Name": "worker99", "Addr": word, "Status": 1, "Tags": {**tags, "role": "node"}},
    ):
        with monkeypatch.context() as patch:
            patch.setattr(FakeConsul, "members", members_with(FakeConsul.members, member))
            assert_unharmed(before, before.ready.copy(), caplog)


@pytest.mark.parametrize("word", [pytest.param(word, id=name) for name, word in WORDS.items()])
@pytest.mark.parametrize("name", CLUSTER_NAMES)
def test_no_service_in_the_catalogue_harms_others(
    name: str, word: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever may write a service may register it for any node (consul agent/consul/acl.go)."""
    before = scene(name)
    registrations = FakeConsul.registrations

    def garbled(consul: FakeConsul, service: str) -> Mapping[str, Service]:
        found = registrations(consul, service)
        if not may_write(before.rules, f"service:{service}"):
            return found
        entries = []
        for node, registered in found.items():
            meta = dict.fromkeys([*registered.meta, CHECK_META_KEY, word], word)
            own = {"ServiceName": service, "ServicePort": -1, "ServiceTags": [word]}
            own |= {"Node": node, "ServiceID": registered.id, "ServiceMeta": meta}
            entries += [own, {**own, "ServiceID": word}, {**own, "Node": word}]
        return services_by_node(entries, service)

    monkeypatch.setattr(FakeConsul, "registrations", garbled)
    assert_unharmed(before, before.ready.copy(), caplog)


@pytest.mark.parametrize("word", [pytest.param(word, id=name) for name, word in WORDS.items()])
def test_no_name_of_a_workers_engine_harms_others(
    word: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = scene("native")
    swarm_nodes = FakeEngine.swarm_nodes

    def garbled(engine: FakeEngine) -> tuple[SwarmNode, ...]:
        nodes = []
        for node in swarm_nodes(engine):
            is_its = node.name == WORKER
            nodes.append(replace(node, name=word, address=word) if is_its else node)
        return tuple(nodes)

    monkeypatch.setattr(FakeEngine, "swarm_nodes", garbled)
    assert_unharmed(before, before.ready.copy(), caplog)


def test_a_workers_keys_can_be_deleted_whatever_their_names() -> None:
    """Else the server that is to remove it would do nothing else any more."""
    world = scene("native").ready.copy()
    server = world.machines["server11"]
    folder = KvKeys(server.spec.key_prefix).node_prefix(WORKER)
    long_name = "\x1b" * 20_000
    names = tuple(f"{folder}{number}{long_name}" for number in range(100))
    for name in names:
        write(world, name, "")
    DeleteKeys(names, "forget it").apply(server.host)
    assert not set(names) & world.kv.keys()
