"""Decides whether a node may be disrupted now. It has no side effects.

The agent and the commands, on a node or on your computer, all call `objection`. It objects for two
reasons: a quorum would be lost, or a service could start away from its data.

A task that is stopped, by a drain or with its Engine, is rescheduled on any suitable node. There it
finds an empty volume, and nothing reports that as an error. A new task's anonymous volumes are
empty on every node.
"""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from typing import Literal

from nodeagent.core import json_records
from nodeagent.core.advice import Fix, Line, join_lines
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.kv_keys import KvKeys, is_name
from nodeagent.shared.records.volume_records import AnonymousVolume, LocalVolumes, location_label
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import carry_advice, pins
from nodeagent.shared.volumes.anonymous import is_data_of
from nodeagent.shared.volumes.judge import find_live_copy
from nodeagent.shared.volumes.local_data import AnonymousData, LocalData
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    DISPOSABLE_LABEL,
    NOTHING_SHARED,
    SharedStorage,
    local_mounts,
)

#: What would be done to a node. `demote` turns a server into a worker, and its tasks keep running.
Disruption = Literal["drain", "restart-consul", "restart-engine", "reboot", "demote", "leave"]
ENDS_TASKS: tuple[Disruption, ...] = ("drain", "restart-engine", "reboot", "leave")
_ENDS_VOTES: tuple[Disruption, ...] = ("demote", "leave")
MIN_REDUNDANT_SERVERS = 3  # with fewer, every restart loses the quorum, so waiting does not help
FORCE_ADVICE = "To continue anyway, add --force."
UNEVEN_ADVICE = "no placement can help until each of its nodes has the same number of tasks"
_MAX_SERVICES = 5  # in one sentence
_COLUMNS = 69  # of a terminal's 80, after "nodeagent: "

Voters = Mapping[str, bool]  # the members of one quorum by name, and whether each answers


@frozen_dataclass
class ClusterView:
    """The input of `objection`. A field is empty if its daemon has no leader to ask."""

    consul_servers: Voters = field(default_factory=dict)
    managers: Voters = field(default_factory=dict)
    local_data: Sequence[LocalData] = ()
    servers: int = 0  # how many the spec asks for; 0: as many as there are
    damaged: Sequence[str] = ()  # the managers that answer, with a damaged copy of the state

    @classmethod
    def of(
        cls,
        *,
        voters: Iterable[str] = (),
        alive: Collection[str] = (),
        nodes: Sequence[SwarmNode] = (),
        local_data: Sequence[LocalData] = (),
        servers: int = 0,
    ) -> ClusterView:
        """Build a view from Consul's voters and live members, and a native Swarm's nodes."""
        return cls(
            consul_servers={name: name in alive for name in voters},
            managers=reachable_managers(nodes),
            local_data=local_data,
            servers=servers,
            damaged=[node.name for node in nodes if node.has_damaged_copy and node.is_reachable],
        )


@frozen_dataclass
class Objection:
    """Why a node must not be disrupted now."""

    code: Literal["quorum-at-risk", "local-data"]
    message: str
    local_data: tuple[LocalData, ...] = ()
    # The same services' anonymous volumes on other nodes, which the advice must not lose.
    elsewhere: tuple[LocalData, ...] = ()
    quorum_fix: str = "boot another server, or start one that is down"

    @property
    def fix(self) -> str:
        """How to resolve the objection, in one line."""
        if not self.local_data:
            return self.quorum_fix
        return "; ".join(
            " ".join(str(line).strip() for line in _advice(each)) for each in self._by_service
        )

    @property
    def summary(self) -> str:
        """The message for a status line, which has no room for commands."""
        return f"{self.message}; see nodeagent diagnose" if self.local_data else self.message

    def describe(self, force_advice: Line, directory: str = "") -> Line:
        """Return the text that a command prints, ending with `force_advice`.

        If the name of the cluster `directory` is given, the text also suggests `nodeagent move`.
        """
        if not self.local_data:
            return f"{self.message}: {self.fix}"
        lines: list[Line] = [*textwrap.wrap(f"{self.message}.", _COLUMNS, break_on_hyphens=False)]
        for entries in self._by_service:
            lines += _advice(entries)
            each = entries[0]
            if directory and each.other_node:
                move = shell_command("nodeagent", "move", directory, each.service, each.other_node)
                lines += ["Or move it to another node with its data:", Fix(move)]
        lines.append(f"If its data may be lost, give a service the label {DISPOSABLE_LABEL}=true.")
        return join_lines([*lines, force_advice])

    @property
    def _by_service(self) -> list[list[LocalData]]:
        return by_service([*self.local_data, *self.elsewhere])


