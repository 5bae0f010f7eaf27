"""Decides whether a node may be disrupted now. It has no side effects.

The agent, the verbs on a node and those on the owner's computer all ask `objection`. It has two
reasons to object: a quorum would be lost, or a service could start away from its data.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from typing import Literal

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.responses import majority
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption.local_data import LocalData
from nodeagent.shared.disruption.mounts_that_count_as_data import DISPOSABLE_LABEL

#: What is to happen to a node. `demote` makes a server a worker, whose tasks keep running.
Disruption = Literal["drain", "restart-consul", "restart-engine", "reboot", "demote", "leave"]
_ENDS_TASKS: tuple[Disruption, ...] = ("drain", "restart-engine", "reboot", "leave")
_ENDS_VOTES: tuple[Disruption, ...] = ("demote", "leave")
MIN_REDUNDANT_SERVERS = 3  # with fewer, every restart loses the quorum, so waiting does not help
FORCE_ADVICE = "To go on regardless, add --force."
UNEVEN_ADVICE = "no placement can help until each of its nodes has equally many tasks"
_MAX_SERVICES = 5  # in one sentence
_COLUMNS = 69  # of a terminal's 80, after "nodeagent: "

Voters = Mapping[str, bool]  # the members of one quorum by name, and whether each answers


@frozen_dataclass
class ClusterView:
    """What the answer depends on. A part is empty if its daemon has no leader to ask."""

    consul_servers: Voters = field(default_factory=dict)
    managers: Voters = field(default_factory=dict)
    local_data: Sequence[LocalData] = ()
    servers: int = 0  # how many the spec asks for; 0: as many as there are


@frozen_dataclass
class Objection:
    """Why a node must not be disrupted now."""

    code: Literal["quorum-at-risk", "local-data"]
    message: str
    local_data: tuple[LocalData, ...] = ()

    @property
    def fix(self) -> str:
        """What ends the objection, in one line."""
        if not self.local_data:
            return "boot another server, or start one that is down"
        return "; ".join(" ".join(map(str.strip, _advice(each))) for each in self._by_service)

    @property
    def summary(self) -> str:
        """For a status line, which is too short for commands."""
        return f"{self.message}; see nodeagent diagnose" if self.local_data else self.message

    def describe(self, force_advice: str) -> str:
        """Return the lines that a command prints; the last says how to go on regardless."""
        if not self.local_data:
            return f"{self.message}: {self.fix}"
        lines = textwrap.wrap(f"{self.message}.", _COLUMNS, break_on_hyphens=False)
        for each in self._by_service:
            lines += _advice(each)
        lines.append(f"If its data may be lost, give a service the label {DISPOSABLE_LABEL}=true.")
        return "\n".join([*lines, force_advice])

    @property
    def _by_service(self) -> Iterable[LocalData]:
        return {each.service: each for each in self.local_data}.values()


def _advice(data: LocalData) -> list[str]:
    """Return the lines that say how to keep a service with its data."""
    name, pinning = one_line(data.service), data.pinning
    if pinning is None:
        return [f"For {name}, {UNEVEN_ADVICE}."]
    return [
        f"To keep {name} with its data, run this on a server:",
        f"  {' && '.join(pinning.commands)}",
        "and add this to its `deploy` in the stack file:",
        f"  {pinning.stack_line}",
    ]


def objection(
    view: ClusterView, node: str, disruption: Disruption, *, is_forced: bool = False
) -> Objection | None:
    """Return why this must not happen to a node now; None if it may.

    `is_forced` is the owner's word that its data may stay behind. It does not cover a quorum.
    """
    for kind, voters in _quorums_of(view, node, disruption).items():
        if disruption in _ENDS_VOTES:
            problem = _problem_without(node, kind, voters, view.servers)
        else:
            problem = _problem_during_restart(node, kind, voters, view.servers)
        if problem:
            return Objection("quorum-at-risk", problem)
    if is_forced or disruption not in _ENDS_TASKS:
        return None
    return data_objection([each for each in view.local_data if each.node == node])


def data_objection(local_data: Sequence[LocalData]) -> Objection | None:
    """Return the objection that names these services; None if there are none."""
    if not local_data:
        return None
    places = [f"{each.service} has data on {each.node}" for each in local_data[:_MAX_SERVICES]]
    if len(local_data) > _MAX_SERVICES:
        places.append(f"so have {len(local_data) - _MAX_SERVICES} more")
    subject = "it" if len(local_data) == 1 else "each"
    message = (
        f"{', '.join(places)}, and the Swarm could start {subject} elsewhere without that data"
    )
    return Objection("local-data", one_line(message), tuple(local_data))


def reachable_managers(nodes: Sequence[SwarmNode]) -> dict[str, bool]:
    """Return `ClusterView.managers` for a native Swarm."""
    managers = {}
    for node in sorted(swarm_nodes.managers(nodes), key=lambda node: not node.is_reachable):
        # A rebuilt machine has a dead entry of the same name, which votes until it is removed.
        name = f"{node.name} ({node.id})" if node.name in managers else node.name
        managers[name] = node.is_reachable
    return managers


def _quorums_of(view: ClusterView, node: str, disruption: Disruption) -> dict[str, Voters]:
    """Return the quorums that would miss this node. One in which it does not answer would not."""
    stops_manager = disruption not in ("drain", "restart-consul") and view.managers.get(node)
    stops_consul = disruption not in ("drain", "restart-engine")
    quorums = {}
    # Consul may be the first to notice that another manager's machine is down.
    may_lack_manager = stops_manager and not all(view.consul_servers.values())
    if (stops_consul or may_lack_manager) and view.consul_servers.get(node):
        quorums["Consul server"] = view.consul_servers
    if stops_manager:
        quorums["Swarm manager"] = view.managers
    return quorums


def _problem_during_restart(node: str, kind: str, voters: Voters, servers: int) -> str:
    """Return why a quorum would be lost while this node restarts; "" if it would not."""
    if max(servers, len(voters)) < MIN_REDUNDANT_SERVERS:
        return ""
    if len(_others_answering(node, voters)) >= majority(len(voters)):
        return ""
    absent = " and ".join(name for name, answers in sorted(voters.items()) if not answers)
    if not absent:
        return f"there are only {len(voters)} of {servers} {kind}s, so the quorum needs {node}"
    return f"{kind} {absent} does not answer, so the quorum needs {node}"


def _problem_without(node: str, kind: str, voters: Voters, servers: int) -> str:
    """Return why the others would have no quorum once this node has given up its vote, or "".

    Consul's servers must also be a majority of the number in the spec, or no node would be ready.
    """
    answering = _others_answering(node, voters)
    needed = majority(max(len(voters) - 1, servers if kind == "Consul server" else 0))
    if len(answering) >= needed:
        return ""
    names = f" ({', '.join(answering)})" if answering else ""
    remaining = f"{len(answering)} {kind}s{names}"
    return f"without {node} there would be {remaining}, and a quorum takes {needed}"


def _others_answering(node: str, voters: Voters) -> list[str]:
    return sorted(name for name, answers in voters.items() if answers and name != node)
