"""Recovers a cluster that has permanently lost its quorum, from one surviving server.

`nodeagent recover` prints what it would do, `--yes` does it, and `--rejoin` brings in the other
survivors afterwards. docs/decisions.md#a-lost-quorum explains the order.

Consul and the Swarm each have their own Raft log, so both lose their leader. Consul is recovered
first, because it records which Swarm is the cluster's. Neither can distinguish a destroyed server
from one that is only cut off. The operator therefore lists the lost servers
(`RecoveryRequest.gone`), and nothing is changed if the observed state contradicts that list.

The code is built like a step: `observe` (observation.py) reads, `diff` returns a plan, and
`recover` applies the plan's changes and repeats until the plan is done. All state between two
rounds is on the disk or in the cluster, so a run that was killed can simply be repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent.agent.converge.changes import Change, StartUnit
from nodeagent.agent.converge.cluster_changes import ChangeSwarmNode, RemoveSwarmNode
from nodeagent.agent.converge.cycle import Apply, apply_change, run_cycle
from nodeagent.agent.converge.pause import between_rounds, refuse_if_paused
from nodeagent.agent.converge.plan import Plan, block, change, done, wait
from nodeagent.agent.converge.swarm_copies import LAST_COPY
from nodeagent.agent.operations.recover.observation import (
    UNKNOWN_SWARM_STATE,
    RecoveryState,
    observe,
    without_port,
)
from nodeagent.agent.operations.recover.recovery_changes import (
    CopyData,
    ForgetServer,
    MakeOnlyVoter,
    MoveDataAway,
    RewriteSwarmLog,
    SetConsulBootstrap,
    SetSwarmAside,
    StopEngine,
    force_new_swarm_cluster,
    stop_consul,
)
from nodeagent.agent.steps import consul, node_spec
from nodeagent.agent.steps.members import NEW_TOKEN_COMMAND
from nodeagent.core import paths, port_numbers
from nodeagent.core.advice import Line, Say, advise, join_lines
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, NoAnswer, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.machine import polling
from nodeagent.machine.docker.engine import listen_address
from nodeagent.machine.model import Raft, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.recovery_records import (
    ANSWER_TIMEOUT_S,
    WHICH_SERVER_TO_RECOVER,
    laptop_command,
)
from nodeagent.spec.spec import NodeSpec

# For the whole run. The Engine needs most of it: it takes up to 90 s to stop, and then has to
# start.
TIMEOUT_S = 600.0


@frozen_dataclass
class RecoveryRequest:
    """What the operator asks for."""

    copies_directory: Path  # for this run's copies; see `new_copies_directory`
    gone: tuple[str, ...] = ()  # names of servers that will never be back
    rejoin: bool = False  # join the server that has recovered, instead of continuing alone


def run(host: Host, request: RecoveryRequest, say: Say, *, is_plan: bool) -> bool:
    """Show the plan, or recover; return whether nothing is left to do.

    Raises UsageError on a worker.
    """
    spec = node_spec.load(host)
    if not spec.is_server:
        raise UsageError("only a server can recover the cluster: run it on one")
    if is_plan:
        return show_plan(spec, host, request, say)
    refuse_if_paused(host.files)
    recover(spec, host, request, say, apply_change)
    return True


def evidence(state: RecoveryState) -> Iterator[Line]:
    """Yield the facts that the plan is based on: a line for each server, and one for the Swarm."""
    if state.raft is None:
        if state.database_error:
            yield f"Consul cannot read its database here: {state.database_error}"
        else:
            yield advise("Consul does not answer here:", "systemctl start nodeagent")
        return
    leader = without_port(state.leader) or "none"
    yield f"Consul's leader: {leader}"
    peers = sorted(state.raft.peers, key=lambda peer: peer.name)
    for peer in peers:
        if peer.address == state.address:
            log = f"its log ends at term {state.raft.term}, index {state.raft.index}"
            status = f"this server; {log}"
        elif peer.name in state.answering:
            status = "answers"
        else:
            status = "answers neither gossip nor connections"
        yield f"  {peer.name} at {peer.address}: {status}"
    if state.is_native and state.swarm is not None:
        yield f"Swarm: {state.swarm.error or state.swarm.state}"


def _observe_with_retries(
    spec: NodeSpec, host: Host, request: RecoveryRequest, say: Say
) -> RecoveryState:
    """Observe the cluster. Raises NoAnswer if a daemon is silent for `ANSWER_TIMEOUT_S`."""
    for waited_s in polling.attempts(host.clock, interval_s=1, timeout_s=ANSWER_TIMEOUT_S):
        try:
            return observe(spec, host, request.copies_directory)
        except NoAnswer as error:
            last_error = error
            if waited_s < 1:
                say(f"trying again: {error}")
    raise last_error


def show_plan(spec: NodeSpec, host: Host, request: RecoveryRequest, say: Say) -> bool:
    """Print the cluster's state and what `recover` would do; return whether that is nothing.

    If the request lists no lost servers, all servers that do not answer are assumed to be lost.
    Raises RefusedError if `recover` would refuse.
    """
    state = _observe_with_retries(spec, host, request, say)
    for line in evidence(state):
        say(line)
    names_nobody = not request.gone and not request.rejoin
    if names_nobody and not _is_cluster_intact(state):
        silent_servers = _find_silent_servers(state)
        request = replace(request, gone=silent_servers)
    plan = diff(spec, state, request)
    _refuse_if_blocked(plan, state)
    if plan.is_done:
        say(f"Nothing is left to do: {plan.summary}")
        return True

    changes = [*plan.changes]
    is_to_lead = not request.rejoin and not state.leader
    if state.raft is not None and is_to_lead:
        say(WHICH_SERVER_TO_RECOVER)
        changes += _later_changes(spec, state, state.raft, request)
    say("It would:")
    if plan.waits_for:
        say(f"  wait for {plan.waits_for}")
    for planned in changes:
        say(f"  {planned}")
    for line in () if request.rejoin else state.pins.lines:
        say(line)
    command = _recover_command(request.gone)
    if request.rejoin:
        command += " --rejoin"
    say(advise("Nothing is done yet:", command))
    return False


def _is_cluster_intact(state: RecoveryState) -> bool:
    """Whether nothing of the cluster is lost: it has a leader and several servers."""
    if not state.leader or state.has_lost_swarm:
        return False
    return bool(state.other_voters)


def recover(spec: NodeSpec, host: Host, request: RecoveryRequest, say: Say, apply: Apply) -> None:
    """Recover or rejoin. Print each change before it is made, and finally the next steps.

    The agent runs no rounds meanwhile. Raises RefusedError if recovering is unsafe, and HostError
    if it has not finished after ten minutes. Running it again resumes the recovery.
    """
    run = _RecoveryRun(spec, host, request, say, apply)
    with between_rounds(host):
        plan = run.run_until_done()
    copies_directory = paths.RECOVERY_COPIES
    if run.state is not None and run.state.copies:
        copies_directory = request.copies_directory
    say(f"done: {plan.summary}; what was there before is in {copies_directory}")
    if spec.servers == 1:
        say(advise("Next, on each worker that is not ready:", f"sudo {NEW_TOKEN_COMMAND}"))
    elif not request.rejoin:
        say(
            advise(
                "Next, on each other server that survived:", "sudo nodeagent recover --yes --rejoin"
            )
        )
        say(f"Then boot new servers with the same user-data, until there are {spec.servers}.")


@dataclass
class _RecoveryRun:
    """Observes, plans and applies changes in a loop, without printing a line twice in a row."""

    spec: NodeSpec
    host: Host
    request: RecoveryRequest
    say: Say
    apply: Apply
    last_change: str = ""  # that was printed
    last_wait: str = ""  # that was printed
    has_printed_evidence: bool = False
    state: RecoveryState | None = None  # of the last round that could observe it

    def run_until_done(self) -> Plan:
        """Return the last plan, which is done. Raises HostError after `TIMEOUT_S`."""
        for _ in polling.attempts(self.host.clock, interval_s=1, timeout_s=TIMEOUT_S):
            try:
                plan = self._run_round()
            except HostError as error:
                plan = wait("a transient error to end", private=f": {error}")
            if plan.is_done:
                return plan
            if plan.waits_for not in ("", self.last_wait):
                self.last_wait = plan.waits_for
                self.say(f"waiting for {plan.waits_for}")
        raise HostError("recover", "the cluster", f"still waiting for {plan.waits_for}")

    def _run_round(self) -> Plan:
        """Apply the changes that are possible now, and return their plan."""
        # The step starts Consul as the agent would, also after a run that was killed.
        consul_step = replace(consul.STEP, requires=())
        steps = (consul_step,)
        cycle = run_cycle(self.spec, self.host, steps, lambda _result: None, self._print_and_apply)
        consul_result = cycle.results[0]

        state = observe(self.spec, self.host, self.request.copies_directory)
        self.state = state
        plan = diff(self.spec, state, self.request)
        has_failed = consul_result.state in ("blocked", "failing")
        if state.raft is None and has_failed and plan.waits_for:
            plan = wait("Consul", private=f", which is {cycle.message}")
        if not self.has_printed_evidence:
            self.has_printed_evidence = True
            lines = evidence(state)
            self.say(join_lines(lines))
        _refuse_if_blocked(plan, state)
        for planned in plan.changes:
            self._print_and_apply(planned, self.host)
        return plan

    def _print_and_apply(self, planned: Change, host: Host) -> None:
        """Print a change, unless it is a retry, and apply it."""
        message = str(planned)
        if message != self.last_change:
            self.last_change = message
            self.say(message)
        self.apply(planned, host)


def _refuse_if_blocked(plan: Plan, state: RecoveryState) -> None:
    if plan.blocked:
        so_far = "no more" if state.copies else "nothing"
        raise RefusedError(f"{so_far} is done: {plan.blocked}; {plan.fix}")


# -- Planning


def diff(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Make this server Consul's only voter, then the only manager, and remove the lost servers."""
    if state.raft is None and state.database_error and "raft" not in state.copies:
        return _replace_damaged_database(spec, state, request)
    if state.raft is None:
        return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}")
    if request.rejoin:
        return _rejoin(spec, state, request)
    if state.is_snapshot_damaged:
        return block(
            "this server's copy of the Swarm's state is damaged",
            fix=f"recover another server, or on your computer: {laptop_command(spec.cluster)}",
        )
    if state.leader:
        return _continue_with_leader(spec, state, request)
    return _lead_consul_alone(spec, state, state.raft, request)


