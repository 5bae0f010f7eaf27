"""Each Consul starts with the key names of its own manual, and none is restarted for a name."""

from __future__ import annotations

import json

import pytest

from nodeagent.core import paths
from tests.unit.clusters.native import cluster, converge
from tests.unit.fakes import Machine, World

OLD, NEW = {"agent_master", "master"}, {"agent_recovery", "initial_management"}


def started_with(version: str) -> tuple[World, Machine]:
    world = cluster(workers=0)
    for machine in world.machines.values():
        machine.consul.binary_version = version
    converge(world)
    return world, world.machines["server11"]


def names(server: Machine) -> tuple[set[str], bool]:
    """Return the names of the tokens that Consul has read, and whether there is a section `tls`."""
    config = json.loads(server.files.texts[paths.CONSUL_CONFIG])
    assert ("tls" in config) != ("ca_file" in config)
    tokens = json.loads(server.consul.loaded_files[paths.CONSUL_KEYS])["acl"]["tokens"]
    return set(tokens) - {"agent"}, "tls" in config


@pytest.mark.parametrize(
    ("version", "wanted"),
    [("1.10.12", (OLD, False)), ("1.11.0", (NEW, False)), ("2.1.0", (NEW, True))],
)
def test_the_first_start_has_the_names_of_the_binary(
    version: str, wanted: tuple[set[str], bool]
) -> None:
    _, server = started_with(version)
    assert (names(server), server.consul.reloads) == (wanted, 0)


@pytest.mark.parametrize("version", ["2.0.3", "2.0.4", "2.1.1"])
def test_only_the_consul_that_closes_idle_streams_gets_a_longer_timeout(version: str) -> None:
    _, server = started_with(version)
    limits = json.loads(server.files.texts[paths.CONSUL_CONFIG]).get("limits")
    assert limits == ({"rpc_handshake_timeout": "24h"} if version == "2.0.4" else None)


def test_the_names_change_with_the_binary_in_both_directions() -> None:
    world, server = started_with("1.10.12")
    for version, wanted in (("1.20.0", (NEW, True)), ("1.10.12", (OLD, False))):
        server.consul.binary_version = version
        server.files.remove(paths.CONSUL_BINARY_SOURCE)  # as an update does
        converge(world)
        assert names(server) == wanted


def test_a_binary_that_an_earlier_release_has_installed_keeps_the_old_names() -> None:
    world, server = started_with("1.10.12")
    invocation = server.systemd.unit(paths.CONSUL_UNIT).invocation
    server.files.write(paths.CONSUL_BINARY_VERSION, "2.1.0 of another binary", 0o600)
    converge(world)
    assert names(server) == (OLD, False)
    assert server.systemd.unit(paths.CONSUL_UNIT).invocation == invocation
