"""The cluster's Consul has a quorum: SRV names a majority, a leader exists, and reads work.

SRV records alone prove nothing: Consul answers them from old state when the quorum is lost.

- With a leader, servers make the cluster's access rules and shared tokens here, for every other
  node waits for them.
- Without one, the step finds out what keeps the servers apart: keys that do not fit, names without
  addresses, servers that are off, or a cloud's list that Consul no longer asks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    RemoveFile,
    RestartContainer,
    RestartUnit,
    WriteFile,
)
from nodeagent.converge.cluster_changes import (
    DeleteKeys,
    DeleteToken,
    JoinConsul,
    PutPolicy,
    PutToken,
)
from nodeagent.converge.grace_period import noted_s, outlast
from nodeagent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.errors import HostError
from nodeagent.machine.model import ABSENT, Member, Token
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec, server_names
from nodeagent.steps.consul import acl, secret_files, voter_names, wait_for_restore
from nodeagent.steps.consul.consul_config import CONTAINER, asks_cloud, is_name
from nodeagent.steps.records import kv_keys

# Machines that boot again, or are started by hand, are back by then. `nodeagent recover` gives up
# those that are not, so nobody is sent there before.
LOST_FOR_GOOD_S = 900.0
# A cloud's list of machines names the one that asks, too, and Consul counts a join to itself: it
# asks no more. Started anew, it does; once a minute is what the clouds allow a whole cluster.
ALONE_S = 60.0
# A server before Consul 1.11 starts in legacy ACL mode, and tries to leave it every 30 s at the
# least. It can stay there until it is restarted: https://github.com/hashicorp/consul/issues/12320.
LEGACY_ACLS_S = 60.0

_BRING_SECRETS = (
    "compare the date here and there; if it is right, bring secrets.json of a server that is in "
    "the cluster (to a worker: newer user-data): nodeagent install --secrets FILE"
)


@dataclass(frozen=True)
class Access:
    """A server's view of Consul's ACL system, and what it should be."""

    policies: Mapping[str, str]  # the digest by name
    tokens: Mapping[str, Token]  # by accessor
    shared: tuple[Token, ...]  # those that have to be there: they derive from the secrets
    stale: tuple[Token, ...]  # those that have to go


@dataclass(frozen=True)
class QuorumState:
    """What this node sees of the cluster: with a leader its records, without one its absence."""

    address: str  # this node's
    leader: str  # ADDRESS:PORT; "" for none
    members: tuple[Member, ...]  # of the gossip pool, this node among them
    servers_by_srv: tuple[str, ...] = ()  # names that Consul's DNS gives its servers
    join_addresses: tuple[str, ...] = ()  # where `join` says the servers are
    unresolved: tuple[str, ...] = ()  # names in `join` that have no address
    is_known: bool | None = True  # Consul has the token that this node shows; None: not yet said
    is_own_token: bool = False  # the one that Consul does not know; asked only of a disposable node
    access: Access | None = None  # on a secured cluster's servers, once there is a leader
    voters: tuple[str, ...] | None = None  # asked for when more call themselves servers
    new_names: str | None = None  # a server's record of their names, where that is to be written
    trouble: str = ""  # of this node's keys with those of the others
    given_up: str = ""  # the key that says that this node leaves
    was_led: bool = False  # a server that was in the cluster when that had its quorum
    lost_since: str | None = None  # by the monotonic clock: when a majority was first missed
    now_s: float = 0.0  # by the same clock
    is_alone: bool = False  # by a cloud's list, and it has never been in its cluster
    alone_since: str | None = None  # the file CONSUL_ALONE, see patience.py
    legacy_acls_since: str | None = None  # the file CONSUL_LEGACY_ACLS, likewise
    restoration: wait_for_restore.Restoration | None = (
        None  # from a backup, which has to come first
    )

    @property
    def living_servers(self) -> tuple[Member, ...]:
        """Members that call themselves servers; whoever has the gossip key can do that."""
        return tuple(member for member in self.members if member.server and member.alive)

    @property
    def living_others(self) -> tuple[Member, ...]:
        """Members that are alive, but for this node."""
        living = (member for member in self.members if member.alive)
        return tuple(member for member in living if member.address != self.address)


# -- what is there


def observe(spec: NodeSpec, host: Host) -> QuorumState:
    """Ask Consul for its members and its leader, then for what matters with or without one."""
    address = address_of(spec, host)
    members = host.consul.members()
    state = QuorumState(address, leader="", members=members)
    try:
        leader = host.consul.leader()
    except HostError:
        trouble = _key_trouble(spec, host, state)
        if not trouble:
            raise
        return replace(state, trouble=trouble)
    lost_since = host.files.read(paths.QUORUM_LOST)
    state = replace(
        state,
        leader=leader,
        lost_since=lost_since,
        legacy_acls_since=host.files.read(paths.CONSUL_LEGACY_ACLS),
        now_s=host.clock.monotonic(),
    )
    if leader:
        return _observe_led(spec, host, state)
    return _observe_leaderless(spec, host, state)


def _observe_led(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Add this node's token, the access rules, SRV records and a consistent read, in that order.

    The servers make the token that new workers show before they let everybody see the SRV records,
    and a token shown too early is remembered as unknown for half a minute (Consul's acl.token_ttl).
    """
    if spec.is_secured and spec.is_server:
        is_known = host.consul.knows_token()
        if not is_known:
            return replace(state, is_known=is_known)
        if len(state.living_servers) > spec.servers:
            voters = tuple(host.consul.voters().values())
            state = replace(state, voters=voters)
        state = replace(state, access=_observe_access(spec, host))
    state = replace(state, restoration=wait_for_restore.observe(spec, host))
    servers_by_srv = host.resolver.consul_servers(spec.domain)
    state = replace(state, servers_by_srv=servers_by_srv)
    if len(servers_by_srv) < spec.majority:
        return state
    if spec.is_secured and not spec.is_server:
        is_known = host.consul.knows_token()
        if not is_known:
            is_own_token = spec.is_disposable and bool(secret_files.read(spec, host)[1].in_use)
            return replace(state, is_known=is_known, is_own_token=is_own_token)
    # SRV records are answered from stale state too, so they count only beside a leader and a
    # read that went through it.
    keys = kv_keys.Keys(spec.key_prefix)
    node = host.network.hostname()
    entries = host.consul.get(*keys.readable(node, is_server=spec.is_server))
    leaving = keys.leaving(node)
    is_leaving = bool(entries.get(leaving, ABSENT).value)
    return replace(
        state,
        given_up=leaving if is_leaving else "",
        new_names=_new_names(host, state) if spec.is_server else None,
    )


