"""A cluster that has lost its quorum for good goes on from one surviving server.

`nodeagent recover` shows what it would do, `--yes` does it, and `--rejoin` brings in the other
survivors afterwards. docs/decisions/0017-recovering-a-lost-quorum.md has the order and the reasons.

Consul and the Swarm each have a raft of their own, so both lose their leader, and Consul comes
first: its record says which Swarm is the cluster's. Neither can tell servers that are gone from
servers that are cut off. So an operator names those that are gone (`Request.gone`), and nothing is
done if what can be observed contradicts him.

The code is built like a step: `observe` (recovery_state.py) reads, `diff` answers with a plan, and
`_Run` makes the plan's changes (recovery_changes.py) and starts again until it is done. Nothing is
remembered between two rounds but what is on the disk and in the cluster, so a run that was killed
is simply run again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveContainer, StartUnit, StopUnit
from nodeagent.converge.cluster_changes import ChangeSwarmNode, RemoveSwarmNode
from nodeagent.converge.cycle import Apply, run_cycle
from nodeagent.converge.pause import between_rounds
from nodeagent.converge.plan import Plan, block, change, done, wait
from nodeagent.errors import HostError, RefusedError
from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import Raft, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.operations.recover.recovery_changes import (
    ForgetServer,
    KeepCopy,
    NeverBegin,
    NewSwarmRaft,
    SetAside,
    StandAlone,
    StopEngine,
)
from nodeagent.operations.recover.recovery_state import UNKNOWN, RecoveryState, observe
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul import consul_config
from nodeagent.steps.consul import step as consul
from nodeagent.steps.swarm.orphaned_workers import ASK_AGAIN

Say = Callable[[str], None]  # shows a line to the operator

# For the whole run. Most of it is the Engine's: it takes up to 90 s to stop, and then has to start.
LONGEST_S = 600.0
RULE = (
    "Of the servers that answer, recover the one whose log ends at the highest term, then at the "
    "highest index, then the one whose name comes first: compare what each says of itself here."
)


@dataclass(frozen=True)
class Request:
    """What the operator asks for."""

    cold: Path  # the directory for this run's copies: see `cold()`
    gone: tuple[str, ...] = ()  # names of servers that will never be back
    rejoin: bool = False  # join the server that has recovered, instead of going on alone


def diff(spec: NodeSpec, state: RecoveryState, request: Request) -> Plan:
    """Have this server lead Consul alone, then the Swarm, then forget the servers that are gone."""
    if state.raft is None and state.damage and "raft" not in state.copies:
        return _replace_database(spec, state, request)
    if state.raft is None:
        return wait(f"Consul to answer on {paths.CONSUL_HTTP}")
    if request.rejoin:
        return _rejoin(spec, state, request)
    if state.leader:
        return _go_on_with_leader(spec, state, request)
    return _lead_consul_alone(spec, state, state.raft, request)


def _replace_database(spec: NodeSpec, state: RecoveryState, request: Request) -> Plan:
    """Set aside a database that Consul cannot read: others have its contents, or nobody has.

    The only server of its cluster begins anew with an empty one. Its Swarm is still there, and the
    agent records it again.
    """
    is_alone = spec.servers == 1
    raft_aside = SetAside(paths.CONSUL_DATA / "raft", request.cold / "raft")
    if request.rejoin and not is_alone:
        return change(_stop_consul(spec), NeverBegin(), raft_aside)
    if is_alone and not request.rejoin and not request.gone:
        return change(_stop_consul(spec), raft_aside)
    fix = "sudo nodeagent recover --yes"
    if not is_alone:
        fix = f"once another server leads: {fix} --rejoin"
    return block(f"Consul cannot read its database here: {state.damage}", fix=fix)


def _lead_consul_alone(spec: NodeSpec, state: RecoveryState, raft: Raft, request: Request) -> Plan:
    if not state.others:
        return wait("Consul to lead alone")
    own_peers = [peer for peer in raft.peers if peer.address == state.address]
    if state.former_address:  # the Swarm's other nodes know this manager by it, too
        return block(
            f"this server's address was {state.former_address} and is {state.address} now",
            fix=f"give this machine {state.former_address} back",
        )
    if not own_peers:
        return block("this server has no vote in Consul", fix="recover another one")
    if "consul" in state.copies:
        return wait("Consul to read its peers.json and to lead alone")
    objection = _objection(state, request, votes=len(raft.peers))
    if objection is not None:
        return objection
    return change(
        _stop_consul(spec),
        KeepCopy(paths.CONSUL_DATA, request.cold / "consul"),
        StandAlone(own_peers[0]),
    )


def _objection(state: RecoveryState, request: Request, votes: int) -> Plan | None:
    """Return why the other servers may still have a quorum; None if they cannot.

    `votes` is the number of servers that Consul's quorum counts, this one included.
    """
    gone = set(request.gone)
    other_servers = {peer.name for peer in state.others}
    unknown = sorted(gone - other_servers)
    if unknown:
        names = " and ".join(sorted(other_servers))
        return block(f"{unknown[0]} is not one of the other servers", fix=f"those are {names}")
    answering = sorted(gone & state.answering)
    if answering:
        return _is_not_gone(answering[0])

    left = votes - len(gone)
    if left >= majority(votes):
        names = " and ".join(request.gone) or "anybody gone"
        return block(
            f"Consul has no leader, and without {names} "
            f"{left} of {votes} servers would be a quorum",
            fix="start those that can be started; name with --gone each that is gone for good",
        )
    if state.strangers:
        return _has_strangers(state, "power those off, recover, and boot them again")
    return None


def _is_not_gone(name: str) -> Plan:
    return block(f"{name} answers, so it is not gone", fix="name only servers that are")


def _has_strangers(state: RecoveryState, otherwise: str) -> Plan:
    """Refuse, because servers are alive that this server's data does not know.

    They came while it was off, or in the place of those that are gone, and may be a cluster of
    their own by now. `otherwise` says what to do if they are not.
    """
    return block(
        f"this server's data does not know {', '.join(state.strangers)}",
        fix="if `nodeagent status` there names a leader, create this machine again; else "
        f"{otherwise}",
    )


def _stop_consul(spec: NodeSpec) -> Change:
    if spec.consul.runtime == "container":  # the step `consul` makes it anew, with the same data
        return RemoveContainer(consul_config.CONTAINER)
    return StopUnit(paths.CONSUL_UNIT, "recover changes its data")


def _go_on_with_leader(spec: NodeSpec, state: RecoveryState, request: Request) -> Plan:
    """Recover the Swarm, and forget who is gone, if a recovery is under way."""
    is_under_way = _is_under_way(spec, state, request)
    if state.is_native and state.swarm is None and is_under_way:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.swarm is not None and state.swarm.state == "locked":
        return block("the Engine's Swarm is locked", fix="docker swarm unlock, and ask again")

    changes = _forget(spec, state, request)
    living = state.alive | state.answering
    not_gone = sorted(living & set(request.gone))
    has_work = state.has_lost_swarm or is_under_way or bool(changes)
    if not_gone and has_work:
        return _is_not_gone(not_gone[0])
    must_lead_swarm = state.has_lost_swarm and _is_outvoted(state, request)
    if state.swarm is not None and must_lead_swarm:
        return _lead_swarm_alone(state, state.swarm, request)
    if changes:
        return change(*changes)
    if not is_under_way:
        return block(
            f"Consul has a leader, {_address(state.leader)}: its quorum is not lost",
            fix="nodeagent status says what is wrong, if anything is",
        )
    return _end(state, request)


def _is_under_way(spec: NodeSpec, state: RecoveryState, request: Request) -> bool:
    """Whether this run or one that was killed has had Consul go on alone.

    Then there are copies of this run, or servers that are gone and have no vote are still known to
    Consul, or this server has the only vote of a cluster that has more servers.
    """
    if state.copies:
        return True
    voteless = _voteless(state, request)
    if voteless & state.in_consul:
        return True
    return not state.others and spec.servers > 1


def _end(state: RecoveryState, request: Request) -> Plan:
    """Consul is recovered, and nothing can be changed now: say whether the Swarm is, too."""
    if not state.has_lost_swarm:
        swarm = ", and the Swarm has one" if state.is_native else ""
        return done(f"Consul has a leader{swarm}")
    if request.gone:
        return wait("the Swarm's managers to elect a leader")
    gone = _silent(state) or ("NAME",)
    return block("the Swarm has no leader yet", fix=f"go on with {_command(gone)}")


def _is_outvoted(state: RecoveryState, request: Request) -> bool:
    """Whether the Swarm's managers have no quorum without those that are gone."""
    if not request.gone:
        return False
    gone = set(request.gone)
    managers = state.managers | gone  # Consul may have forgotten them by itself
    left = managers - gone
    if len(left) < majority(len(managers)):
        return True
    return not managers & state.answering