def by_service(local_data: Iterable[LocalData]) -> list[list[LocalData]]:
    """Group entries by service, and keep only those that have to be dealt with first.

    The fix for a running task's anonymous volumes pins the service too. It also replaces tasks,
    for which the Swarm may delete a stopped one, so those come before it.
    """
    groups: dict[str, list[LocalData]] = {}
    for each in dict.fromkeys(local_data):
        groups.setdefault(each.service, []).append(each)
    return [
        [each for each in group if each.is_stopped]
        or [each for each in group if each.anonymous]
        or group
        for group in groups.values()
    ]


def _advice(entries: Sequence[LocalData]) -> list[Line]:
    """Return the lines that say how to keep a service with its data."""
    data = entries[0]
    if data.is_stopped:
        return carry_advice.stopped_advice(entries)
    if data.anonymous:
        commands = carry_advice.commands(entries)
        return [carry_advice.sentence(entries) + (":" if commands else "."), *commands]
    name, pinning = one_line(data.service), data.pinning
    if pinning is None:
        return [f"For {name}, {UNEVEN_ADVICE}."]
    return [
        f"To keep {name} with its data, run this on a server:",
        Fix(" && ".join(pinning.commands)),
        "and add this to its `deploy` in the stack file:",
        f"  {pinning.stack_line}",
    ]


def objection(
    view: ClusterView, node: str, disruption: Disruption, *, is_forced: bool = False
) -> Objection | None:
    """Return why this node must not be disrupted in this way now; None if it may.

    `is_forced` means that the owner accepts leaving data behind. It never overrides a quorum.
    """
    quorums = _quorums_of(view, node, disruption)
    if view.damaged and "Swarm manager" in quorums:
        # An election could choose such a manager, and its own Engine would not start again.
        names = " and ".join(sorted(view.damaged))
        problem = f"the copy of the Swarm's state on {names} is damaged, so no manager may stop"
        fix = "wait until it is replaced, or see `nodeagent status` there"
        return Objection("quorum-at-risk", problem, quorum_fix=fix)
    for kind, voters in quorums.items():
        if disruption in _ENDS_VOTES:
            problem = _problem_without(node, kind, voters, view.servers)
        else:
            problem = _problem_during_restart(node, kind, voters, view.servers)
        if problem:
            return Objection("quorum-at-risk", problem)
    if is_forced or disruption not in ENDS_TASKS:
        return None
    return data_objection([each for each in view.local_data if each.node == node], view.local_data)


def drain_objection(
    local_data: Sequence[LocalData], node: str, *, is_forced: bool = False
) -> Objection | None:
    """Return why a node must not be drained now; None if it may. A drain risks no quorum."""
    return objection(ClusterView(local_data=local_data), node, "drain", is_forced=is_forced)


def data_objection(
    local_data: Sequence[LocalData], of_all_nodes: Sequence[LocalData] = ()
) -> Objection | None:
    """Return the objection that lists these services; None if there are none."""
    if not local_data:
        return None
    movable = [each for each in local_data if not each.anonymous]
    anonymous = [each for each in local_data if each.anonymous and not each.is_stopped]
    stopped = [each for each in local_data if each.is_stopped]
    clauses = []
    if movable:
        places = _join_places([f"{each.service} has data on {each.node}" for each in movable])
        subject = "it" if len(movable) == 1 else "each"
        clauses.append(f"{places}, and the Swarm could start {subject} elsewhere without that data")
    if anonymous:
        places = _join_places([f"{e.service} has data {e.anonymous_place}" for e in anonymous])
        clauses.append(f"{places}, and a new task would start without that data")
    if stopped:
        clauses.append(describe_stopped(stopped))
    names = {each.service for each in local_data}
    elsewhere = [each for each in of_all_nodes if each.anonymous and each.service in names]
    return Objection(
        "local-data", one_line("; ".join(clauses)), tuple(local_data), tuple(elsewhere)
    )


def describe_stopped(stopped: Sequence[LocalData]) -> str:
    places = [f"{each.service} has data {each.anonymous_place}" for each in stopped]
    return _join_places(list(dict.fromkeys(places)))