def _replace_damaged_database(
    spec: NodeSpec, state: RecoveryState, request: RecoveryRequest
) -> Plan:
    """Move a database that Consul cannot read out of the way.

    In a larger cluster, the other servers have its contents. A cluster's only server starts again
    with an empty database: its Swarm still exists, and the agent records it again.
    """
    is_alone = spec.servers == 1
    move_raft_away = MoveDataAway(paths.CONSUL_DATA / "raft", request.copies_directory / "raft")
    if request.rejoin and not is_alone:
        return change(stop_consul(spec), SetConsulBootstrap(None), move_raft_away)
    if is_alone and not request.rejoin and not request.gone:
        return change(stop_consul(spec), move_raft_away)
    fix = "sudo nodeagent recover --yes"
    if not is_alone:
        fix = f"once another server leads: {fix} --rejoin"
    return block(f"Consul cannot read its database here: {state.database_error}", fix=fix)


def _lead_consul_alone(
    spec: NodeSpec, state: RecoveryState, raft: Raft, request: RecoveryRequest
) -> Plan:
    if not state.other_voters:
        return wait("Consul to lead alone")
    own_peers = [peer for peer in raft.peers if peer.address == state.address]
    if state.former_address:  # the Swarm's other nodes also know this manager by that address
        return block(
            f"this server's address was {state.former_address} and is {state.address} now",
            fix=f"give this machine {state.former_address} back, or on your computer: "
            f"{laptop_command(spec.cluster)}",
        )
    if not own_peers:
        return block("this server has no vote in Consul", fix="recover another one")
    if "consul" in state.copies:
        return wait("Consul to read its peers.json and to lead alone")
    refusal = _block_if_quorum_possible(state, request, votes=len(raft.peers))
    if refusal is not None:
        return refusal
    return change(
        stop_consul(spec),
        CopyData(paths.CONSUL_DATA, request.copies_directory / "consul"),
        MakeOnlyVoter(own_peers[0]),
    )


