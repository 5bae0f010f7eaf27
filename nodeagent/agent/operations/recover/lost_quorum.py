"""Recovers a cluster that has lost its quorum for good, from one surviving server.

`nodeagent recover` shows what it would do, `--yes` does it, and `--rejoin` brings in the other
survivors afterwards. docs/decisions/0017-recovering-a-lost-quorum.md has the order and the reasons.

Consul and the Swarm each have their own Raft, so both lose their leader. Consul is recovered first,
because its record says which Swarm is the cluster's. Neither can distinguish servers that are gone
from servers that are cut off. So the operator names those that are gone (`RecoveryRequest.gone`),
and nothing is done if the observed state contradicts that.

The code is built like a step: `observe` (recovery_state.py) reads, `diff` returns a plan, and
print_and_apply_plan.py applies the plan's changes (recovery_changes.py) and repeats until it is
done. The only state between two rounds is on the disk and in the cluster, so a run that was killed
is simply run again.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveContainer, StartUnit, StopUnit
from nodeagent.agent.converge.plan import Plan, block, change, done, wait
from nodeagent.agent.converge.swarm_changes import ChangeSwarmNode, RemoveSwarmNode
from nodeagent.agent.operations.recover.recovery_changes import (
    CopyData,
    DisableConsulBootstrap,
    ForceNewSwarmCluster,
    ForgetServer,
    MakeOnlyVoter,
    MoveDataAway,
    RestartEngineWithoutGossip,
    StopEngine,
)
from nodeagent.agent.operations.recover.recovery_state import (
    UNKNOWN_SWARM_STATE,
    RecoveryState,
)
from nodeagent.agent.steps.consul import consul_config
from nodeagent.core import paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.consul.responses import majority
from nodeagent.machine.model import Raft, SwarmInfo
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class RecoveryRequest:
    """What the operator asks for."""

    copies_directory: Path  # for this run's copies; see `new_copies_directory`
    gone: tuple[str, ...] = ()  # names of servers that will never be back
    rejoin: bool = False  # join the server that has recovered, instead of continuing alone


def diff(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Have this server lead Consul alone, then the Swarm, then forget the servers that are gone."""
    if state.raft is None and state.database_error and "raft" not in state.copies:
        return _replace_damaged_database(spec, state, request)
    if state.raft is None:
        return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}")
    if request.rejoin:
        return _rejoin(spec, state, request)
    if state.leader:
        return _continue_with_leader(spec, state, request)
    return _lead_consul_alone(spec, state, state.raft, request)


def _replace_damaged_database(
    spec: NodeSpec, state: RecoveryState, request: RecoveryRequest
) -> Plan:
    """Move away a database that Consul cannot read: other servers have its contents, or none do.

    The only server of a cluster starts again with an empty database. Its Swarm still exists, and
    the agent records it again.
    """
    is_alone = spec.servers == 1
    move_raft_away = MoveDataAway(paths.CONSUL_DATA / "raft", request.copies_directory / "raft")
    if request.rejoin and not is_alone:
        return change(_stop_consul(spec), DisableConsulBootstrap(), move_raft_away)
    if is_alone and not request.rejoin and not request.gone:
        return change(_stop_consul(spec), move_raft_away)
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
    if state.former_address:  # the Swarm's other nodes know this manager by it, too
        return block(
            f"this server's address was {state.former_address} and is {state.address} now",
            fix=f"give this machine {state.former_address} back",
        )
    if not own_peers:
        return block("this server has no vote in Consul", fix="recover another one")
    if "consul" in state.copies:
        return wait("Consul to read its peers.json and to lead alone")
    refusal = _block_if_quorum_possible(state, request, votes=len(raft.peers))
    if refusal is not None:
        return refusal
    return change(
        _stop_consul(spec),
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
            fix="start those that can be started; name with --gone each that is gone for good",
        )
    if state.unknown_servers:
        return _block_on_unknown_servers(state, "power those off, recover, and boot them again")
    return None


def _block_on_living_server(name: str) -> Plan:
    return block(f"{name} answers, so it is not gone", fix="name only servers that are")


def _block_on_unknown_servers(state: RecoveryState, otherwise: str) -> Plan:
    """Block because servers are alive that this server's Raft data does not know.

    They joined while it was off, or replace those that are gone, and may have formed a cluster of
    their own by now. `otherwise` says what to do if they have not.
    """
    return block(
        f"this server's data does not know {', '.join(state.unknown_servers)}",
        fix="if `nodeagent status` there names a leader, create this machine again; else "
        f"{otherwise}",
    )


def _stop_consul(spec: NodeSpec) -> Change:
    if spec.consul.runtime == "container":  # the step `consul` recreates it, with the same data
        return RemoveContainer(consul_config.CONTAINER)
    return StopUnit(paths.CONSUL_UNIT, "recover changes its data")