def _lead_swarm_alone(state: RecoveryState, swarm: SwarmInfo, request: Request) -> Plan:
    """Copy the Swarm's state, and have this manager go on with it as the only one."""
    if "swarm" not in state.copies:
        return change(*_copy_swarm(state, request))
    if swarm.state == UNKNOWN:
        return wait(swarm.error)
    is_in_cluster = swarm.cluster_id in ("", state.swarm_id)
    if not swarm.is_manager or not is_in_cluster:
        return block(
            f"this Engine is not a manager of the cluster's Swarm, {state.swarm_id}",
            fix="recover another server",
        )
    return change(NewSwarmRaft(state.address))


def _copy_swarm(state: RecoveryState, request: Request) -> tuple[Change, ...]:
    """Copy the Swarm's state from a stopped Engine: a copy from a running one could be torn."""
    copy = KeepCopy(state.swarm_directory, request.cold / "swarm")
    return StopEngine(), copy, StartUnit(paths.ENGINE_UNIT)


def _voteless(state: RecoveryState, request: Request) -> set[str]:
    """Return who is gone and has no vote any more.

    Servers that are gone and have a vote are removed by the step `members`, after `reaper.after`.
    """
    voters = {peer.name for peer in state.others}
    return set(request.gone) - state.answering - voters