def _new_names(host: Host, state: QuorumState) -> str | None:
    """Return what the record of the servers' names is to be; None where it is that already.

    Only those with a vote are recorded. They are asked for while others are alive than these.
    """
    record = host.files.read(paths.VOTER_NAMES)
    recorded = voter_names.parse(record)
    living = {server.node_id: server.name for server in state.living_servers}
    if recorded == living:
        return None
    voters = host.consul.voters()
    new_names = voter_names.dump(recorded, voters)
    return None if record == new_names else new_names


def _observe_access(spec: NodeSpec, host: Host) -> Access:
    loaded, _ = secret_files.read(spec, host)
    own_secrets = loaded.secrets
    assert isinstance(own_secrets, ServerSecrets)
    tokens = host.consul.tokens()
    return Access(
        policies=host.consul.policies(),
        tokens=tokens,
        shared=acl.shared_tokens(spec, own_secrets, host.pki),
        stale=tuple(acl.stale(spec, own_secrets, host.pki, tokens)),
    )


def _observe_leaderless(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Add where the servers should be, and what may keep this node from them."""
    state = _with_joins(spec, host, state)
    was_in_cluster = host.files.exists(paths.SWARM_MODE)
    has_met_nobody = not state.living_others and not was_in_cluster
    return replace(
        state,
        trouble=_key_trouble(spec, host, state),
        was_led=spec.is_server and was_in_cluster,
        is_alone=asks_cloud(spec) and has_met_nobody,
        alone_since=host.files.read(paths.CONSUL_ALONE),
    )


def _with_joins(spec: NodeSpec, host: Host, state: QuorumState) -> QuorumState:
    """Add the addresses of `join`, but for those that only a cloud knows."""
    addresses: list[str] = []
    unresolved: list[str] = []
    for entry in dict.fromkeys(server_names(spec.join)):
        if not is_name(entry):
            addresses.append(entry)
            continue
        resolved = host.resolver.addresses(entry)
        addresses += resolved
        if not resolved:
            unresolved.append(entry)
    return replace(
        state,
        join_addresses=tuple(dict.fromkeys(addresses)),  # two names may lead to one server
        unresolved=tuple(unresolved),
    )


def _key_trouble(spec: NodeSpec, host: Host, state: QuorumState) -> str:
    """Why this node and another cannot talk, where that is a matter of keys; else "".

    A node with another gossip key sees nobody. Among others, it may still have a certificate that
    the servers refuse, or refuse theirs.
    """
    if not spec.is_secured:
        return ""
    if not state.living_others:
        return _gossip_trouble(host, state)
    servers = [member.address for member in state.living_others if member.server]
    server_count = len(servers)
    if spec.is_server:
        server_count += 1  # this node
    if server_count < spec.majority:
        return ""
    name = secret_files.certificate_names(spec, "")[0]  # the one that all servers have
    for server in servers:
        refusal = host.consul.greet(server, name)
        if refusal:
            return f"no encrypted connection to the server at {server}: {refusal}"
    return ""


def _gossip_trouble(host: Host, state: QuorumState) -> str:
    """Ask one address of `join` in each round, in turn: it takes a while to find nobody there."""
    places = [address for address in state.join_addresses if address != state.address]
    if not places:
        return ""
    turn = int(host.clock.monotonic())
    place = places[turn % len(places)]
    if not host.consul.knock(place):
        return ""
    return (
        f"{place} cannot decrypt this node's gossip: the key that it uses, of "
        f"{paths.SECRETS}, is not the cluster's"
    )


# -- what is to be done


def diff(spec: NodeSpec, state: QuorumState) -> Plan:
    """Wait for a leader and a majority of servers in DNS; join servers that `join` names."""
    if state.trouble:
        return block(state.trouble, fix=_BRING_SECRETS)
    if state.legacy_acls_since is not None and state.is_known is not None:
        return change(RemoveFile(paths.CONSUL_LEGACY_ACLS))
    if state.leader:
        return _with_leader(spec, state)
    present = {member.address for member in state.living_others}
    present.add(state.address)
    missing = tuple(address for address in state.join_addresses if address not in present)
    if missing and any(map(is_name, spec.join)):  # Consul itself joins addresses, and no names
        return change(JoinConsul(missing))
    server_addresses = {member.address for member in state.living_servers}
    server_count = len(server_addresses)
    if state.unresolved and server_count < spec.majority:
        return wait(f"a DNS answer for {', '.join(state.unresolved)}, given as join in the spec")
    if server_count >= spec.servers:
        return wait(f"Consul to elect a leader among {server_count} servers")
    return _without_quorum(spec, state, server_count, missing)


def _with_leader(spec: NodeSpec, state: QuorumState) -> Plan:
    """Have Consul know this node's token and the cluster's rules, and DNS name the servers."""
    if state.lost_since is not None:
        return change(RemoveFile(paths.QUORUM_LOST))
    if state.is_known is None:
        return _wait_for_acls(spec, state)
    if not state.is_known:
        return _unknown_token(spec, state)
    if state.access is not None:
        rules = _missing_rules(spec, state.access)
        if rules:
            return change(*rules)
    if state.restoration is not None:  # before DNS, which has the old servers half way through it
        return wait_for_restore.diff(state.restoration)
    named = _count_servers_in_dns(state)
    if named < spec.majority:
        return wait(
            f"DNS to name a majority of the servers: consul.service.{spec.domain} has "
            f"{named} of {spec.servers}"
        )
    if state.given_up:  # `leave` stops the agent first: one that runs is to stay
        reason = "this node was to leave, but stays"
        return change(DeleteKeys((state.given_up,), reason))
    if state.new_names is not None:
        return change(WriteFile(paths.VOTER_NAMES, state.new_names, 0o600))
    leader = state.leader.partition(":")[0]
    return done(f"{named} of {spec.servers} servers, leader {leader}{_pretenders(state)}")


def _wait_for_acls(spec: NodeSpec, state: QuorumState) -> Plan:
    """Wait for Consul's ACL system, and restart a server on which it does not start."""
    words = "Consul to start its access rules"
    if not spec.is_server:  # a worker's Consul only passes on what a server answers
        return wait(words)
    return outlast(
        paths.CONSUL_LEGACY_ACLS,
        noted=state.legacy_acls_since,
        now_s=state.now_s,
        trouble="legacy",
        lasts_s=LEGACY_ACLS_S,
        words=words,
        cure=_restart_consul(spec, "it has a leader, but stays in legacy ACL mode"),
    )


def _restart_consul(spec: NodeSpec, reason: str) -> Change:
    if spec.consul.runtime == "container":
        return RestartContainer(CONTAINER, reason)
    return RestartUnit(paths.CONSUL_UNIT, reason)


def _count_servers_in_dns(state: QuorumState) -> int:
    """Count the servers that SRV records name; those without a vote do not count, if known."""
    if state.voters is None:
        return len(state.servers_by_srv)
    names = [target.partition(".")[0] for target in state.servers_by_srv]
    return sum(name in state.voters for name in names)


def _without_quorum(
    spec: NodeSpec, state: QuorumState, server_count: int, missing: tuple[str, ...]
) -> Plan:
    """Wait for more servers; `missing` are addresses where none answers."""
    details = f"; not seen: {', '.join(missing)}" if missing else ""
    code: ReasonCode = ""
    if state.was_led and server_count < spec.majority:
        lost_since_s = noted_s(state.lost_since)
        if lost_since_s is None:
            return change(WriteFile(paths.QUORUM_LOST, f"{state.now_s:.3f}", 0o600))
        if state.now_s - lost_since_s >= LOST_FOR_GOOD_S:
            details += "; if servers are gone for good: nodeagent recover"
            code = "quorum-lost-for-good"
    words = f"Consul's quorum: {server_count} of {spec.servers} servers are alive{details}"
    if state.is_alone:
        return _ask_cloud_again(spec, state, words)
    return wait(words, code=code)


def _ask_cloud_again(spec: NodeSpec, state: QuorumState, words: str) -> Plan:
    """Restart Consul once it has been alone for ALONE_S; see there."""
    return outlast(
        paths.CONSUL_ALONE,
        noted=state.alone_since,
        now_s=state.now_s,
        trouble="alone",
        lasts_s=ALONE_S,
        words=words,
        cure=_restart_consul(spec, "it has found no other node, and has to ask the cloud again"),
    )


def _pretenders(state: QuorumState) -> str:
    """Name the members that call themselves servers and have no vote."""
    if state.voters is None:
        return ""
    servers = [server.name for server in state.living_servers]
    voteless = [name for name in servers if name not in state.voters]
    if not voteless:
        return ""
    return f"; claiming to be servers, but without a vote: {', '.join(voteless)}"


def _missing_rules(spec: NodeSpec, state: Access) -> list[Change]:
    """What is missing of the cluster's access rules. What everybody may see comes last."""
    changes: list[Change] = []
    cluster_policies = acl.policies(spec)
    node_policies = acl.policies_of_nodes(spec, state.policies)
    for policy in cluster_policies + node_policies:
        if state.policies.get(policy.name) != policy.digest:
            changes.append(PutPolicy(policy))
    for token in state.shared:
        if token.accessor not in state.tokens:
            changes.append(PutToken(token))
    for token in state.stale:
        changes.append(DeleteToken(token.accessor, token.description))
    anonymous = state.tokens.get(acl.ANONYMOUS)
    everybody = cluster_policies[0].name
    if anonymous is not None and everybody not in anonymous.policies:
        names = sorted({*anonymous.policies, everybody})
        token = replace(anonymous, policies=tuple(names))
        changes.append(PutToken(token))
    return changes


def _unknown_token(spec: NodeSpec, state: QuorumState) -> Plan:
    if state.is_own_token:  # its place was given up while it was away
        return change(RemoveFile(paths.NODE_TOKEN))
    if spec.is_server:
        return block(
            f"Consul does not know the server token that derives from {paths.SECRETS}: it was "
            "deleted, or the cluster was created with another cluster key",
            fix="compare with another server's file; if it is the same, restart Consul on the "
            "leader, which creates the token again",
        )
    return block(
        "Consul does not know the token that this node shows: it was deleted, this machine was "
        "renamed or off for longer than reaper.after, the servers' Consul has lost its data, or "
        "the tokens were rotated since this node's user-data was made",
        fix=f"rm {paths.NODE_TOKEN}, and it asks for another; if that does not help, bring newer "
        "user-data",
    )


STEP = Step("quorum", requires=("consul",), observe=observe, diff=diff, is_in_status_line=True)
