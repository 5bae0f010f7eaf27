"""Collects the facts about one machine of a running Swarm over SSH, and changes nothing there."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping

from nodeagent.core import json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.adoption import on_node
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.nodes import SwarmNode

INSPECT_SCRIPT = script_for(on_node.swarm_member)
_MAX_VALUE_LENGTH = 100  # characters of a name or a version that a machine reports


@frozen_dataclass
class SwarmMachineFacts:
    """What `INSPECT_SCRIPT` reports about one machine."""

    name: str  # its host name, in the form that names a node
    processor: str
    python: tuple[int, int]
    addresses: Mapping[str, str]  # each with its network
    ports: frozenset[int]  # on which something listens
    has_ufw: bool
    is_node: bool  # of this cluster, since CheckedShell reaches none of another
    is_half_installed: bool
    is_adopted: bool
    engine: str  # its version; "" if no Engine answers
    is_snap: bool
    daemon_json: str
    containers: int
    state: str  # in its Swarm: active | locked | inactive | …
    node_id: str
    # The rest only on a manager:
    swarm_id: str
    has_autolock: bool
    services: int
    nodes: tuple[SwarmNode, ...]  # none without a leader

    @property
    def is_installed(self) -> bool:
        return self.is_node and not self.is_half_installed


def parse_facts(login: str, output: str) -> SwarmMachineFacts:
    """Parse the output of `INSPECT_SCRIPT`; raises HostError if it is anything else."""
    try:
        return _facts_from_json(json_text.parse(output))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise HostError("inspect", login, f"unclear answer: {output[:200]}") from error


def _facts_from_json(answer: JsonObject) -> SwarmMachineFacts:
    def short_text(key: str) -> str:
        return one_line(str(answer[key])[:_MAX_VALUE_LENGTH])

    interfaces = map(ipaddress.IPv4Interface, answer["addresses"])
    major, minor = answer["python"]
    return SwarmMachineFacts(
        name=short_hostname(short_text("hostname")),
        processor=short_text("processor"),
        python=(int(major), int(minor)),
        addresses={str(each.ip): str(each.network) for each in interfaces},
        ports=frozenset(map(int, answer["ports"])),
        has_ufw=answer["has_ufw"] is True,
        is_node=answer["is_node"] is True,
        is_half_installed=answer["is_half_installed"] is True,
        is_adopted=answer["is_adopted"] is True,
        engine=short_text("engine"),
        is_snap=answer["is_snap"] is True,
        daemon_json=str(answer["daemon_json"]),
        containers=int(answer["containers"]),
        state=short_text("state"),
        node_id=short_text("node_id"),
        swarm_id=short_text("swarm_id"),
        has_autolock=answer["has_autolock"] is True,
        services=int(answer["services"]),
        nodes=tuple(map(parse_swarm_node, answer["nodes"])),
    )