def _join_places(places: Sequence[str]) -> str:
    more = len(places) - _MAX_SERVICES
    return ", ".join(places[:_MAX_SERVICES]) + (f", so do {more} more" if more > 0 else "")


def reachable_managers(nodes: Sequence[SwarmNode]) -> dict[str, bool]:
    """Return `ClusterView.managers` for a native Swarm."""
    managers = {}
    for node in sorted(swarm_nodes.managers(nodes), key=lambda node: not node.is_reachable):
        # A rebuilt machine has a dead entry of the same name, which votes until it is removed.
        name = f"{node.name} ({node.id})" if node.name in managers else node.name
        managers[name] = node.is_reachable
    return managers


def _quorums_of(view: ClusterView, node: str, disruption: Disruption) -> dict[str, Voters]:
    """Return the quorums that would lose this node's vote, which counts only if it answers."""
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


# -- Services with local data


def may_leave_data(service: SwarmService, nodes: Sequence[SwarmNode]) -> bool:
    """Whether `find_local_data` could report this service, so that its tasks must be listed."""
    has_data = service.is_replicated and bool(local_mounts(service))
    return has_data and len(_suitable(service, nodes)) > 1


def find_local_data(
    swarm: SwarmListing, shared_by_node: Mapping[str, SharedStorage]
) -> tuple[LocalData, ...]:
    """Return an entry for each node and service whose task there could start on another node."""
    locations = Locations(swarm, KvKeys(""), {})  # the labels are enough for a node that is up
    found = []
    for service in sorted(swarm.services, key=lambda service: service.name):
        if not may_leave_data(service, swarm.nodes):
            continue
        for data in _movable_tasks(swarm, service):
            if local_mounts(service, shared_by_node.get(data.node, NOTHING_SHARED)):
                found += _with_location_label(data, service, locations)
    return tuple(found)


def find_anonymous_data(
    swarm: SwarmListing, reported: Mapping[str, Sequence[AnonymousVolume]]
) -> tuple[LocalData, ...]:
    """Return an entry for each running task with data in anonymous volumes.

    `reported` is by the node's name. A node is believed only about its own tasks.
    """
    found = []
    for task in swarm.tasks if any(reported.values()) else ():
        node, service = swarm.node_of(task), swarm.service_of(task)
        if not (task.is_wanted and task.has_container and service.id and node.state == "ready"):
            continue
        own = [each for each in reported.get(node.name, ()) if each.task_id == task.id]
        if own := [each for each in own if is_data_of(service, each)]:
            assigned = map(swarm.node_of, swarm.assigned_tasks(service))
            nodes = [each for each in assigned if each.state == "ready"]
            found.append(
                LocalData(
                    service=service.name,
                    node=node.name,
                    hostnames=tuple(sorted(each.hostname for each in nodes)),
                    references=_references(nodes),
                    lacks_limit=service.update_order != "start-first",
                    anonymous=tuple(map(AnonymousData.of, own)),
                    stack=service.stack,
                    is_global=service.is_global,
                )
            )
    counts = Counter(each.service for each in found)
    found = [replace(each, tasks_with_data=counts[each.service]) for each in found]
    return tuple(sorted(found, key=lambda each: (each.service, each.node, each.anonymous[0].name)))


def find_stopped_data(
    swarm: SwarmListing, reported: Mapping[str, Sequence[AnonymousVolume]]
) -> tuple[LocalData, ...]:
    """Return an entry for each task that no longer runs, and whose anonymous volumes have data."""
    tasks = {task.id: task for task in swarm.tasks} if any(reported.values()) else {}
    found = []
    for node in (each for each in swarm.nodes if each.state == "ready"):
        by_task: dict[tuple[str, str], list[AnonymousVolume]] = {}
        for volume in reported.get(node.name, ()):
            if _is_left_by_task(swarm, node, volume, tasks.get(volume.task_id)):
                by_task.setdefault((volume.service, volume.task_id), []).append(volume)
        for volumes in by_task.values():
            is_one_task = len({each.target for each in volumes}) == len(volumes)
            for own in [volumes] if is_one_task else [[each] for each in volumes]:
                found.append(_stopped_entry(swarm, node, own))
    return tuple(sorted(found, key=lambda each: (each.service, each.node, each.anonymous[0].name)))