def _forget(spec: NodeSpec, state: RecoveryState, request: Request) -> list[Change]:
    """Take the servers that are gone out of the Swarm, and then out of Consul."""
    gone = _voteless(state, request)
    changes: list[Change] = []
    for node in state.swarm_nodes:
        is_gone = node.name.lower() in gone
        if not is_gone or node.state == "ready":
            continue
        if node.role == "manager":
            reason = f"demote {node.name}, which is gone"
            changes.append(ChangeSwarmNode(node.id, reason, role="worker"))
        else:
            changes.append(RemoveSwarmNode(node.id, node.name))
    for name in sorted(gone & state.in_consul):
        changes.append(ForgetServer(name, spec))
    return changes


def _rejoin(spec: NodeSpec, state: RecoveryState, request: Request) -> Plan:
    """Set aside what keeps this survivor from the server that has recovered.

    The agent then joins it as on a new machine.
    """
    if not state.leader:
        return _rejoin_consul(spec, state, request)
    if state.is_native and state.swarm is None:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.has_lost_swarm and "swarm" not in state.copies:
        swarm_aside = SetAside(state.swarm_directory, request.cold / "swarm")
        return change(StopEngine(), swarm_aside, StartUnit(paths.ENGINE_UNIT))
    if not state.copies:
        return block(
            f"this server follows Consul's leader {_address(state.leader)}",
            fix="nodeagent status says more",
        )
    return done("the agent does the rest")


