"""The node's part of `nodeagent recover CLUSTER`: surveys what is left, and carries out tasks.

`laptop/recover/plan.py` decides which node receives which task. A task first checks whether it is
still needed, and then yields its changes one by one, so it can be killed after any change and run
again. If a task has stopped Consul, the agent starts it again.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.boot import quarantined_swarms
from nodeagent.agent.converge import swarm_copies
from nodeagent.agent.converge.changes import KEEP_MODE, Change, RemoveFile, StartUnit, WriteFile
from nodeagent.agent.converge.cluster_changes import ChangeSwarmNode, RemoveSwarmNode
from nodeagent.agent.converge.cycle import Apply
from nodeagent.agent.converge.pause import between_rounds, refuse_if_paused
from nodeagent.agent.converge.swarm_copies import swarm_directory
from nodeagent.agent.operations.recover.observation import (
    observe_swarm,
    recorded_swarm_id,
    wait_for_answer_or_database_error,
    without_port,
)
from nodeagent.agent.operations.recover.recovery_changes import (
    CopyData,
    ForgetServer,
    MakeOnlyVoter,
    MoveDataAway,
    PutSwarmBack,
    RewriteSwarmLog,
    SetConsulBootstrap,
    SetSwarmAside,
    StopEngine,
    force_new_swarm_cluster,
    new_copies_directory,
    stop_consul,
)
from nodeagent.agent.steps import acls, quorum, surviving_worker, swarm_mode, voters
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError, NoAnswer, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.machine import polling
from nodeagent.machine.docker.engine import listen_address
from nodeagent.machine.model import JsonObject, LogEnd, RaftPeer, SwarmObjects
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm import raft_snapshots
from nodeagent.shared.records.recovery_records import (
    ANSWER_TIMEOUT_S,
    MIN_SELF_CORRECTING_SERVERS,
    Action,
    ConsulSurvey,
    EngineSurvey,
    RecoveryTask,
    SetAsideSwarm,
    Survey,
    SwarmEntry,
)
from nodeagent.spec.address import find_address, interface_with_address
from nodeagent.spec.spec import NodeSpec

START_TIMEOUT_S = 60.0  # for an Engine that has started to be a manager


@frozen_dataclass
class RenewSwarmCertificate:
    """Issue a new certificate to a stopped manager, signed with the CA key from its own log."""

    directory: Path

    def __str__(self) -> str:
        return "renew this manager's expired certificate"

    def apply(self, host: Host) -> None:
        host.engine_program.renew_swarm_certificate(self.directory)


# -- Survey


def survey(spec: NodeSpec, host: Host, action: Action = "survey") -> Survey:
    """Report what is left on this node, without changing anything.

    Raises HostError, for example if a leader is lost meanwhile.
    """
    interfaces = host.network.interfaces()
    address = find_address(spec.address, interfaces)
    consul = _survey_consul(spec, host) if address else ConsulSurvey()
    is_native = (host.files.read(paths.SWARM_MODE) or "").strip() != "classic"
    swarm = _survey_swarm(host) if is_native and action in ("survey", "survey-copies") else None
    connections = {}
    for voter in consul.voters.values():
        connections[f"{voter}:{port_numbers.CONSUL_RPC_PORT}"] = host.consul.is_rpc_port_open(voter)
    for manager in swarm.managers if swarm and spec.is_server else ():
        endpoint = listen_address(manager)
        connections[endpoint] = host.network.can_connect(endpoint)
    name = host.network.hostname()
    if action == "survey-log":
        objects = _survey_log(host)
        return Survey(name, spec.is_server, address, interfaces, consul, objects=objects)
    set_aside = _survey_set_aside(host) if action == "survey-copies" else None
    quarantined = _survey_quarantine(host) if swarm and spec.is_server else ()
    found = Survey(name, spec.is_server, address, interfaces, consul, swarm, connections)
    return replace(found, set_aside=set_aside, quarantined=quarantined)


def _survey_log(host: Host) -> SwarmObjects | None:
    """List the log that this server would continue from; None if only its Engine can read it."""
    copy = _survey_set_aside(host)
    directory = Path(copy.directory) if copy else swarm_directory(host)
    with contextlib.suppress(HostError):
        return host.engine_program.swarm_objects(directory)
    return None


def _survey_set_aside(host: Host) -> SetAsideSwarm | None:
    """Return the copy that an Engine which is in no Swarm can continue from, if there is one."""
    copy = None if _read_membership(host) else swarm_copies.newest_set_aside(host)
    return _read_copy(host, copy) if copy else None


def _survey_quarantine(host: Host) -> tuple[SetAsideSwarm, ...]:
    """Return the managers' states that came with a copied disk, unless they cannot be read."""
    copies = []
    for directory in quarantined_swarms(host):
        with contextlib.suppress(HostError):
            copies.append(_read_copy(host, directory))
    return tuple(filter(None, copies))


