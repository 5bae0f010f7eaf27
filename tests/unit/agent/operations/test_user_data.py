"""A server says what further machines of its cluster are to be made with."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodeagent.agent.operations import user_data
from nodeagent.core import paths
from nodeagent.core.errors import HostError, UsageError
from nodeagent.machine.model import Interface, Member, Unit
from nodeagent.spec import spec
from nodeagent.spec.keys import Agent, Cluster, Consul
from nodeagent.spec.spec import NodeSpec
from tests.unit.fakes import FakeConsul, FakeFiles, FakeWeb, Machine, World, make_spec

PROGRAM = "a release"
DIGEST = hashlib.sha256(PROGRAM.encode()).hexdigest()
IMAGE = "hashicorp/consul:1.21"


@pytest.fixture(autouse=True)
def _alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Consul sees no server yet, as right after its start."""
    monkeypatch.setattr(FakeConsul, "members", lambda _: ())


def a_server(node: NodeSpec | None = None) -> Machine:
    node = node or make_spec()
    machine = World().machine(node, "10.10.0.11")
    text = yaml.safe_dump(spec.dump(node))
    machine.files.write(paths.SPEC, text, 0o600)
    machine.files.write(paths.RELEASE_DIGEST, f"{DIGEST}\n", 0o644)
    machine.files.write(paths.release(DIGEST), PROGRAM, 0o644)
    machine.systemd.units[paths.SYSTEM_ENGINE_UNIT] = Unit("loaded", "active")
    machine.system_engine.images.add(IMAGE)
    return machine


def test_new_machines_get_all_they_need_from_the_servers() -> None:
    machine = a_server()
    cluster = user_data.running_cluster(machine.host)
    assert cluster.agent == Agent(sha256=DIGEST)
    archive = machine.files.read(paths.IMAGES / cluster.consul.sha256)
    assert archive == f"{IMAGE} as a file"
    assert cluster.join == ("10.10.0.11",), "its own address, as long as it sees no other server"
    machine.system_engine.images.clear()
    assert user_data.running_cluster(machine.host) == cluster, "the file is made once"


def test_another_image_has_another_file() -> None:
    machine = a_server()
    first = user_data.running_cluster(machine.host).consul.sha256
    newer = make_spec(consul="{image: 'hashicorp/consul:1.22'}")
    machine.files.write(paths.SPEC, yaml.safe_dump(spec.dump(newer)), 0o600)
    machine.system_engine.images.add("hashicorp/consul:1.22")
    second = user_data.running_cluster(machine.host).consul.sha256
    assert second != first
    assert not machine.files.exists(paths.IMAGES / str(first))


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        pytest.param("10.10.0.11", "10.10.0.0/16", id="its-own"),
        pytest.param("10.10.0.0/16", "10.10.0.0/16", id="a-network"),
        pytest.param("metadata:private", "metadata:private", id="the-providers-word"),
    ],
)
def test_the_address_is_one_that_all_can_have(address: str, expected: str) -> None:
    node = make_spec(address=address)
    assert user_data._address_for_all_nodes(node, a_server().host) == expected


@pytest.mark.parametrize(
    ("address", "own", "other", "expected"),
    [
        pytest.param("10.0.0.2/32", "10.0.0.2/32", "10.0.0.2", "10.0.0.0/8", id="as-0.2.0-wrote"),
        pytest.param("192.0.2.1", "192.0.2.1/32", "192.0.2.1", "auto:public", id="public"),
        pytest.param("10.0.1.2", "10.0.1.2/24", "10.0.2.2", "10.0.0.0/8", id="its-own-of-several"),
        pytest.param("10.0.1.0/24", "10.0.1.2/24", "10.0.2.2", "10.0.0.0/8", id="one-of-several"),
    ],
)
def test_an_address_that_leaves_machines_out_is_made_wider(
    address: str, own: str, other: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = a_server()
    monkeypatch.setattr(machine.network, "interfaces", lambda: (Interface("eth0", own),))
    monkeypatch.setattr(FakeConsul, "members", lambda _: (Member("other", other, True, False),))
    assert user_data._address_for_all_nodes(make_spec(address=address), machine.host) == expected


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        pytest.param(paths.SPEC, "this machine is not a server", id="no-node"),
        pytest.param(paths.RELEASE_DIGEST, "no release file to serve", id="an-older-release"),
        pytest.param(paths.release(DIGEST), "no release file to serve", id="removed"),
    ],
)
def test_a_node_that_has_nothing_to_give_says_so(missing: Path, expected: str) -> None:
    machine = a_server()
    machine.files.remove(missing)
    with pytest.raises(UsageError, match=expected):
        user_data.running_cluster(machine.host)


def test_a_program_by_url_is_found_by_its_digest() -> None:
    url = "https://files.test/nodeagent.pyz"
    unpinned = Cluster(cluster="demo", servers=1, address="eth1", agent=Agent(url=url))
    web = FakeWeb(FakeFiles({}), {url: PROGRAM})
    assert user_data.with_agent_digest(unpinned, web).agent == Agent(url=url, sha256=DIGEST)
    pinned = replace(unpinned, agent=Agent(url=url, sha256="1" * 64))
    assert user_data.with_agent_digest(pinned, web) == pinned


def test_a_consul_that_is_no_container_comes_from_where_this_one_did() -> None:
    consul = Consul(runtime="binary", archive="/srv/consul.zip", sha256="1" * 64)
    assert user_data._consul_source(consul, a_server().host) == consul


def test_an_address_that_this_machine_does_not_have_is_named() -> None:
    machine = a_server(make_spec(address="10.10.0.99"))
    with pytest.raises(HostError, match=r"address 10\.10\.0\.99 matches none of this machine's"):
        user_data.running_cluster(machine.host)
