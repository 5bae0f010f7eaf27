"""The step `quorum`: waits until Consul has a leader, SRV records list a majority, and reads work.

SRV records alone prove nothing, because Consul serves them from stale state when the quorum is
lost.

- With a leader, servers create the cluster's ACL policies and shared tokens in this step, because
  every other node waits for them.
- Without one, the step finds out why the servers do not reach each other: mismatched keys, names
  that do not resolve, servers that are down, or a cloud auto-join that Consul has stopped retrying.

A new server whose spec has `restore` waits in this step until the backup is restored. Until then it
admits no node and creates no Swarm. The restore starts once Consul has a leader. It runs in a
transient unit (agent/features/cluster_backups/cluster_restore.py), because the agent's sandbox
cannot write the Engine's data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import (
    RemoveFile,
    StartTransientUnit,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import DeleteKeys, JoinConsul
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import secrets, voters
from nodeagent.agent.steps.acls import AclState, cluster_acl_changes, observe_acls
from nodeagent.agent.steps.consul_config import (
    is_dns_name,
    restart_consul,
    uses_cloud_auto_join,
)
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Member
from nodeagent.machine.protocols import Host
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.shared.records.backup_records import RestoreProgress, RestoreRecord
from nodeagent.shared.records.drain_records import DrainRequest
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.recovery_records import laptop_command
from nodeagent.spec.address import node_address
from nodeagent.spec.keys import server_names
from nodeagent.spec.spec import NodeSpec, Spec

# Cloud auto-join also finds the node itself. Consul counts a join to itself as a success, and stops
# retrying until it is restarted. With one restart a minute on each node, a whole cluster stays
# within the clouds' rate limits.
ALONE_GRACE_S = 60.0
# A server before Consul 1.11 starts in legacy ACL mode, and tries to leave it every 30 s at the
# least. It can stay there until it is restarted: https://github.com/hashicorp/consul/issues/12320.
LEGACY_ACLS_GRACE_S = 60.0

_FIX_FOR_WRONG_KEYS = (
    "compare the date here and there; if it is right, use secrets.json from a server that is in "
    "the cluster (to a worker: newer user-data): nodeagent install --secrets FILE"
)


START_RESTORE = StartTransientUnit(
    paths.RESTORE_UNIT,
    "restore the cluster from its backup",
    (str(paths.LAUNCHER), "restore-here"),
)


@frozen_dataclass
class UnfinishedRestore:
    """A restore that has not finished yet."""

    progress: RestoreProgress
    is_running: bool


@frozen_dataclass
class QuorumState:
    """This node's view of Consul: the cluster's records if there is a leader, else why not."""

    address: str  # this node's
    leader: str  # ADDRESS:PORT; "" for none
    members: tuple[Member, ...]  # of the gossip pool, with this node; () on a worker with a leader
    unmet_leader: str = ""  # its address, if this server follows it but lacks it in gossip
    servers_by_srv: tuple[str, ...] = ()  # the servers' names in Consul's DNS
    join_addresses: tuple[str, ...] = ()  # the servers' addresses according to `join`
    unresolved_names: tuple[str, ...] = ()  # names in `join` that have no address
    # Whether Consul has the token that this node sends; None: its ACL system has not started yet.
    is_token_known: bool | None = True
    is_own_token_unknown: bool = False  # that is its node token; set only on a disposable node
    acls: AclState | None = None  # on a secured cluster's servers, once there is a leader
    voters: tuple[str, ...] | None = None  # read only if too many members claim to be servers
    new_voter_names: str | None = None  # the new text of paths.VOTER_NAMES, if it has to be written
    key_problem: str = ""  # why this node's keys do not work with those of the others
    # The keys of a `leave`, or of a drain for a restart, that this node no longer needs.
    outdated_requests: tuple[str, ...] = ()
    had_quorum: bool = False  # this server was in the cluster when that had a quorum
    is_alone: bool = False  # it uses cloud auto-join, sees no other node, and never was in a Swarm
    alone_grace: GracePeriod = GracePeriod(paths.CONSUL_ALONE)
    legacy_acls_grace: GracePeriod = GracePeriod(paths.CONSUL_LEGACY_ACLS)
    restore: UnfinishedRestore | None = None  # it has to finish first

    @property
    def live_servers(self) -> tuple[Member, ...]:
        """Live members that claim to be servers, which anybody with the gossip key can do."""
        return tuple(member for member in self.members if member.server and member.alive)

    @property
    def other_live_members(self) -> tuple[Member, ...]:
        """Live members other than this node."""
        living = (member for member in self.members if member.alive)
        return tuple(member for member in living if member.address != self.address)


# -- Observation


def observe(spec: NodeSpec, host: Host) -> QuorumState:
    """Query Consul for its leader, then for what matters with or without one."""
    address = node_address(spec, host)
    try:
        leader = host.consul.leader()
    except HostError:
        state = QuorumState(address, leader="", members=host.consul.members())
        key_problem = _find_key_problem(spec, host, state)
        if not key_problem:
            raise
        return replace(state, key_problem=key_problem)
    needs_members = spec.is_server or not leader  # the list grows with the cluster
    state = QuorumState(
        address,
        leader,
        members=host.consul.members() if needs_members else (),
        legacy_acls_grace=GracePeriod.observe(host, paths.CONSUL_LEGACY_ACLS),
    )
    # After a power cut, Raft finds its peers again. Gossip tries each peer only once, and Consul
    # forwards no request to a leader that is not among its members.
    leader_address = leader.partition(":")[0]
    if leader and spec.is_server and all(each.address != leader_address for each in state.members):
        return replace(state, unmet_leader=leader_address)
    if leader:
        return _observe_with_leader(spec, host, state)
    return _observe_without_leader(spec, host, state)


def _observe_with_leader(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Check this node's token, the ACLs, the SRV records and a consistent read, in that order.

    The servers create the enrolment token of new workers before they let everybody see the SRV
    records. A token that is sent too early is cached as unknown for half a minute (Consul's
    acl.token_ttl).
    """
    if spec.is_secured and spec.is_server:
        is_known = host.consul.knows_token()
        if not is_known:
            return replace(state, is_token_known=is_known)
        if len(state.live_servers) > spec.servers:
            state = replace(state, voters=tuple(host.consul.voters().values()))
        state = replace(state, acls=observe_acls(spec, host))
    state = replace(state, restore=_observe_restore(spec, host))
    servers_by_srv = host.resolver.consul_servers(spec.domain)
    state = replace(state, servers_by_srv=servers_by_srv)
    if len(servers_by_srv) < spec.majority:
        return state
    if spec.is_secured and not spec.is_server:
        is_known = host.consul.knows_token()
        if not is_known:
            is_own_token = spec.is_disposable and uses_own_token(spec, host)
            return replace(state, is_token_known=is_known, is_own_token_unknown=is_own_token)
    # SRV records are also served from stale state, so they count only together with a leader and a
    # read that went through it.
    return replace(
        state,
        outdated_requests=tuple(_outdated_requests(spec, host)),
        new_voter_names=_new_voter_names(host, state) if spec.is_server else None,
    )


