"""The acting server gives the nodes their turns: one node at a time, managers last.

Which server that is, the step `members` says. All that it does follows from what stands in Consul
and in the Swarm, so another server can go on at any point. A turn goes through these phases:

- `drain`: the step `drain` moves the node's tasks to others, unless the updates stop no container;
- `update`: the node updates itself and says when that is over;
- `return`: it gets its tasks back, and the Swarm's services have all that they had before;
- `failed`, instead: nobody else gets a turn until somebody asks for updates again. That the node is
  ready and has nothing due proves nothing: to apt, a package that could not be configured is new.

Nobody gets a turn while any node is away, so one node at most is missing for this.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import ChangeSwarmNode, UpdateRecord
from nodeagent.features.updates import maintenance_window
from nodeagent.machine.model import ABSENT, Entry, SwarmNode
from nodeagent.machine.protocols import Host
from nodeagent.machine.versions import numbers
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.engine.rolling_restart import missing_servers
from nodeagent.steps.records.drain_records import UPDATE, Hold, owners_availability
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Report, Turn
from nodeagent.steps.swarm import manage_members, mode, swarm_nodes
from nodeagent.steps.swarm.members_state import MembersState, node_names

SETTLE_S = 90  # until all nodes have noticed that the window is open: workers are to be first
LATE_S = 1200  # a node that is not back by then: a slow disk, updates and two reboots fit in


@dataclass(frozen=True)
class TurnsState:
    """The cluster as the acting server sees it."""

    cluster: MembersState
    now: float  # in s since 1970
    turn: Turn
    turn_index: int  # of its entry, for compare-and-set
    reports: Mapping[str, Report] = field(default_factory=dict)  # by node
    restart_lock: Entry = ABSENT
    tasks: int = 0  # left on the node whose turn it is
    lacking: int = 0  # tasks that the Swarm's services lack

    @property
    def own_entry(self) -> SwarmNode | None:
        """The entry in the Swarm of the node whose turn it is; None in a classic one."""
        return self.entry_of(self.turn.node)

    def entry_of(self, node: str) -> SwarmNode | None:
        service = self.cluster.registered.get(node)
        if service is None:
            return None
        own_id = swarm_nodes.registered_id(service)
        return swarm_nodes.by_id(self.cluster.in_swarm(node), own_id)


def observe(spec: NodeSpec, host: Host) -> TurnsState | None:
    """Return None on all nodes but the acting server."""
    if not spec.is_server:
        return None
    cluster = manage_members.observe_servers(host)
    if cluster.acting != cluster.node:
        return None
    return look(spec, host, cluster)


def look(spec: NodeSpec, host: Host, cluster: MembersState) -> TurnsState:
    """Read who is due and whose turn it is; `cluster` is what `observe_servers` returned."""
    is_classic = mode.decide(spec, host, host.engine.info()).is_classic
    cluster = manage_members.observe_nodes(spec, host, cluster, is_classic=is_classic)
    keys = Keys(spec.key_prefix)
    turn_entry = cluster.entry(keys.update_turn)
    reports = {}
    for node in node_names(spec, cluster):
        report = Report.parse(cluster.entry(keys.updates(node)).value)
        if report is not None:
            reports[node] = report
    state = TurnsState(
        cluster=cluster,
        now=host.clock.now(),
        turn=Turn.parse(turn_entry.value),
        turn_index=turn_entry.index,
        reports=reports,
        restart_lock=cluster.entry(keys.restart_lock),
    )
    if is_classic or not (state.turn.node or _due_nodes(spec, state)):
        return state
    entry = state.own_entry
    return replace(
        state,
        tasks=host.engine.swarm_tasks(entry.id) if entry else 0,
        lacking=host.engine.swarm_lacking(),
    )


def plan(spec: NodeSpec, state: TurnsState) -> list[Change]:
    """Return what brings the present turn on, or begins the next one."""
    newest_release = _newest_release(spec, state.cluster, state.turn.release)
    if newest_release != state.turn.release:
        turn = replace(state.turn, release=newest_release)
        return [_write(spec, state, turn, "tell the nodes of the newest nodeagent on a server")]
    newly_asking = _newly_asking(state)
    if newly_asking:
        return [_take(spec, state, newly_asking)]
    if state.turn.node:
        return list(_go_on(spec, state))
    return list(_begin(spec, state))


def _write(spec: NodeSpec, state: TurnsState, turn: Turn, reason: str) -> Change:
    key = Keys(spec.key_prefix).update_turn
    return UpdateRecord(key, turn.dump(), state.turn_index, reason)


def _newest_release(spec: NodeSpec, cluster: MembersState, chosen: str) -> str:
    """Return the newest nodeagent that any server has for all nodes, as `VERSION SHA256`.

    Only servers can write where this is read: whoever chooses it has all machines run his program.
    Nothing says which of two builds of one version is newer. So the one that was `chosen` stays
    while a server has it, and all nodes get the same.
    """
    keys = Keys(spec.key_prefix)
    releases = [cluster.entry(keys.release(node)).value for node in cluster.voters]
    if chosen in releases:
        releases.insert(0, chosen)  # of equals, max takes the first
    return max(releases, key=numbers_of_release, default="")


def numbers_of_release(release: str) -> tuple[int, ...]:
    """Return what a release, as `VERSION SHA256`, is compared by."""
    return numbers(release.partition(" ")[0])


# -- what `nodeagent update --now` asks for


def _newly_asking(state: TurnsState) -> list[str]:
    """Return the nodes whose last request has not been taken yet."""
    return [
        node
        for node, report in state.reports.items()
        if report.request not in ("", state.turn.requests.get(node))
    ]


def _take(spec: NodeSpec, state: TurnsState, new: Collection[str]) -> Change:
    """Note who wants updates now. A server wants them everywhere, so all nodes look for them."""
    turn = state.turn
    is_for_all = any(node in state.cluster.voters for node in new)
    turn = replace(
        turn,
        requests={node: each.request for node, each in state.reports.items() if each.request},
        asking=tuple(sorted({*turn.asking, *new})),
        look=turn.look + is_for_all,
    )
    return _write(spec, state, turn, f"take the request for updates of {', '.join(new)}")


def _is_asked_for(state: TurnsState, node: str) -> bool:
    """Whether somebody wants the updates of this node now: on it, or on a server."""
    return any(asking in (node, *state.cluster.voters) for asking in state.turn.asking)


# -- the next turn


def _begin(spec: NodeSpec, state: TurnsState) -> Iterator[Change]:
    """Give the next node its turn, unless somebody is away or has yet to look."""
    if _has_to_look(state):
        return
    due_nodes = _due_nodes(spec, state)
    if not due_nodes:
        if state.turn.asking:
            turn = replace(state.turn, asking=())
            yield _write(spec, state, turn, "note that all updates that were asked for are made")
        return
    if obstacle(spec, state):
        return
    node = due_nodes[0]
    report = state.reports[node]
    entry = state.entry_of(node)
    turn = replace(
        state.turn,
        # Nodes take a higher number for a new turn, also where Consul has lost the last one.
        number=max(state.turn.number + 1, int(state.now)),
        node=node,
        phase="drain",
        since=state.now,
        availability=owners_availability(entry) if entry and report.stops_containers else "",
        lacking=state.lacking,
        trouble="",
    )
    yield _write(spec, state, turn, f"give {node} its turn to be updated")


def _has_to_look(state: TurnsState) -> bool:
    """Whether a node that is ready has yet to look for the updates that somebody wants now."""
    looks = [report.look for node, report in state.reports.items() if node in state.cluster.passing]
    return min(looks, default=state.turn.look) < state.turn.look


def _due_nodes(spec: NodeSpec, state: TurnsState) -> list[str]:
    """Return the nodes that can have their turn now: workers, then managers, the leader last."""
    return [
        node
        for node in sorted(state.reports, key=lambda node: order(state, node))
        if state.reports[node].due and _may_go(spec, state, node)
    ]


def order(state: TurnsState, node: str) -> tuple[bool, bool, str]:
    """Return what nodes are sorted by for their turns."""
    entry = state.entry_of(node)
    is_leader = entry is not None and entry.is_leader
    return node in state.cluster.voters, is_leader, node


def _may_go(spec: NodeSpec, state: TurnsState, node: str) -> bool:
    """Whether the node can have a turn: it is in the window, or somebody has asked for it.

    One or two servers can spare none, so they are updated only when somebody asks.
    """
    if _is_asked_for(state, node):
        return True
    voters = state.cluster.voters
    if node in voters and len(voters) < 3:
        return False
    hours = spec.updates.window or "never"
    is_open = maintenance_window.is_open(hours, state.now) and maintenance_window.is_open(
        hours, state.now - SETTLE_S
    )
    return is_open and state.reports[node].is_open


def obstacle(spec: NodeSpec, state: TurnsState) -> str:
    """Return what keeps all nodes from having a turn now; "" for nothing."""
    cluster = state.cluster
    away = []
    for node in node_names(spec, cluster):
        entry = state.entry_of(node)
        is_in_swarm = entry is None or not swarm_nodes.is_missing(entry.state)
        if node not in cluster.alive or not is_in_swarm:
            away.append(node)
    if away:
        return f"{', '.join(away)} to be back"
    if state.restart_lock.session:
        return "an Engine to be restarted"
    first = _due_nodes(spec, state)[0]
    if first not in cluster.passing:
        return f"{first} to be ready"
    if first in cluster.voters and len(cluster.voters) >= 3:
        managers = {entry.name: entry.is_reachable for entry in swarm_nodes.managers(cluster.swarm)}
        return missing_servers(managers, cluster.voters, cluster.alive)
    return ""


# -- the present turn


def _go_on(spec: NodeSpec, state: TurnsState) -> Iterator[Change]:
    """Bring the present turn on; nothing where the node, or its tasks, take their time."""
    turn = state.turn
    report = state.reports.get(turn.node)
    if report is None:  # the node has left, or its spec asks for no updates any more
        yield from _give_back(state)
        yield _end(spec, state)
    elif turn.phase == "drain":
        yield from _drain(spec, state)
    elif turn.phase == "update":
        yield from _follow(spec, state, report)
    elif turn.phase == "return":
        yield from _return(spec, state)
    else:
        yield from _give_back(state)
        if _is_asked_for(state, turn.node):
            yield _end(spec, state)


def _drain(spec: NodeSpec, state: TurnsState) -> Iterator[Change]:
    turn = state.turn
    entry = state.own_entry
    if turn.availability and entry is not None:
        hold = Hold.of(entry)
        is_of_turn = hold is not None and hold.id == str(turn.number)
        if hold is not None and is_of_turn and hold.trouble and hold.has == hold.had != "drain":
            yield _fail(spec, state, hold.trouble)
            return
        if entry.availability != "drain" or state.tasks:
            return
    if state.restart_lock.session:
        return
    yield _write(spec, state, replace(turn, phase="update"), f"have {turn.node} update itself")


def _follow(spec: NodeSpec, state: TurnsState, report: Report) -> Iterator[Change]:
    """See whether the node has ended its update, and say so when it is late."""
    turn = state.turn
    if report.ended >= turn.number:
        if report.error:
            yield _fail(spec, state, report.error)
            return
        turn = replace(turn, phase="return", trouble="")
        yield _write(spec, state, turn, f"note that the update of {turn.node} has ended")
        return
    yield from _complain_if_late(spec, state, f"{turn.node} has not come back from its update")


def _fail(spec: NodeSpec, state: TurnsState, error: str) -> Change:
    node = state.turn.node
    # Only a new request goes on.
    turn = replace(state.turn, phase="failed", trouble=f"{node}: {error}", asking=())
    return _write(spec, state, turn, f"note that the update of {node} has failed")


def _return(spec: NodeSpec, state: TurnsState) -> Iterator[Change]:
    """Give the node its tasks back, and wait for the Swarm's services."""
    changes = list(_give_back(state))
    if changes:
        yield from changes
        return
    if _is_back(state) and state.lacking <= state.turn.lacking:
        yield _end(spec, state)
        return
    words = f"{state.turn.node} is updated, and the Swarm's services lack {state.lacking} tasks"
    yield from _complain_if_late(spec, state, words)


