"""Finds ingress ports that a node's own programs have taken. The Swarm reports no such conflict."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from nodeagent.core.quantities import version_numbers
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import BINDS_INGRESS_PORTS_SINCE, Port, SwarmService
from nodeagent.shared.swarm_listing import SwarmListing

MAX_NAME_LENGTH = 80  # of a program or a container, as a node reports it


def nodes_at_risk(stack: StackSpecs, swarm: SwarmListing) -> list[SwarmNode]:
    """Return the nodes on which one of the stack's new ports must not be taken."""
    protocols = {
        port.protocol for each in stack.services for port in _new_ports(each.service, swarm)
    }
    return [node for node in swarm.nodes if any(_effect(node, each) for each in protocols)]


def refuse_taken_ports(
    stack: StackSpecs, swarm: SwarmListing, taken: Mapping[str, Mapping[str, str]]
) -> Iterator[Refusal]:
    """`taken` is by the node's name. Only the first node with a conflict is named for a port."""
    for wanted in stack.services:
        for port in _new_ports(wanted.service, swarm):
            name = f"{port.published}/{port.protocol}"
            for node in swarm.nodes:
                holder = taken.get(node.name, {}).get(name)
                if holder and (effect := _effect(node, port.protocol)):
                    message = f"{holder[:MAX_NAME_LENGTH]} has the port {name} on {node.name}"
                    advice = "Free that port, publish another one, or use `mode: host`."
                    yield Refusal(wanted.problem(f"{message}, so {effect}"), [advice])
                    break


def _new_ports(service: SwarmService, swarm: SwarmListing) -> list[Port]:
    """Return the service's fixed ingress ports that no service publishes yet."""
    present = {(port.published, port.protocol) for each in swarm.services for port in each.ports}
    fixed = [port for port in service.ports if port.published and port.mode == "ingress"]
    return [port for port in fixed if (port.published, port.protocol) not in present]


def _effect(node: SwarmNode, protocol: str) -> str:
    """Return what a taken ingress port does on this node; "" if the service answers anyway."""
    version = version_numbers(node.description.engine_version)[:2]
    if version >= BINDS_INGRESS_PORTS_SINCE:
        return "Docker would publish none of the service's ports there"
    if protocol == "udp" and (29, 0) <= version < (29, 7):  # moby c2e2e7fe24 to a0559c361e
        return "Docker would crash there when the service stops"
    return ""