def _block_if_quorum_possible(
    state: RecoveryState, request: RecoveryRequest, votes: int
) -> Plan | None:
    """Block if the other servers may still have a quorum; return None if they cannot have one.

    `votes` is the number of servers that Consul's quorum counts, this one included.
    """
    gone = set(request.gone)
    other_servers = {peer.name for peer in state.other_voters}
    unknown = sorted(gone - other_servers)
    if unknown:
        names = " and ".join(sorted(other_servers))
        return block(f"{unknown[0]} is not one of the other servers", fix=f"those are {names}")
    answering = sorted(gone & state.answering)
    if answering:
        return _block_on_living_server(answering[0])

    remaining = votes - len(gone)
    if remaining >= majority(votes):
        names = " and ".join(request.gone) or "anybody gone"
        return block(
            f"Consul has no leader, and without {names} "
            f"{remaining} of {votes} servers would be a quorum",
            fix="start those that can be started; pass each permanently lost one to --gone",
        )
    if state.unknown_servers:
        return _block_on_unknown_servers(state, "power those off, recover, and boot them again")
    return None


def _block_on_living_server(name: str) -> Plan:
    return block(f"{name} answers, so it is not gone", fix="pass only lost servers to --gone")


def _block_on_unknown_servers(state: RecoveryState, otherwise: str) -> Plan:
    """Block because some live servers are unknown to this server's Raft data.

    They joined while this server was off, or they replace lost servers, and may have formed their
    own cluster by now. `otherwise` is the advice for the case that they have not.
    """
    return block(
        f"this server's data does not know {', '.join(state.unknown_servers)}",
        fix="if `nodeagent status` there names a leader, create this machine again; else "
        f"{otherwise}",
    )