def _is_left_by_task(
    swarm: SwarmListing, node: SwarmNode, volume: AnonymousVolume, task: SwarmTask | None
) -> bool:
    """Unless it is held, a volume is deleted with its task, even if the report still has it."""
    service = swarm.by_name.get(volume.service)
    if not (is_name(volume.service) and is_name(volume.name)):
        return False
    if service and not is_data_of(service, volume):
        return False
    if task is None or service is None or (task.node_id, task.service_id) != (node.id, service.id):
        return volume.is_held
    if task.is_wanted and task.has_container:
        return False
    return volume.is_held or task.desired_state != "remove"


def _stopped_entry(
    swarm: SwarmListing, node: SwarmNode, volumes: Sequence[AnonymousVolume]
) -> LocalData:
    data = LocalData(
        service=volumes[0].service,
        node=node.name,
        hostnames=(),
        references=(node.reference,),
        anonymous=tuple(map(AnonymousData.of, volumes)),
        is_stopped=True,
    )
    service = swarm.by_name.get(data.service)
    if service is None:  # `deploy` removes a global service while it carries its data
        return replace(data, awaits_deploy=True)
    named = {mount.path for mount in service.template.mounts if mount.source}
    if any(each.target in named for each in volumes):
        return data
    is_single = service.is_replicated and service.replicas <= 1
    can_be_pinned = is_single and meets_constraints(service.template, node)
    return replace(
        data,
        hostnames=(node.hostname,) if can_be_pinned else (),
        lacks_limit=service.update_order != "start-first",
        stack=service.stack,
        awaits_deploy=bool(service.stack),
    )


def reported_anonymous(
    keys: KvKeys, entries: Entries, nodes: Iterable[SwarmNode]
) -> dict[str, Sequence[AnonymousVolume]]:
    """Return the anonymous volumes with data by the node's name, for nodes that report any."""
    reported: dict[str, Sequence[AnonymousVolume]] = {}
    for node in nodes:
        text = entries.get(keys.local_volumes(node.name), ABSENT).value
        # Most reports have none, and are not worth parsing in every round.
        report = json_records.parse(LocalVolumes, text) if '"task_id"' in text else None
        if report and report.anonymous:
            reported[node.name] = report.anonymous
    return reported


def _movable_tasks(swarm: SwarmListing, service: SwarmService) -> Iterator[LocalData]:
    """Yield an entry for each node with a task of the service, if another node has room for it."""
    tasks = [task for task in swarm.assigned_tasks(service) if swarm.node_of(task).id]
    hostnames = tuple(sorted(swarm.node_of(task).hostname for task in tasks))
    references = _references([swarm.node_of(task) for task in tasks])
    counts = Counter(swarm.node_of(task).name for task in tasks)
    limit = service.template.max_replicas_per_node
    suitable = _suitable(service, swarm.nodes)
    with_room = {name for name in suitable if not limit or counts[name] < limit}
    lacks_limit = service.replicas == 1 and pins.lacks_limit(service)
    # A task that is only assigned has no data yet.
    started = [task for task in tasks if task.has_container]
    for name in sorted({swarm.node_of(task).name for task in started}):
        if with_room - {name}:
            yield LocalData(
                service.name, name, hostnames, lacks_limit=lacks_limit, references=references
            )


def _references(nodes: Sequence[SwarmNode]) -> tuple[str, ...]:
    """Return the words for these nodes in `docker node`; none if their host names will do."""
    if not any(node.has_namesake for node in nodes):
        return ()
    return tuple(sorted({node.reference for node in nodes}))


def _with_location_label(
    data: LocalData, service: SwarmService, locations: Locations
) -> list[LocalData]:
    """Add the label of the volume's location; return nothing if the task runs on a stray copy."""
    for volume in locations.volumes_of(service):
        status, homes = find_live_copy(locations, volume)
        names = [node.name for node in homes] if status in ("recorded", "down") else []
        if names == [data.node] and set(data.hostnames) == {homes[0].hostname}:
            nodes = locations.swarm.nodes
            others = [n for n in nodes if n.name != data.node and n.state == "ready"]
            others = [n for n in others if meets_constraints(service.template, n)]
            others.sort(key=lambda n: (n.availability != "active", n.role != "worker", n.name))
            other_node = others[0].name if others else ""
            return [replace(data, label=location_label(volume), other_node=other_node)]
        if names and data.node not in names:
            return []
    return [data]


def _suitable(service: SwarmService, nodes: Sequence[SwarmNode]) -> set[str]:
    """Return the names of the nodes that meet a service's constraints.

    Nodes that are down, drained or full count too, because that can change at any moment.
    """
    return {node.name for node in nodes if meets_constraints(service.template, node)}