def _outdated_requests(spec: NodeSpec, host: Host) -> Iterator[str]:
    """Yield the keys of this node's leave and drain requests that no longer apply.

    This step withdraws them, because it runs even while the step `engine` is blocked.
    """
    entries = readable_entries(spec, host)
    keys, node = KvKeys(spec.key_prefix), host.network.hostname()
    if entries.get(keys.leaving(node), ABSENT).value:  # `leave` stops the agent first
        yield keys.leaving(node)
    drain = DrainRequest.parse(entries.get(keys.drain_request(node), ABSENT).value)
    if drain and drain.is_for_restart and not host.files.exists(paths.ENGINE_RESTART_PENDING):
        yield keys.drain_request(node)


def uses_own_token(spec: NodeSpec, host: Host) -> bool:
    """Whether this worker has been admitted, and sends its node token to Consul."""
    _, own_tokens = secrets.read_node_secrets(spec, host)
    return bool(own_tokens.in_use)


def _new_voter_names(host: Host, state: QuorumState) -> str | None:
    """Return the new text of the record of the voters' names; None if it is up to date.

    Consul is queried for its voters only while the live servers differ from the recorded ones.
    """
    record = host.files.read(paths.VOTER_NAMES)
    recorded = voters.parse(record)
    living = {server.node_id: server.name for server in state.live_servers}
    if recorded == living:
        return None
    new_names = voters.dump(recorded, host.consul.voters())
    return None if record == new_names else new_names