def _continue_with_leader(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Once Consul has a leader, recover the Swarm and remove the lost servers."""
    is_under_way = _is_under_way(spec, state, request)
    if state.is_native and state.swarm is None and is_under_way:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.swarm is not None and state.swarm.state == "locked":
        return block("the Engine's Swarm is locked", fix="docker swarm unlock, and ask again")

    changes = _forget_gone_servers(spec, state, request)
    living = state.alive | state.answering
    not_gone = sorted(living & set(request.gone))
    has_work = state.has_lost_swarm or is_under_way or bool(changes)
    if not_gone and has_work:
        return _block_on_living_server(not_gone[0])
    must_lead_swarm = state.has_lost_swarm and _has_no_manager_quorum(state, request)
    if state.swarm is not None and must_lead_swarm:
        return _lead_swarm_alone(state, state.swarm, request)
    if changes:
        return change(*changes)
    if not is_under_way:
        return block(
            f"Consul has a leader, {without_port(state.leader)}: its quorum is not lost",
            fix="nodeagent status says what is wrong, if anything is",
        )
    return _final_plan(state, request)


def _is_under_way(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> bool:
    """Whether this run, or one that was killed, has made this server Consul's only voter.

    There are three signs of that: this run has made copies; Consul still knows lost servers that
    have no vote; or this server has the only vote in a cluster that should have more servers.
    """
    if state.copies:
        return True
    voteless = _gone_without_vote(state, request)
    if voteless & state.in_consul:
        return True
    return not state.other_voters and spec.servers > 1


def _final_plan(state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Consul is recovered and no change is left: finish, or wait or block for the Swarm."""
    if not state.has_lost_swarm:
        swarm = ", and the Swarm has one" if state.is_native else ""
        return done(f"Consul has a leader{swarm}")
    if request.gone:
        return wait("the Swarm's managers to elect a leader")
    gone = _find_silent_servers(state) or ("NAME",)
    return block("the Swarm has no leader yet", fix=f"continue with {_recover_command(gone)}")


def _has_no_manager_quorum(state: RecoveryState, request: RecoveryRequest) -> bool:
    """Whether the Swarm's managers have no quorum without the lost servers."""
    if not request.gone:
        return False
    gone = set(request.gone)
    managers = state.managers | gone  # Consul may already have removed them
    remaining = managers - gone
    if len(remaining) < majority(len(managers)):
        return True
    return not managers & state.answering


def _lead_swarm_alone(state: RecoveryState, swarm: SwarmInfo, request: RecoveryRequest) -> Plan:
    """Copy the Swarm's state, and make this node its only manager."""
    if "swarm" not in state.copies:
        return change(*_copy_swarm(state, request))
    if state.needs_rewrite:  # after a failure between the copy and the rewrite
        return change(StopEngine(), *_rewrite_and_start(state))
    if swarm.state == UNKNOWN_SWARM_STATE:
        return Plan(waits_for=swarm.error)
    is_in_cluster = swarm.cluster_id in ("", state.swarm_id)
    if not swarm.is_manager or not is_in_cluster:
        return block(
            f"this Engine is not a manager of the cluster's Swarm, {state.swarm_id}",
            fix="recover another server",
        )
    return change(*force_new_swarm_cluster(state.address))


def _copy_swarm(state: RecoveryState, request: RecoveryRequest) -> tuple[Change, ...]:
    """Copy the Swarm's state from a stopped Engine: a copy from a running one could be torn."""
    copy = CopyData(state.swarm_directory, request.copies_directory / "swarm")
    return StopEngine(), copy, *_rewrite_and_start(state)


def _rewrite_and_start(state: RecoveryState) -> tuple[Change, ...]:
    """After a rewrite, the Engine starts as the only manager without `--force-new-cluster`."""
    start = StartUnit(paths.ENGINE_UNIT)
    if not state.needs_rewrite:
        return (start,)
    endpoint = listen_address(state.address)
    return RewriteSwarmLog(state.swarm_directory, endpoint, state.pins.pins), start


def _gone_without_vote(state: RecoveryState, request: RecoveryRequest) -> set[str]:
    """Return the names of the lost servers that no longer have a vote.

    Lost servers that still have a vote are removed by the step `members`, after `reaper.after`.
    """
    voters = {peer.name for peer in state.other_voters}
    return set(request.gone) - state.answering - voters


def _forget_gone_servers(
    spec: NodeSpec, state: RecoveryState, request: RecoveryRequest
) -> list[Change]:
    """Return the changes that remove the lost servers from the Swarm, and then from Consul."""
    gone = _gone_without_vote(state, request)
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


def _rejoin(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Move away the state that keeps this survivor from joining the recovered server.

    The agent then joins it as it would on a new machine.
    """
    if not state.leader:
        return _rejoin_consul(spec, state, request)
    if state.is_native and state.swarm is None:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.has_lost_swarm and "swarm" not in state.copies:
        return _rejoin_swarm(spec, state, request)
    if not state.copies:
        return block(
            f"this server follows Consul's leader {without_port(state.leader)}",
            fix="nodeagent status says more",
        )
    return done("the agent does the rest")


def _rejoin_swarm(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Restart the Engine without its Swarm's state, if there is a manager to join."""
    if state.has_last_copy:
        return block(
            f"{LAST_COPY}, so there is nothing to rejoin",
            fix=f"on your computer: {laptop_command(spec.cluster)}",
        )
    move = MoveDataAway(state.swarm_directory, request.copies_directory / "swarm")
    return change(StopEngine(), SetSwarmAside(move), StartUnit(paths.ENGINE_UNIT))


def _rejoin_consul(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Restart Consul without its Raft data, if another server has a leader to get it from.

    A server that merely answers proves nothing: its log may be older, or already set aside.
    """
    if "raft" in state.copies:
        return wait("the recovered server to accept this one")
    if not state.answering and state.unknown_servers:
        return _block_on_unknown_servers(state, "recover this one first")
    if not state.has_leader_elsewhere:
        lacking = "has a leader" if state.answering else "answers"
        return block(
            f"no other server {lacking}, so this one may have the newest copy of Consul's data",
            fix=f"on your computer: {laptop_command(spec.cluster)}; "
            "or first, on each server: sudo nodeagent recover",
        )
    move_raft_away = MoveDataAway(paths.CONSUL_DATA / "raft", request.copies_directory / "raft")
    return change(stop_consul(spec), SetConsulBootstrap(None), move_raft_away)


def _find_silent_servers(state: RecoveryState) -> tuple[str, ...]:
    """Return the servers that do not answer, and may be permanently lost."""
    voters = {peer.name for peer in state.other_voters}
    servers = voters | state.managers | state.recorded_servers
    alive = state.alive - set(state.unknown_servers)  # these may reuse the names of lost servers
    return tuple(sorted(servers - state.answering - alive))


def _recover_command(gone: tuple[str, ...]) -> str:
    options = [word for name in gone for word in ("--gone", name)]
    return shell_command("sudo", "nodeagent", "recover", "--yes", *options)


def _later_changes(
    spec: NodeSpec, state: RecoveryState, raft: Raft, request: RecoveryRequest
) -> list[Change]:
    """Return the changes that will remain once this server leads Consul alone."""
    changes: list[Change] = []
    if state.is_native:
        changes += _copy_swarm(state, request)
        changes += () if state.needs_rewrite else force_new_swarm_cluster(state.address)
    raft_without_peers = replace(raft, peers=())
    alone = replace(state, raft=raft_without_peers, in_consul=set(request.gone))
    changes += _forget_gone_servers(spec, alone, request)
    return changes