def _rejoin_consul(spec: NodeSpec, state: RecoveryState, request: Request) -> Plan:
    """Have Consul begin anew: by its present raft it finds no leader."""
    if "raft" in state.copies:
        return wait("the recovered server to accept this one")
    if not state.answering and state.strangers:
        return _has_strangers(state, "recover this one first")
    if not state.answering:
        return block("no other server answers", fix="recover one of them first")
    raft_aside = SetAside(paths.CONSUL_DATA / "raft", request.cold / "raft")
    return change(_stop_consul(spec), NeverBegin(), raft_aside)


def _silent(state: RecoveryState) -> tuple[str, ...]:
    """Return the servers that do not answer, and may be gone for good."""
    voters = {peer.name for peer in state.others}
    servers = voters | state.managers | state.recorded_servers
    alive = state.alive - set(state.strangers)  # which have the names of servers that are gone
    return tuple(sorted(servers - state.answering - alive))


def _address(leader: str) -> str:
    """Return the leader's address without its port."""
    return leader.partition(":")[0]


def _command(gone: tuple[str, ...]) -> str:
    options = [f"--gone {name}" for name in gone]
    return " ".join(["sudo nodeagent recover --yes", *options])


def evidence(state: RecoveryState) -> Iterator[str]:
    """Say what the plan rests on, in a line for each server and one for the Swarm."""
    if state.raft is None:
        if state.damage:
            yield f"Consul cannot read its database here: {state.damage}"
        else:
            yield "Consul does not answer here: systemctl start nodeagent"
        return
    leader = _address(state.leader) or "none"
    yield f"Consul's leader: {leader}"
    peers = sorted(state.raft.peers, key=lambda peer: peer.name)
    for peer in peers:
        if peer.address == state.address:
            log = f"its log ends at term {state.raft.term}, index {state.raft.index}"
            standing = f"this server; {log}"
        elif peer.name in state.answering:
            standing = "answers"
        else:
            standing = "answers neither gossip nor connections"
        yield f"  {peer.name} at {peer.address}: {standing}"
    if state.is_native and state.swarm is not None:
        yield f"Swarm: {state.swarm.error or state.swarm.state}"


def show(spec: NodeSpec, host: Host, request: Request, say: Say) -> None:
    """Say how the cluster stands and what `recover` would do; changes nothing.

    If the request names nobody, all servers that do not answer are taken for gone. Raises
    RefusedError when `recover` would refuse.
    """
    state = observe(spec, host, request.cold)
    for line in evidence(state):
        say(line)
    names_nobody = not request.gone and not request.rejoin
    if names_nobody and not _is_whole(state):
        silent_servers = _silent(state)
        request = replace(request, gone=silent_servers)
    plan = diff(spec, state, request)
    _refuse_if_blocked(plan, state)
    if plan.is_done:
        say(f"Nothing is left to do: {plan.summary}")
        return

    changes = [*plan.changes]
    is_to_lead = not request.rejoin and not state.leader
    if state.raft is not None and is_to_lead:
        say(RULE)
        changes += _later_changes(spec, state, state.raft, request)
    say("It would:")
    if plan.waits_for:
        say(f"  wait for {plan.waits_for}")
    for planned in changes:
        say(f"  {planned}")
    command = _command(request.gone)
    if request.rejoin:
        command += " --rejoin"
    say(f"Nothing is done yet: {command}")


def _is_whole(state: RecoveryState) -> bool:
    """Whether nothing of the cluster is lost: it has a leader and several servers."""
    if not state.leader or state.has_lost_swarm:
        return False
    return bool(state.others)


def _later_changes(
    spec: NodeSpec, state: RecoveryState, raft: Raft, request: Request
) -> list[Change]:
    """Return what will be left to do once Consul has this server alone for a leader."""
    changes: list[Change] = []
    if state.is_native:
        changes += _copy_swarm(state, request)
        changes.append(NewSwarmRaft(state.address))
    raft_without_peers = replace(raft, peers=())
    alone = replace(state, raft=raft_without_peers, in_consul=set(request.gone))
    changes += _forget(spec, alone, request)
    return changes