def _read_copy(host: Host, copy: Path) -> SetAsideSwarm | None:
    """Describe a copy of an Engine's Swarm state; None if it has no manager's log."""
    files = host.engine_program.swarm_files(copy)
    if files.log_end is None:
        return None
    address = without_port(_read_membership(host, copy).get("AdvertiseAddr") or "")
    return SetAsideSwarm(str(copy), files, address)


def _survey_consul(spec: NodeSpec, host: Host) -> ConsulSurvey:
    if not spec.is_server:
        return ConsulSurvey(uses_own_token=spec.is_secured and quorum.uses_own_token(spec, host))
    damage = wait_for_answer_or_database_error(spec, host)
    if host.consul.self() is None:
        return ConsulSurvey(damage=damage)
    raft = voters.with_peer_names(host.consul.raft(), host.consul.members(), host.files)
    found = ConsulSurvey(
        is_running=True,
        has_leader=_has_consul_leader(host),
        log_end=LogEnd(raft.term, raft.index) if raft.peers else None,
        voters={peer.name: peer.address for peer in raft.peers},
    )
    if not found.has_leader or (spec.is_secured and not host.consul.knows_token()):
        return found
    found = replace(found, swarm_id=recorded_swarm_id(spec, host))
    if not spec.is_secured:
        return found
    holders = map(acls.node_token_holder, host.consul.tokens().values())
    return replace(found, token_holders=tuple(holders))


def _has_consul_leader(host: Host) -> bool:
    """Whether Consul has a leader, unless Raft is stuck with that leader's former address.

    With fewer than three servers, Consul never corrects the address (consul agent/consul/leader.go,
    `joinConsulServer`), and no server then finds the leader among the voters.
    """
    if host.consul.self() is None:
        return False
    leader = without_port(host.consul.leader())
    addresses = [peer.address for peer in host.consul.raft().peers]
    return bool(leader) and (leader in addresses or len(addresses) >= MIN_SELF_CORRECTING_SERVERS)


def _survey_swarm(host: Host) -> EngineSurvey:
    is_running = host.systemd.unit(paths.ENGINE_UNIT).is_active
    membership = _read_membership(host)
    if not membership:
        return EngineSurvey(is_running)
    files = host.engine_program.swarm_files(swarm_directory(host))
    snapshot = host.engine_program.swarm_snapshot(swarm_directory(host))
    found = EngineSurvey(
        is_running,
        files,
        is_expired=files.expires_at < host.clock.now(),
        address=without_port(membership.get("AdvertiseAddr") or ""),
        managers=_known_managers(host, membership),
        is_damaged=snapshot is not None and snapshot.is_damaged,
    )
    if not _has_swarm_leader(host):
        return found
    entries = [
        SwarmEntry(node.id, node.role == "manager", node.is_raft_member)
        for node in host.engine.swarm_nodes()
    ]
    return replace(found, entries=tuple(entries), gossip_peers=_gossip_peers(host))


def _read_membership(host: Host, copy: Path | None = None) -> JsonObject:
    """Return docker-state.json of the Engine or of a copy; it is empty outside a Swarm."""
    path = (copy or swarm_directory(host)) / swarm_copies.MEMBERSHIP_FILE
    with as_host_error("read", path, ValueError, TypeError):
        return dict(json_text.parse(host.files.read(path) or "{}"))


def _known_managers(host: Host, membership: JsonObject) -> tuple[str, ...]:
    """Return the addresses of the managers that the Engine contacts when it starts."""
    if membership.get("JoinInProgress"):
        return (without_port(membership["RemoteAddr"]),)
    return swarm_copies.known_managers(host, swarm_directory(host))


def _has_swarm_leader(host: Host) -> bool:
    """Whether this is a manager that reaches its leader; a stopped Engine is not started.

    A leader keeps answering for up to 20 s after it has lost the other managers, so the connections
    to them are tested too.
    """
    if not host.systemd.unit(paths.ENGINE_UNIT).is_active:
        return False
    swarm = observe_swarm(host)
    if swarm is None or not swarm.is_manager or swarm.state != "active" or swarm.error:
        return False
    members = [node for node in host.engine.swarm_nodes() if node.is_raft_member]
    answers = [
        node.id == swarm.node_id or host.network.can_connect(listen_address(node.address))
        for node in members
    ]
    return sum(answers) >= majority(len(members))