def _observe_without_leader(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Add where the servers should be, and what may keep this node from reaching them."""
    state = _with_join_addresses(spec, host, state)
    was_in_cluster = host.files.exists(paths.SWARM_MODE)
    has_met_nobody = not state.other_live_members and not was_in_cluster
    return replace(
        state,
        key_problem=_find_key_problem(spec, host, state),
        had_quorum=spec.is_server and was_in_cluster,
        is_alone=uses_cloud_auto_join(spec) and has_met_nobody,
        alone_grace=GracePeriod.observe(host, paths.CONSUL_ALONE),
    )


def _with_join_addresses(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Add the addresses that `join` resolves to, except for cloud auto-join entries."""
    addresses: list[str] = []
    unresolved: list[str] = []
    for entry in dict.fromkeys(server_names(spec.join)):
        if not is_dns_name(entry):
            addresses.append(entry)
            continue
        resolved = host.resolver.addresses(entry)
        addresses += resolved
        if not resolved:
            unresolved.append(entry)
    return replace(
        state,
        join_addresses=tuple(dict.fromkeys(addresses)),  # two names may lead to one server
        unresolved_names=tuple(unresolved),
    )


def _find_key_problem(spec: NodeSpec, host: Host, state: QuorumState) -> str:
    """Return why this node cannot talk to another, if the cause is a key or certificate; else "".

    A node with the wrong gossip key sees no other member. One that sees others may still have a
    certificate that the servers reject, or reject theirs.
    """
    if not spec.is_secured:
        return ""
    if not state.other_live_members:
        return _find_gossip_key_problem(host, state)
    servers = [member.address for member in state.other_live_members if member.server]
    server_count = len(servers)
    if spec.is_server:
        server_count += 1  # this node
    if server_count < spec.majority:
        return ""
    name = secrets.certificate_names(spec, "")[0]  # the name that all servers share
    for server in servers:
        refusal = host.consul.probe_tls(server, name)
        if refusal:
            return f"no encrypted connection to the server at {server}: {refusal}"
    return ""


def _find_gossip_key_problem(host: Host, state: QuorumState) -> str:
    """Return a message if a node in `join` cannot decrypt this node's gossip; else "".

    Each round tries only one of the addresses, because an attempt is slow if nobody listens there.
    """
    others = [address for address in state.join_addresses if address != state.address]
    if not others:
        return ""
    rotation = int(host.clock.monotonic())
    peer = others[rotation % len(others)]
    if not host.consul.probe_gossip(peer):
        return ""
    return (
        f"{peer} cannot decrypt this node's gossip: the key that it uses, of "
        f"{paths.SECRETS}, is not the cluster's"
    )


# -- Planning


def diff(spec: NodeSpec, state: QuorumState) -> Plan:
    """Wait for a leader and a majority of servers in DNS; join the servers listed in `join`."""
    if state.key_problem:
        return block(state.key_problem, fix=_FIX_FOR_WRONG_KEYS)
    if state.unmet_leader:
        return change(JoinConsul((state.unmet_leader,)))
    if state.legacy_acls_grace.is_started and state.is_token_known is not None:
        return change(state.legacy_acls_grace.clear())
    if state.leader:
        return _diff_with_leader(spec, state)
    present = {member.address for member in state.other_live_members}
    present.add(state.address)
    missing = tuple(address for address in state.join_addresses if address not in present)
    if missing and any(map(is_dns_name, spec.join)):  # Consul's retry_join has only the addresses
        return change(JoinConsul(missing))
    server_addresses = {member.address for member in state.live_servers}
    server_count = len(server_addresses)
    if state.unresolved_names and server_count < spec.majority:
        return wait(
            f"a DNS answer for {', '.join(state.unresolved_names)}, given as join in the spec"
        )
    if server_count >= spec.servers:
        return wait(f"Consul to elect a leader among {server_count} servers")
    return _wait_for_servers(spec, state, server_count, missing)


def _diff_with_leader(spec: NodeSpec, state: QuorumState) -> Plan:
    """Make sure that Consul knows this node's token and the ACLs, and DNS lists the servers."""
    if state.is_token_known is None:
        return _wait_for_acls(spec, state)
    if not state.is_token_known:
        return _handle_unknown_token(spec, state)
    if state.acls is not None:
        acl_changes = cluster_acl_changes(spec, state.acls)
        if acl_changes:
            return change(*acl_changes)
    # This precedes the DNS check, because DNS lists the old servers halfway through a restore.
    if state.restore is not None:
        return _diff_restore(state.restore)
    servers_in_dns = _count_servers_in_dns(state)
    if servers_in_dns < spec.majority:
        return wait(
            "DNS to name a majority of the servers",
            private=f": consul.service.{spec.domain} has {servers_in_dns} of {spec.servers}",
        )
    if state.outdated_requests:
        return change(DeleteKeys(state.outdated_requests, "report that this node stays in service"))
    if state.new_voter_names is not None:
        return change(WriteFile(paths.VOTER_NAMES, state.new_voter_names, 0o600))
    leader = state.leader.partition(":")[0]
    return done(
        f"{servers_in_dns} of {spec.servers} servers, leader {leader}{_non_voters_warning(state)}"
    )


def _wait_for_acls(spec: NodeSpec, state: QuorumState) -> Plan:
    """Wait for Consul's ACL system, and restart a server on which it does not start."""
    waiting = wait("Consul to start its ACL system")
    if not spec.is_server:  # a worker's Consul only passes on what a server answers
        return waiting
    restart = restart_consul(spec, "it has a leader, but stays in legacy ACL mode")
    grace = state.legacy_acls_grace
    return grace.act_after(LEGACY_ACLS_GRACE_S, fault="legacy", waiting=waiting, remedy=restart)


def _count_servers_in_dns(state: QuorumState) -> int:
    """Count the servers in the SRV records, except those that are known to have no vote."""
    if state.voters is None:
        return len(state.servers_by_srv)
    names = [target.partition(".")[0] for target in state.servers_by_srv]
    return sum(name in state.voters for name in names)


def _wait_for_servers(
    spec: NodeSpec, state: QuorumState, server_count: int, missing: tuple[str, ...]
) -> Plan:
    """Wait for more servers; `missing` are the addresses in `join` at which there is no member."""
    details = f"; not seen: {', '.join(missing)}" if missing else ""
    code: ReasonCode = ""
    if state.had_quorum and server_count < spec.majority:
        code = "recovery-advised"
        details += (
            f"; if servers are permanently lost, on your computer: {laptop_command(spec.cluster)}"
        )
    alive = f"{server_count} of {spec.servers} servers are alive"
    waiting = wait("Consul's quorum", private=f": {alive}{details}", code=code)
    if state.is_alone:
        return _retry_auto_join(spec, state, waiting)
    return waiting


def _retry_auto_join(spec: NodeSpec, state: QuorumState, waiting: Plan) -> Plan:
    """Restart a Consul that stays alone for ALONE_GRACE_S, so that it retries cloud auto-join."""
    restart = restart_consul(spec, "it has found no other node, and has to ask the cloud again")
    return state.alone_grace.act_after(
        ALONE_GRACE_S, fault="alone", waiting=waiting, remedy=restart
    )


def _non_voters_warning(state: QuorumState) -> str:
    """Return a summary suffix with the members that claim to be servers but cannot vote."""
    if state.voters is None:
        return ""
    servers = [server.name for server in state.live_servers]
    voteless = [name for name in servers if name not in state.voters]
    if not voteless:
        return ""
    return f"; claiming to be servers, but without a vote: {', '.join(voteless)}"


def _handle_unknown_token(spec: NodeSpec, state: QuorumState) -> Plan:
    """Block on a token that Consul does not know; a disposable node requests a new one."""
    if state.is_own_token_unknown:  # the node was removed from the cluster while it was away
        return change(RemoveFile(paths.NODE_TOKEN))
    if spec.is_server:
        return block(
            f"Consul does not know the server token that derives from {paths.SECRETS}: it was "
            "deleted, or the cluster was created with another cluster key",
            fix="compare with another server's file; if it is the same, restart Consul on the "
            "leader, which creates the token again",
        )
    return block(
        "Consul does not know the token that this node sends: it was deleted, this machine was "
        "renamed or off for longer than reaper.after, the servers' Consul has lost its data, or "
        "the tokens were rotated since this node's user-data was generated",
        fix=f"rm {paths.NODE_TOKEN}, and it asks for another; if that does not help, use newer "
        "user-data",
    )


# -- Restoring a backup


def needs_restore(spec: Spec, host: Host) -> bool:
    """Whether this server has to restore a backup.

    The key `restore` stays in its spec permanently, so it counts only until the server is in a
    Swarm.
    """
    if not spec.is_server or not spec.restore.sha256:
        return False
    return not host.files.exists(paths.SWARM_MODE)


def assigning_server(restored: RestoreRecord, members: Iterable[Member]) -> str:
    """Return the one server that assigns the saved labels of lost nodes to replacement nodes."""
    servers = [member.name for member in members if member.server and member.alive]
    return restored.node if restored.node in servers else min(servers, default="")


def _observe_restore(spec: NodeSpec, host: Host) -> UnfinishedRestore | None:
    """Return None if there is nothing to restore, or the restore has finished."""
    if not needs_restore(spec, host):
        return None
    # Read first, because the unit reports "done" before it ends.
    is_running = host.systemd.unit(paths.RESTORE_UNIT).is_active
    progress = RestoreProgress.parse(host.files.read(paths.RESTORE_PROGRESS))
    return None if progress.is_done else UnfinishedRestore(progress, is_running)


def _diff_restore(restore: UnfinishedRestore) -> Plan:
    """Start the restore if it is not running; otherwise wait or block on its progress."""
    progress = restore.progress
    if not restore.is_running:
        return change(START_RESTORE)
    if progress.fix:
        return block(progress.message, fix=progress.fix)
    return Plan(waits_for=progress.message, public_wait="the cluster's restore from its backup")


STEP = Step("quorum", requires=("consul",), observe=observe, diff=diff, is_in_status_line=True)