def recover(spec: NodeSpec, host: Host, request: Request, say: Say, apply: Apply) -> None:
    """Recover, or rejoin, and say each change before it is made and what to do next.

    No agent makes a round meanwhile. Raises RefusedError when it must not be done, HostError when
    it is not done after ten minutes; run again, it goes on from there.
    """
    run = _Run(spec, host, request, say, apply)
    with between_rounds(host):
        plan = run.to_the_end()
    place = paths.RECOVERY_COPIES
    if run.state is not None and run.state.copies:
        place = request.cold
    say(f"done: {plan.summary}; what was there before is in {place}")
    if spec.servers == 1:
        say(f"Next, on each worker that is not ready: sudo {ASK_AGAIN}")
    elif not request.rejoin:
        say("Next, on each other server that survived: sudo nodeagent recover --yes --rejoin")
        say(f"Then boot new servers with the same user-data, until there are {spec.servers}.")


@dataclass
class _Run:
    """Observes, plans and makes changes, again and again, and says each thing once."""

    spec: NodeSpec
    host: Host
    request: Request
    say: Say
    apply: Apply
    last_change: str = ""  # that was said
    last_wait: str = ""  # that was said
    has_evidence: bool = False  # what the plan rests on was said
    state: RecoveryState | None = None  # of the last round that could observe it

    def to_the_end(self) -> Plan:
        """Return the last plan, which is done. Raises HostError after `LONGEST_S`."""
        clock = self.host.clock
        deadline = clock.monotonic() + LONGEST_S
        while True:
            try:
                plan = self._round()
            except HostError as error:
                plan = wait(f"this to pass: {error}")
            if plan.is_done:
                return plan
            if clock.monotonic() >= deadline:
                raise HostError("recover", "the cluster", f"still waiting for {plan.waits_for}")
            if plan.waits_for not in ("", self.last_wait):
                self.last_wait = plan.waits_for
                self.say(f"waiting for {plan.waits_for}")
            clock.wait(1)

    def _round(self) -> Plan:
        """Make what can be changed now; return the plan that was followed."""
        # The step starts Consul as the agent would, also after a run that was killed.
        consul_step = replace(consul.STEP, requires=())
        steps = (consul_step,)
        cycle = run_cycle(self.spec, self.host, steps, lambda _result: None, self._make)
        consul_result = cycle.results[0]

        state = observe(self.spec, self.host, self.request.cold)
        self.state = state
        plan = diff(self.spec, state, self.request)
        has_failed = consul_result.state in ("blocked", "failing")
        if state.raft is None and has_failed and plan.waits_for:
            plan = wait(f"Consul, which is {cycle.message}")
        if not self.has_evidence:
            self.has_evidence = True
            lines = evidence(state)
            self.say("\n".join(lines))
        _refuse_if_blocked(plan, state)
        for planned in plan.changes:
            self._make(planned, self.host)
        return plan

    def _make(self, planned: Change, host: Host) -> None:
        """Make a change; one that is tried again is not said again."""
        sentence = str(planned)
        if sentence != self.last_change:
            self.last_change = sentence
            self.say(sentence)
        self.apply(planned, host)


def _refuse_if_blocked(plan: Plan, state: RecoveryState) -> None:
    if plan.blocked:
        so_far = "no more" if state.copies else "nothing"
        raise RefusedError(f"{so_far} is done: {plan.blocked}; {plan.fix}")


def cold(now: float) -> Path:
    """Return the directory for the copies of a run that begins at `now`, in s since 1970."""
    utc = time.gmtime(now)
    return paths.RECOVERY_COPIES / time.strftime("%Y-%m-%dT%H%M%SZ", utc)
