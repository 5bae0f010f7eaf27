"""The result of inspecting a running Swarm for `adopt`.

This module validates what each machine reports, decides whether the Swarm can be adopted, chooses
the default settings, and describes the plan. It has no side effects.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

from nodeagent.core import port_numbers
from nodeagent.core.advice import Line, advise, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.adopt.on_node import SwarmMachineFacts
from nodeagent.laptop.bootstrap.preflight import CONSUL_PORTS
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.docker.dockerd import MIN_ENGINE_VERSION, major_minor
from nodeagent.machine.model import short_hostname
from nodeagent.machine.release.release_file import python_problem
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.engine_upgrade import UPGRADE_IN_PLACE
from nodeagent.spec import daemon_json
from nodeagent.spec.keys import MAX_SERVERS, NEW_CONSUL_IMAGE, Cluster, Consul, Swarm
from nodeagent.spec.value_types import NODE_NAME_PATTERN

_MAX_VALUE_LENGTH = 100  # characters of a name or a version that a machine reports
PORT_OFFSETS = (0, 1000, 2000, 3000)
ALTERNATIVE_DOMAIN = "nodeagent"  # if the user's own Consul already has the default domain


@frozen_dataclass
class AdoptionCandidate:
    """A node of the Swarm that was reached."""

    target: Target
    facts: SwarmMachineFacts
    swarm_node: SwarmNode

    @property
    def name(self) -> str:
        return self.target.name

    @property
    def is_server(self) -> bool:
        return self.target.role == "server"


@frozen_dataclass
class AdoptionSurvey:
    """The Swarm as one of its managers reports it, and the machines that were inspected."""

    manager: SwarmMachineFacts
    members: Sequence[AdoptionCandidate]  # servers first
    left_out: Mapping[str, str]  # the reason for each node that is not a member, by its id
    too_old: Sequence[str] = ()  # a sentence for each machine whose Python cannot inspect it

    @property
    def servers(self) -> list[AdoptionCandidate]:
        return [member for member in self.members if member.is_server]

    @property
    def new_members(self) -> list[AdoptionCandidate]:
        return [member for member in self.members if not member.facts.is_installed]

    @property
    def is_in_one_network(self) -> bool:
        return len({each.facts.addresses.get(each.target.address) for each in self.members}) == 1

    @property
    def missing_names(self) -> list[str]:
        """The nodes that were left out, without old entries of machines that have joined again."""
        names = {node.name for node in self.manager.nodes if node.id in self.left_out}
        return sorted(map(one_line, names - {member.name for member in self.members}))

    def check(self) -> None:
        """Raise RefusedError with every obstacle to adopting this Swarm."""
        if self.too_old:
            raise RefusedError("; ".join(self.too_old))
        obstacles = [each for member in self.members for each in _obstacles(member)]
        for name, count in Counter(member.name for member in self.members).items():
            if count > 1:
                obstacles.append(f"{count} nodes are called {name}: hostnamectl set-hostname NAME")
        for node in self.manager.nodes:
            if node.is_reachable and node.id in self.left_out:
                obstacles.append(f"the manager {node.name} is {self.left_out[node.id]}")
        if len(self.servers) > MAX_SERVERS:
            obstacles.append(f"a cluster has {MAX_SERVERS} servers at most: docker node demote")
        if obstacles:
            raise RefusedError("; ".join(obstacles))

    def describe(self, cluster: Cluster | None, pins: Sequence[str] = ()) -> Iterator[Line]:
        """Yield the report of what was found and what will change, paragraph by paragraph.

        `cluster` is None if the cluster is already running. `pins` are the lines of a `PinPlan`.
        """
        manager = self.manager
        yield f"Swarm {manager.swarm_id}; nodes: {len(manager.nodes)}, services: {manager.services}"
        for member in self.members:
            yield f"  {_describe_member(member)}"
        for node in manager.nodes:
            if node.id in self.left_out:
                yield one_line(f"  {node.name}: left out, because it is {self.left_out[node.id]}")
        if self.new_members:
            yield (
                "Now: each gets nodeagent and a Consul, one after another. Managers become "
                "servers, and take backups. Old images are removed when disk space is low."
            )
            yield (
                "Not changed: the Swarm's id, tokens and addresses, your labels, the running "
                "tasks, and the Engines and their options."
            )
        yield from pins
        if cluster is not None:
            yield from _describe_later_changes(self.members, cluster)
        yield from self._warnings(cluster)

    def describe_applied_options(self) -> str:
        """Return the final message of `adopt --options`."""
        if not self.missing_names:
            return "All adopted nodes have what their spec says."
        return (
            f"Down or not reached, and left as they were: {', '.join(self.missing_names)}. Run "
            "this command again when they are back."
        )

    def describe_removal(self) -> str:
        """Return the final message of `adopt --back`."""
        if not self.missing_names:
            return "nodeagent is removed, and the Swarm keeps running."
        return (
            f"Down or not reached, and left as they were: {', '.join(self.missing_names)}. If they "
            "were adopted, run `sudo nodeagent reset` there. nodeagent is removed from all other "
            "nodes, and the Swarm keeps running."
        )

    def _warnings(self, cluster: Cluster | None) -> Iterator[Line]:
        if cluster is not None and cluster.consul.port_offset:
            yield (
                f"Consul's usual ports are taken, so the cluster's are {cluster.consul.port_offset}"
                f" higher, and its names end in .{cluster.domain}."
            )
        if len(self.servers) == 2:
            yield (
                "Two managers tolerate no failure: promote a third one first, or add a server "
                "later."
            )
        if self.manager.has_autolock:
            yield "Autolock stays on: after a reboot, a manager waits for `docker swarm unlock`."
        names = {member.name for member in self.members}
        for node in self.manager.nodes:
            if node.id in self.left_out and node.name in names and node.state == "down":
                yield f"The old entry of {node.name}, which is down, will be removed."
            elif node.role == "manager" and not node.is_reachable:
                yield printable(
                    advise(
                        f"{node.name} still counts in the quorum. If it is permanently lost:",
                        shell_command("docker", "node", "demote", node.id),
                    )
                )
        for member in self.members:
            if member.swarm_node.address != member.target.address:
                yield (
                    f"{member.name} stays at {one_line(member.swarm_node.address)} in the Swarm, "
                    "so it can have no labels from its spec."
                )


def validated(facts: SwarmMachineFacts) -> SwarmMachineFacts:
    """Return what a machine has reported, safe to print; raises ValueError if it is impossible."""

    def short(text: str) -> str:
        return one_line(text[:_MAX_VALUE_LENGTH])

    try:
        _ = facts.nodes
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError("the entry of a node is incomplete") from error
    return replace(
        facts,
        name=short_hostname(short(facts.name)),
        processor=short(facts.processor),
        python=facts.python[:2],
        addresses={
            str(IPv4Address(address)): str(IPv4Network(network))
            for address, network in facts.addresses.items()
        },
        engine=short(facts.engine),
        state=short(facts.state),
        node_id=short(facts.node_id),
        swarm_id=short(facts.swarm_id),
    )


def default_cluster(survey: AdoptionSurvey, name: str) -> Cluster:
    """Return a cluster file for these machines; raises RefusedError if no ports are free."""
    used_ports = {port for member in survey.new_members for port in member.facts.ports}
    free_offsets = [
        n for n in PORT_OFFSETS if used_ports.isdisjoint(port + n for port in CONSUL_PORTS)
    ]
    if not free_offsets:
        raise RefusedError(
            f"Consul's ports are taken: write {name}/cluster.yaml with consul.port_offset"
        )
    first = survey.servers[0]
    return Cluster(
        cluster=name,
        servers=len(survey.servers),
        address=first.facts.addresses[first.target.address],
        join=tuple(server.target.address for server in survey.servers),
        domain=ALTERNATIVE_DOMAIN if free_offsets[0] else Cluster.domain,
        consul=Consul(image=NEW_CONSUL_IMAGE, port_offset=free_offsets[0] or None),
        swarm=Swarm(mode="native"),
    )


def _describe_member(member: AdoptionCandidate) -> str:
    facts = member.facts
    state = (
        f"a {member.target.role} already" if facts.is_installed else f"to be a {member.target.role}"
    )
    return (
        f"{member.name} at {member.target.address}: {state}; Engine {facts.engine}, "
        f"containers: {facts.containers}"
    )


def _obstacles(member: AdoptionCandidate) -> Iterator[str]:
    """Yield each reason why this machine cannot be adopted."""
    name, facts = member.name, member.facts
    if not re.fullmatch(NODE_NAME_PATTERN, name):
        yield f"{name!r} cannot name a node: hostnamectl set-hostname NAME"
    if problem := python_problem(facts.python):
        yield f"{name} {problem}"
    if major_minor(facts.engine) < MIN_ENGINE_VERSION:
        major, minor = MIN_ENGINE_VERSION
        yield (
            f"{name} has Docker Engine {facts.engine}, and needs {major}.{minor} or newer: "
            f"{UPGRADE_IN_PLACE}"
        )
    if facts.is_snap:
        yield f"the Engine of {name} is the docker snap, and nodeagent needs docker.service"
    if member.target.address not in facts.addresses:
        yield (
            f"{name} has no address {member.target.address}: in a list of the machines, give it "
            "one of its own that the others reach, as the third word of its line"
        )
    if (
        member.is_server
        and not facts.is_installed
        and port_numbers.SWARM_MANAGER_PORT not in facts.ports
    ):
        yield f"the manager {name} does not listen on port {port_numbers.SWARM_MANAGER_PORT}"


def _describe_later_changes(
    members: Sequence[AdoptionCandidate], cluster: Cluster
) -> Iterator[str]:
    """Yield the paragraphs about what `adopt --options` will change later."""
    names_by_options: dict[str, list[str]] = {}
    for member in members:
        names_by_options.setdefault(_describe_new_options(member.facts, cluster), []).append(
            member.name
        )
    yield (
        "Later, with --options: names in Consul resolve, containers are kept from the metadata "
        "service, and each Engine is restarted, drained, for these options:"
    )
    for options, names in names_by_options.items():
        yield f"  {', '.join(names)}: {options}"


def _describe_new_options(facts: SwarmMachineFacts, cluster: Cluster) -> str:
    """Return the names of the options that daemon.json would get, ignoring the Engine's flags."""
    try:
        present = daemon_json.parse(facts.daemon_json or None)
    except ValueError:
        return "its daemon.json cannot be read"
    record = daemon_json.EngineOptionsRecord.parse(None)
    merged = daemon_json.merge(cluster.engine, (port_numbers.DNS_ADDRESS,), present, record, {}, {})
    names = [name for name, value in merged.options.items() if present.get(name) != value]
    return one_line(merged.conflict or ", ".join(sorted(names)) or "none")