def _is_back(state: TurnsState) -> bool:
    """Whether the node is ready, by its own account and by that of the Swarm."""
    entry = state.own_entry
    hold = Hold.of(entry) if entry else None
    if hold is not None and hold.why == UPDATE:
        return False
    is_ready_in_swarm = entry is None or entry.state == swarm_nodes.READY
    return is_ready_in_swarm and state.turn.node in state.cluster.passing


def _complain_if_late(spec: NodeSpec, state: TurnsState, trouble: str) -> Iterator[Change]:
    turn = state.turn
    if turn.trouble or state.now - turn.since < LATE_S:
        return
    began = time.strftime("%H:%M UTC", time.gmtime(turn.since))
    turn = replace(turn, trouble=f"{trouble} (since {began})")
    yield _write(spec, state, turn, f"tell all nodes that {turn.node} is late")


def _give_back(state: TurnsState) -> Iterator[Change]:
    """Give the node its availability back, where a server of release 0.1.0 has drained it."""
    entry = state.own_entry
    availability = state.turn.availability
    if entry is None or not availability or availability == "drain":
        return
    if entry.availability == "drain" and Hold.of(entry) is None:
        reason = f"give {state.turn.node} its tasks back"
        yield ChangeSwarmNode(entry.id, reason, availability=availability)


def _end(spec: NodeSpec, state: TurnsState) -> Change:
    turn = replace(state.turn, node="", phase="", availability="", trouble="")
    return _write(spec, state, turn, f"end the turn of {state.turn.node}")