def _continue_with_leader(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Once Consul has a leader, recover the Swarm and remove the servers that are gone."""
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

    That shows in one of three ways: this run has made copies; Consul still knows servers that are
    gone and have no vote; or this server has the only vote of a cluster that should have more
    servers.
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
    gone = find_silent_servers(state) or ("NAME",)
    return block("the Swarm has no leader yet", fix=f"go on with {recover_command(gone)}")


def _has_no_manager_quorum(state: RecoveryState, request: RecoveryRequest) -> bool:
    """Whether the Swarm's managers have no quorum without those that are gone."""
    if not request.gone:
        return False
    gone = set(request.gone)
    managers = state.managers | gone  # Consul may have forgotten them by itself
    remaining = managers - gone
    if len(remaining) < majority(len(managers)):
        return True
    return not managers & state.answering


def _lead_swarm_alone(state: RecoveryState, swarm: SwarmInfo, request: RecoveryRequest) -> Plan:
    """Copy the Swarm's state, and make this node its only manager."""
    if "swarm" not in state.copies:
        return change(*_copy_swarm(state, request))
    if swarm.state == UNKNOWN_SWARM_STATE:
        return wait(swarm.error)
    is_in_cluster = swarm.cluster_id in ("", state.swarm_id)
    if not swarm.is_manager or not is_in_cluster:
        return block(
            f"this Engine is not a manager of the cluster's Swarm, {state.swarm_id}",
            fix="recover another server",
        )
    return change(*_force_new_swarm_cluster(state))


def _force_new_swarm_cluster(state: RecoveryState) -> tuple[Change, ...]:
    return ForceNewSwarmCluster(state.address), RestartEngineWithoutGossip(state.address)


def _copy_swarm(state: RecoveryState, request: RecoveryRequest) -> tuple[Change, ...]:
    """Copy the Swarm's state from a stopped Engine: a copy from a running one could be torn."""
    copy = CopyData(state.swarm_directory, request.copies_directory / "swarm")
    return StopEngine(), copy, StartUnit(paths.ENGINE_UNIT)


def _gone_without_vote(state: RecoveryState, request: RecoveryRequest) -> set[str]:
    """Return the names of the servers that are gone and no longer have a vote.

    Servers that are gone and have a vote are removed by the step `members`, after `reaper.after`.
    """
    voters = {peer.name for peer in state.other_voters}
    return set(request.gone) - state.answering - voters


def _forget_gone_servers(
    spec: NodeSpec, state: RecoveryState, request: RecoveryRequest
) -> list[Change]:
    """Take the servers that are gone out of the Swarm, and then out of Consul."""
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
        move_swarm_away = MoveDataAway(state.swarm_directory, request.copies_directory / "swarm")
        return change(StopEngine(), move_swarm_away, StartUnit(paths.ENGINE_UNIT))
    if not state.copies:
        return block(
            f"this server follows Consul's leader {without_port(state.leader)}",
            fix="nodeagent status says more",
        )
    return done("the agent does the rest")


def _rejoin_consul(spec: NodeSpec, state: RecoveryState, request: RecoveryRequest) -> Plan:
    """Restart Consul without its Raft data, with which it finds no leader."""
    if "raft" in state.copies:
        return wait("the recovered server to accept this one")
    if not state.answering and state.unknown_servers:
        return _block_on_unknown_servers(state, "recover this one first")
    if not state.answering:
        return block("no other server answers", fix="recover one of them first")
    move_raft_away = MoveDataAway(paths.CONSUL_DATA / "raft", request.copies_directory / "raft")
    return change(_stop_consul(spec), DisableConsulBootstrap(), move_raft_away)


def find_silent_servers(state: RecoveryState) -> tuple[str, ...]:
    """Return the servers that do not answer, and may be gone for good."""
    voters = {peer.name for peer in state.other_voters}
    servers = voters | state.managers | state.recorded_servers
    alive = state.alive - set(state.unknown_servers)  # these may reuse the names of lost servers
    return tuple(sorted(servers - state.answering - alive))


def without_port(leader: str) -> str:
    """Return the leader's address without its port."""
    return leader.partition(":")[0]


def recover_command(gone: tuple[str, ...]) -> str:
    options = [f"--gone {name}" for name in gone]
    return " ".join(["sudo nodeagent recover --yes", *options])


def later_changes(
    spec: NodeSpec, state: RecoveryState, raft: Raft, request: RecoveryRequest
) -> list[Change]:
    """Return the changes that will remain once this server leads Consul alone."""
    changes: list[Change] = []
    if state.is_native:
        changes += _copy_swarm(state, request)
        changes += _force_new_swarm_cluster(state)
    raft_without_peers = replace(raft, peers=())
    alone = replace(state, raft=raft_without_peers, in_consul=set(request.gone))
    changes += _forget_gone_servers(spec, alone, request)
    return changes