def _gossip_peers(host: Host) -> tuple[str, ...] | None:
    """Return the peers of the network `ingress`, which all nodes have unless it was removed."""
    for network in host.engine.query("/networks") or ():
        if network.get("Ingress"):
            peers = (host.engine.query(f"/networks/{network['Id']}") or {}).get("Peers")
            return tuple(peer["IP"] for peer in peers) if peers else None
    return None


# -- Tasks


def carry_out(
    spec: NodeSpec, host: Host, task: RecoveryTask, say: Callable[[str], None], apply: Apply
) -> None:
    """Print and apply each change, between the agent's rounds; raises RefusedError or HostError.

    A daemon without a leader is sometimes slow to answer. The task then starts again.
    """
    refuse_if_paused(host.files)
    with between_rounds(host):
        for _ in polling.attempts(host.clock, interval_s=1, timeout_s=ANSWER_TIMEOUT_S):
            node = _Node(spec, host, task, new_copies_directory(host.clock.now()))
            try:
                for change in _ACTIONS[task.action](node):
                    say(str(change))
                    apply(change, host)
            except NoAnswer as error:
                last_error = error
            else:
                return
    raise last_error


@frozen_dataclass
class _Node:
    """This node during one task. Each public method yields the changes of an action."""

    spec: NodeSpec
    host: Host
    task: RecoveryTask
    copies: Path

    def lead_consul(self) -> Iterator[Change]:
        """Make this server Consul's only voter, at its current address."""
        if _has_consul_leader(self.host):
            return
        node_id = (self.host.files.read(paths.CONSUL_NODE_ID) or "").strip()
        yield stop_consul(self.spec)
        yield CopyData(paths.CONSUL_DATA, self.copies / "consul")
        name = self.host.network.hostname()
        yield MakeOnlyVoter(RaftPeer(node_id, name, self.task.address))

    def follow_consul(self) -> Iterator[Change]:
        """Make Consul replicate its data from another server."""
        yield from self._replace_consuls_data(bootstrap_expect=None)

    def empty_consul(self) -> Iterator[Change]:
        """Make Consul start with no data, together with all other servers."""
        yield from self._replace_consuls_data(bootstrap_expect=self.spec.servers)

    def _replace_consuls_data(self, bootstrap_expect: int | None) -> Iterator[Change]:
        if _has_consul_leader(self.host):
            return
        yield stop_consul(self.spec)
        yield SetConsulBootstrap(bootstrap_expect)
        if self.host.files.exists(paths.CONSUL_DATA / "raft"):
            yield MoveDataAway(paths.CONSUL_DATA / "raft", self.copies / "raft")

    def put_back_swarm(self) -> Iterator[Change]:
        """Give an Engine that is in no Swarm its former state again."""
        set_aside = _survey_set_aside(self.host)
        if set_aside is None:
            return
        directory = swarm_directory(self.host)
        yield StopEngine()
        if self.host.files.names(directory):  # left by an interrupted removal or join
            yield MoveDataAway(directory, self.copies / "swarm-remains")
        yield PutSwarmBack(Path(set_aside.directory), directory)
        yield StartUnit(paths.ENGINE_UNIT)

    def lead_swarm(self) -> Iterator[Change]:
        """Make this node the Swarm's only manager.

        `--force-new-cluster` keeps the manager's old address, whichever address it is given
        (docker/for-linux#523). For a new address, for pins, and for a snapshot that the Engine
        cannot send to the other managers, the log is rewritten instead.
        """
        if _has_swarm_leader(self.host):
            return
        address, directory = self.task.address, swarm_directory(self.host)
        yield from self._stop_engine()
        membership = _read_membership(self.host)
        program = self.host.engine_program
        can_send = raft_snapshots.can_send(program.version(), program.swarm_snapshot(directory))
        if self.task.pins or self._at_own_address(membership) != membership or not can_send:
            yield RewriteSwarmLog(directory, listen_address(address), self.task.pins)
            yield self._write_membership(self._at_own_address(membership))
            yield StartUnit(paths.ENGINE_UNIT)
            return
        yield StartUnit(paths.ENGINE_UNIT)
        for _ in polling.attempts(self.host.clock, interval_s=1, timeout_s=START_TIMEOUT_S):
            swarm = observe_swarm(self.host)
            if swarm is not None and swarm.is_manager:
                break
        yield from force_new_swarm_cluster(address)

    def follow_swarm(self) -> Iterator[Change]:
        """Point the Engine at another manager, and keep its node identity.

        The Engine treats this as an interrupted join (moby daemon/cluster/noderunner.go, `start`).
        A manager without a log then joins the Raft again, as after a promotion.
        """
        if _has_swarm_leader(self.host) or not _read_membership(self.host):
            return
        directory = swarm_directory(self.host)
        yield from self._stop_engine()
        membership = self._at_own_address(_read_membership(self.host))
        membership |= {"RemoteAddr": listen_address(self.task.leader), "JoinInProgress": True}
        # This comes first: a manager with neither a log nor another manager begins an empty Swarm.
        yield self._write_membership(membership)
        log_end = self.host.engine_program.swarm_files(directory).log_end
        if log_end is not None and log_end == self.task.log_end:
            yield MoveDataAway(directory / "raft", self.copies / "swarm-raft")
        yield StartUnit(paths.ENGINE_UNIT)

    def restart_engine(self) -> Iterator[Change]:
        """Restart a manager's Engine, which does not retry automatically after a failed start."""
        if not _has_swarm_leader(self.host):
            yield from self._stop_engine(is_copied=False)
            yield StartUnit(paths.ENGINE_UNIT)

    def leave_swarm(self) -> Iterator[Change]:
        """Discard the state of a node that the Swarm has removed. The agent then joins again."""
        if _read_membership(self.host):
            move = MoveDataAway(swarm_directory(self.host), self.copies / "swarm")
            yield StopEngine()
            yield SetSwarmAside(move, self.task.leader)
            yield StartUnit(paths.ENGINE_UNIT)

    def _stop_engine(self, *, is_copied: bool = True) -> Iterator[Change]:
        """Stop the Engine. On a manager, also copy its state and renew an expired certificate."""
        directory = swarm_directory(self.host)
        yield StopEngine()
        files = self.host.engine_program.swarm_files(directory)
        if files.log_end is None:
            return
        if is_copied:
            yield CopyData(directory, self.copies / "swarm")
        if files.expires_at < self.host.clock.now():
            yield RenewSwarmCertificate(directory)

    def _at_own_address(self, membership: JsonObject) -> JsonObject:
        """Return docker-state.json with the old advertised address replaced by the task's."""
        old = without_port(membership.get("AdvertiseAddr") or "")
        if not old or interface_with_address(old, self.host.network.interfaces()):
            return membership
        moved = dict(membership)
        for key in ("LocalAddr", "ListenAddr", "AdvertiseAddr", "DataPathAddr"):
            if without_port(moved.get(key) or "") == old:
                moved[key] = moved[key].replace(old, self.task.address)
        return moved

    def _write_membership(self, membership: JsonObject) -> Change:
        path = swarm_mode.data_root(self.host) / swarm_mode.SWARM_STATE
        return WriteFile(path, json.dumps(membership), KEEP_MODE)

    def forget(self) -> Iterator[Change]:
        """Remove the lost servers from the Swarm, and then from Consul."""
        for node_id in self.task.node_ids:
            for node in self.host.engine.swarm_nodes():
                if node.id == node_id and not node.is_reachable:
                    yield ChangeSwarmNode(node.id, f"demote the former {node.name}", role="worker")
                    yield RemoveSwarmNode(node.id, node.name)
        for name in self.task.servers:
            yield ForgetServer(name, self.spec)

    def renew_token(self) -> Iterator[Change]:
        yield RemoveFile(paths.NODE_TOKEN)

    def redirect_gossip(self) -> Iterator[Change]:
        """Bring a worker back into the managers' gossip, without a restart.

        Once a minute, the worker contacts the managers that it knew when it started, and no others
        (moby libnetwork/networkdb/cluster.go, `rejoinClusterBootStrap`).
        """
        first_manager = without_port(_read_membership(self.host).get("RemoteAddr") or "")
        in_use = {member.address for member in self.host.consul.members() if member.alive}
        unused = tuple(sorted({first_manager, *self.task.servers} - in_use - {""}))
        if unused and not self.host.systemd.unit(paths.GOSSIP_REDIRECT_UNIT).is_active:
            start = surviving_worker.redirect_unit(
                self.task.leader, managers=(), gossip_peers=unused
            )
            yield replace(start, unit=paths.GOSSIP_REDIRECT_UNIT)


_ACTIONS: dict[Action, Callable[[_Node], Iterator[Change]]] = {
    "lead-consul": _Node.lead_consul,
    "follow-consul": _Node.follow_consul,
    "empty-consul": _Node.empty_consul,
    "put-back-swarm": _Node.put_back_swarm,
    "lead-swarm": _Node.lead_swarm,
    "follow-swarm": _Node.follow_swarm,
    "restart-engine": _Node.restart_engine,
    "leave-swarm": _Node.leave_swarm,
    "forget": _Node.forget,
    "renew-token": _Node.renew_token,
    "redirect-gossip": _Node.redirect_gossip,
}
