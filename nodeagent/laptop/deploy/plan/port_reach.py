"""Says who can reach a stack's published ports, and refuses to open one by accident.

This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core.advice import Fix, Line, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import ServiceSpec, StackSpecs
from nodeagent.machine.swarm.services import Port
from nodeagent.shared import port_filter
from nodeagent.shared.port_filter import loopback_ports, name_of


def describe_ports(stack: StackSpecs, seen: Observation, directory: str) -> Iterator[Line]:
    rules = seen.engine.port_filter
    others = "the cluster" + " and ports.networks" * rules.has_networks
    for service in (each.service for each in stack.services):
        for port in service.ports:
            subject = f"Port {name_of(port).removesuffix('/tcp')} of {service.name}"
            if not port.published:
                subject = f"The port that the Swarm chooses for {service.name}:{port.target}"
            reach = rules.reach(service, port)
            if reach == "loopback":
                yield f"{subject} is open only on 127.0.0.1 of the nodes."
            elif reach == "everyone":
                yield f"{subject} is open to everyone."
            elif port.published:
                command = port_filter.command_to_open(directory, [port])
                yield advise(f"{subject} is open only to {others}. To make it public:", command)
            else:
                yield f"{subject} is open only to {others}."


def refuse_exposure(stack: StackSpecs, seen: Observation, directory: str) -> Iterator[Refusal]:
    rules = seen.engine.port_filter
    others = [each for each in seen.swarm.services if each.name not in stack.by_name]
    services = [*others, *(each.service for each in stack.services)]
    turn_on = Fix(port_filter.command_to_filter(directory, services))
    for wanted in stack.services:
        private = loopback_ports([wanted.service])
        for port in wanted.service.ports:
            name, database = name_of(port), port_filter.database_at(port)
            if name in private and not rules.is_on:
                message = f"the nodes do not filter ports yet, so {name} would be open to everyone"
                yield Refusal(wanted.problem(message), ["To turn the filter on:", turn_on])
            elif name in private and rules.loopback is None:
                message = f"nodeagent on {seen.server} is too old to keep {name} on 127.0.0.1"
                upgrade = Fix(shell_command("nodeagent", "push", directory, "--upgrade"))
                yield Refusal(wanted.problem(message), ["To upgrade it:", upgrade])
            elif name in private and rules.is_public(port):
                message = f"{name} is in ports.public, so it cannot be kept on 127.0.0.1"
                yield Refusal(wanted.problem(message), ["Publish another port on 127.0.0.1."])
            elif database and not (rules.is_on or _is_published(wanted, port, seen)):
                message = f"it would open the port of {database}, {port.target}, to everyone"
                advice = (
                    "Remove the port: other services reach it anyway, and you do with nodeagent "
                    "tunnel. Or keep only the other published ports public, and deploy again:"
                )
                yield Refusal(wanted.problem(message), [advice, turn_on])


def _is_published(wanted: ServiceSpec, port: Port, seen: Observation) -> bool:
    """A service that is renamed takes its port along."""
    own = [each for each in seen.swarm.services if each.stack == wanted.service.stack]
    published = [(name_of(it), it.target) for each in own for it in each.ports]
    return (name_of(port), port.target) in published
