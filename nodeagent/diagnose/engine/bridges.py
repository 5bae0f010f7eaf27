"""Checks that the bridges of the Engine's networks exist, and have their addresses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_json_options
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_SWARM, REQUIRES_SOCKET, RESTART_ENGINE
from nodeagent.diagnose.engine.query import (
    try_engine_query,
)
from nodeagent.diagnose.engine.read_unit import flag_value, is_engine_running
from nodeagent.diagnose.engine.socket_and_api_version import PING
from nodeagent.diagnose.network.cluster_address import BRIDGE_NAMES, INTERFACES
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check


class BridgeNetwork(TypedDict):
    name: str
    bridge: str  # the name of its interface


class Bridges(TypedDict):
    networks: list[BridgeNetwork] | None  # None where the Engine does not list them


def _bridge_networks(context: Context) -> Bridges:
    """Return the networks that need a bridge; the source `net.cards` lists the existing bridges."""
    networks = try_engine_query(context, "/networks", driver=["bridge"])
    if networks is None:
        return {"networks": None}
    return {"networks": [_bridge_network(network) for network in networks]}


def _bridge_network(network: JsonObject) -> BridgeNetwork:
    """Return a network with its bridge's name, which the Engine generates unless it was given."""
    name = network["Name"]
    bridge = nested_object(network, "Options").get("com.docker.network.bridge.name")
    if not bridge:
        bridge = name if name == "docker_gwbridge" else f"br-{network['Id'][:12]}"
    return {"name": name, "bridge": bridge}


BRIDGES = FactSource("engine.bridges", _bridge_networks)


def bridge_addresses(facts: Facts) -> dict[str, list[str]]:
    """Return the addresses of each of Docker's bridges on this machine."""
    interfaces = facts[INTERFACES]["cards"]
    return {
        name: interfaces[name]["addresses"] for name in interfaces if name.startswith(BRIDGE_NAMES)
    }


def _check_bridges(facts: Facts) -> Iterator[Finding]:
    """Find networks of containers whose bridge was deleted, by a network manager for instance."""
    networks = facts[BRIDGES]["networks"]
    if not is_engine_running(facts) or facts[PING]["state"] != "answers":
        return
    if networks is None:  # the Engine did not list them
        default = (
            daemon_json_options(facts).get("bridge") or flag_value(facts, "bridge") or "docker0"
        )
        networks = [BridgeNetwork(name="bridge", bridge=str(default))]
    addresses = bridge_addresses(facts)
    for network in networks:
        bridge = network["bridge"]
        if bridge.startswith(BRIDGE_NAMES) and bridge not in addresses:
            cause = f"the bridge {bridge} of network {network['name']} is gone"
            yield failure(
                cause=cause,
                evidence=(f"ip link show {bridge}",),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )
        elif bridge == "docker0" and not addresses[bridge]:
            yield failure(
                cause=f"{bridge} has lost its address",
                evidence=(f"ip -4 address show {bridge}",),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )


CHECKS = (
    post_startup_check(
        "eng.bridge",
        "engine",
        "the bridges of the Engine's networks are there",
        _check_bridges,
        REQUIRES_SOCKET,
    ),
)
