"""The checks of Consul's cluster as this node sees it: its members, leader and versions."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import majority
from nodeagent.diagnose.collect import CLOCK, SPEC, STATUS
from nodeagent.diagnose.consul.facts import (
    BROKEN_BY_OTHER_MEMBER,
    BROKEN_WITHOUT_CONSUL,
    CONSUL_LOG,
    CONSUL_QUORUM,
    IPV4_ADDRESS,
    RAFT_RETRY_S,
    REQUIRES_HTTP,
    REQUIRES_LEADER,
    REQUIRES_TOKEN,
    ConsulSelfFacts,
    MemberFacts,
    RaftServerFacts,
    ServerHealth,
    consul_agent,
    consul_self,
    evidence_lines,
    is_consul_down,
    is_electing,
    quorum_facts,
    recent_log_messages,
    recover_command,
    request_error,
    warning_if_leader,
)
from nodeagent.diagnose.steps import step_finding
from nodeagent.machine.consul.responses import WRONG_GOSSIP_KEY
from nodeagent.shared.findings import (
    Facts,
    Finding,
    failure,
    join_first,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import LAPTOP, read_only, safe, stops
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.recovery_records import LostServers

DIAGNOSE_THERE = read_only("nodeagent diagnose", place="each of them")

# -- Conflicting members

RENAME_ONE = "the newer machine needs another name, which `hostnamectl set-hostname` gives it"


def _check_datacenter(facts: Facts) -> Iterator[Finding]:
    """Find nodes that gossip has refused because they are in another datacenter."""
    messages = _messages_about_absent_members(facts, "part of wrong datacenter")
    foreign_members = set()
    for message in messages:
        match = re.search(r"Member '([^']+)' part of wrong datacenter '([^']+)'", message)
        if match:
            foreign_members.add(f"{match[1]} (datacenter {match[2]!r})")
    if foreign_members:
        own = consul_self(facts).get("datacenter") or facts[SPEC].get("datacenter")
        others = _join_sorted(foreign_members, 2)
        finding = failure(
            cause=f"this node is in datacenter {own!r}, not that of {others}",
            evidence=(
                messages[-1],
                f"`datacenter` in {paths.SPEC} has to be the same on all nodes",
            ),
            explains=BROKEN_WITHOUT_CONSUL,
        )
        yield warning_if_leader(facts, finding)


def _check_node_id(facts: Facts) -> Iterator[Finding]:
    """Find two nodes with the same id. The second cannot join, and may block other nodes.

    Consul logs the conflict on the nodes that refuse the other one, but gossip may also list both.
    """
    messages = _messages_about_absent_members(facts, "conflicting node ID")
    if not messages:
        yield from _check_duplicate_ids(facts)
        return
    message = messages[-1]
    name = "another"
    is_own = True
    match = re.search(r"Member '([^']+)' has conflicting node ID '[^']+'( with this)?", message)
    if match:
        name = match[1]
        is_own = bool(match[2])
    holder = "this node" if is_own else "another member"
    finding = failure(
        cause=f"{name} has the Consul node id of {holder}: a copied disk",
        evidence=(message,),
        look=(f"cat {paths.CONSUL_DATA}/node-id {paths.MACHINE_ID}  # here and there",),
        explains=BROKEN_WITHOUT_CONSUL,
    )
    yield finding if is_own else warning_if_leader(facts, finding)


def _check_duplicate_ids(facts: Facts) -> Iterator[Finding]:
    """Find alive members in gossip that have the same node id."""
    members = alive_members(facts)
    ids = [member["id"] for member in members if member["id"]]
    duplicates = [member for member in members if ids.count(member["id"]) > 1]
    if duplicates:
        cause = (
            f"members have the same Consul node id, from a copied disk: {_join_members(duplicates)}"
        )
        finding = failure(
            cause=cause,
            evidence=("GET /v1/agent/members: tag id",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
        yield warning_if_leader(facts, finding)


def _check_node_name(facts: Facts) -> Iterator[Finding]:
    """Find two machines with the same name, which keep replacing each other in the catalogue.

    Consul logs a conflict with its own name differently from one between two other nodes.
    """
    name = consul_self(facts).get("node_name") or "this node"
    conflicts = recent_log_messages(facts, "Node name conflicts with another node")
    if conflicts:
        addresses = _other_addresses(facts, conflicts[-1:])
        cause = f"another machine is called {name} too: {_join_sorted(addresses)}"
        yield failure(
            cause=cause,
            evidence=(conflicts[-1], RENAME_ONE),
            explains=BROKEN_WITHOUT_CONSUL,
        )
        return
    conflicts = recent_log_messages(facts, "Name conflict for|Conflicting address for")
    if conflicts:
        addresses = IPV4_ADDRESS.findall(conflicts[-1])
        finding = failure(
            cause=f"two machines have the same name: {_join_sorted(addresses)}",
            evidence=(conflicts[-1], RENAME_ONE),
            explains=BROKEN_WITHOUT_CONSUL,
        )
        yield warning_if_leader(facts, finding)


def _check_gossip_key(facts: Facts) -> Iterator[Finding]:
    """Find nodes with different gossip keys. They do not see each other, so only the log shows it.

    A keyring without this node's own key blocks the step `secrets`.
    """
    wrong_keyring = step_finding(facts, "secrets", ("other-gossip-key",), BROKEN_WITHOUT_CONSUL)
    if wrong_keyring:
        yield wrong_keyring
        return
    if is_consul_down(facts):
        return
    messages = _messages_about_absent_members(
        facts, rf"{WRONG_GOSSIP_KEY}|emote state is (not )?enc"
    )
    other_nodes = _join_addresses(facts, _other_addresses(facts, messages))
    if not other_nodes:
        return
    neighbours = len(_other_alive_members(facts))
    and_neighbours = f" and {neighbours} others" if neighbours else ""
    is_only_server = consul_has_leader(facts) and len(_raft_addresses(facts)) == 1
    # A node that sees nobody has the wrong key itself, unless it is its cluster's only server.
    is_own_key_wrong = not neighbours and not is_only_server
    if is_own_key_wrong:
        cause = f"this node's gossip key is not that of {other_nodes}"
    elif "not encrypted" in messages[-1]:
        cause = f"{other_nodes} does not encrypt gossip, this node{and_neighbours} does"
    else:
        cause = f"{other_nodes}: another gossip key than this node{and_neighbours}"
    finding = failure(
        cause=cause,
        evidence=evidence_lines(messages[-1], paths.CONSUL_KEYS),
        look=(read_only(f"sha256sum {paths.SECRETS}", place="servers", comment="here and there"),),
        explains=BROKEN_WITHOUT_CONSUL,
    )
    yield finding if is_own_key_wrong else warning_if_leader(facts, finding)


# -- Split clusters

# Each is its cluster's only server, which Consul never makes a follower of the other one.
LEAVE_OTHER_CLUSTER = stops("nodeagent leave --without-quorum", place="the server that you give up")


def _check_split(facts: Facts) -> Iterator[Finding]:
    """Find two clusters in one gossip pool, and servers that are in gossip but not in Raft.

    Either way, each side has its own data.
    """
    servers = _alive_servers(facts)
    raft = f"GET /v1/status/peers: {_join_sorted(consul_agent(facts).get('peers') or [])}"
    bootstrap_servers = [server for server in servers if server["is_bootstrap"]]
    voters = set(_raft_addresses(facts))
    outside_raft = [server for server in servers if server["address"] not in voters]
    if len(bootstrap_servers) > 1:
        cause = (
            f"two clusters have met, each with its own leader: {_join_members(bootstrap_servers)}"
        )
        yield failure(
            cause=cause,
            evidence=(raft, "GET /v1/agent/members: tag bootstrap"),
            fix=(LEAVE_OTHER_CLUSTER,),
            look=(
                read_only(
                    "docker service ls",
                    place="each of them",
                    comment="to see which one is your cluster's",
                ),
            ),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    elif consul_has_leader(facts) and voters and outside_raft:
        cause = f"servers in gossip that are not among raft's {len(voters)}: "
        cause += _join_members(outside_raft)
        own_address = _own_member_address(facts)
        if any(server["address"] == own_address for server in outside_raft):
            yield failure(
                cause=cause,
                evidence=(raft,),
                look=(recover_command(facts),),
                confidence="likely",
                explains=BROKEN_WITHOUT_CONSUL,
            )
        else:
            yield warning(
                cause=cause,
                evidence=(raft,),
                confidence="likely",
                explains=BROKEN_BY_OTHER_MEMBER,
            )
    yield from _check_foreign_nodes(facts)


def _check_foreign_nodes(facts: Facts) -> Iterator[Finding]:
    """Find nodes in this Consul whose spec names another cluster."""
    cluster = facts[SPEC].get("cluster")
    nodes = _registered_nodes(facts)
    foreign_nodes = {
        f"{node['name']} ({node['cluster']})" for node in nodes if node["cluster"] != cluster
    }
    if foreign_nodes:
        cause = f"this node belongs to cluster {cluster!r}, but its Consul has others: "
        cause += _join_sorted(foreign_nodes)
        yield warning(
            cause=cause,
            evidence=("GET /v1/catalog/service/nodeagent: meta cluster",),
        )


# -- Leader and quorum

START_MISSING = "start those that are missing: nothing else is needed if they have kept their disks"


def _missing_join_addresses(facts: Facts) -> list[str]:
    """Return the addresses in the spec's `join` at which no member is alive."""
    known = {member["address"] for member in alive_members(facts)}
    known.add(_own_member_address(facts))
    join_entries = facts[SPEC].get("join") or ()
    addresses = filter(IPV4_ADDRESS.fullmatch, join_entries)  # host names are left out
    return [address for address in addresses if address not in known]


def _check_bootstrap(facts: Facts) -> Iterator[Finding]:
    """Find, on a server, that the cluster has never had a leader: Raft has no peers."""
    agent = consul_agent(facts)
    own = consul_self(facts)
    if not own.get("server"):
        return
    if agent["leader"] or agent.get("peers") != []:
        return
    servers = _alive_servers(facts)
    expected = own.get("expect")
    if not expected:
        expected = facts[SPEC].get("servers") or 1
    different_counts = {server["expect"] for server in servers if server["expect"]}
    if len(different_counts) > 1:
        counts = [f"{server['name']}: {server['expect']}" for server in servers]
        cause = "the servers expect different numbers of servers, so the cluster cannot start: "
        cause += _join_sorted(counts, 5)
    elif len(servers) < expected:
        cause = f"the cluster has never started: {len(servers)} of {expected} servers are here"
        missing = _missing_join_addresses(facts)
        if missing:
            cause += f", not seen: {_join_addresses(facts, missing)}"
    else:
        cause = f"the cluster has never started, though all {len(servers)} servers see each other"
    yield failure(
        cause=cause,
        evidence=("GET /v1/status/peers: []",),
        look=(DIAGNOSE_THERE,),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _check_quorum(facts: Facts) -> Iterator[Finding]:
    """Find a cluster that was bootstrapped and has no leader.

    Three lists of servers are compared, and a difference between them shows the fault: the spec's
    (`join`, `servers`), gossip's (the alive members) and Raft's (the voters, dead or alive). Raft
    needs a majority of its own list to elect a leader.

    Only servers know the Raft peers. If there are none, consul.bootstrap reports that.
    """
    if consul_agent(facts)["leader"]:
        return
    own = consul_self(facts)
    finding = without_majority = _failed_servers_finding(facts)
    if own.get("server"):
        finding = _lost_quorum_finding(facts, own) if _raft_addresses(facts) else None
    elif own:
        finding = _no_leader_on_worker_finding(facts)
    if finding is not None:
        # A node that has been ready is not still coming up, however new it is.
        was_ready = facts.known_object(STATUS).get("ready_s") is not None
        yield replace(finding, is_persistent=was_ready and without_majority is not None)


def _failed_servers_finding(facts: Facts) -> Finding | None:
    """Return a failure if gossip shows that too many servers have failed.

    Gossip is the only evidence when `GET /v1/agent/self` times out, as it does without a leader.
    """
    servers = [member for member in _all_members(facts) if member["is_server"]]
    failed = [server for server in servers if server["status"] == "failed"]
    alive = len(_alive_servers(facts))
    if not failed or alive >= majority(alive + len(failed)):
        return None
    count = f"{alive} of {alive + len(failed)} servers are alive"
    return failure(
        cause=f"quorum is lost: {count}, missing: {_join_members(failed)}",
        evidence=(START_MISSING,),
        look=(recover_command(facts), DIAGNOSE_THERE),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def _no_leader_on_worker_finding(facts: Facts) -> Finding:
    """Return the failure for a worker without a leader. It knows the servers only by gossip."""
    reason = request_error(facts, "leader") or "none"
    alive = _alive_servers(facts)
    servers = [member for member in _all_members(facts) if member["is_server"]]
    failed = [server["address"] for server in servers if server["status"] != "alive"]
    if alive:
        cause = "the servers have no leader, or do not answer this worker: "
        cause += _join_members(alive)
        if failed:
            cause += f"; failed: {_join_addresses(facts, failed)}"
    else:
        missing = failed + _missing_join_addresses(facts)
        cause = "this worker sees no server alive: "
        cause += _join_addresses(facts, missing) or "it knows none"
    is_in_election = bool(alive) and is_electing(facts)
    return failure(
        cause=cause,
        evidence=(f"GET /v1/status/leader: {reason}",),
        look=(DIAGNOSE_THERE,),
        explains=BROKEN_WITHOUT_CONSUL,
        is_transient=is_in_election,
    )


def _lost_quorum_finding(facts: Facts, own: ConsulSelfFacts) -> Finding:
    """Return the failure for a server whose cluster has lost its leader.

    The Raft configuration says who votes. A voter that is alive in gossip may still not answer
    Raft's RPCs.
    """
    peers = _raft_addresses(facts)
    raft = own.get("raft") or []
    without_vote = {server["address"] for server in raft if not server["is_voter"]}
    voters = [peer for peer in peers if peer not in without_vote]
    servers = _alive_servers(facts)
    alive_addresses = {server["address"] for server in servers}
    silent, rpc_error = _unreachable_raft_peers(facts)
    answering = alive_addresses - silent
    answering.add(own["address"])
    missing = [voter for voter in voters if voter not in answering]
    alive = len(voters) - len(missing)
    moved = _moved_servers(servers, raft)
    # A server that has just started has no contacts yet, and its log shows outdated RPC errors.
    gone = {member["address"] for member in _all_members(facts) if member["status"] != "alive"}
    may_elect = len(set(voters) - gone) >= majority(len(voters))
    is_lost = moved or alive < majority(len(voters))
    if moved:
        cause = f"quorum is lost because servers' addresses have changed: {_join_sorted(moved, 2)}"
    elif own["address"] not in peers:
        cause = f"this server ({own['address']}) is not one of raft's: {_join_sorted(peers)}"
    elif alive < majority(len(voters)):
        cause = f"quorum is lost: {alive} of {len(voters)} servers answer, missing: "
        cause += _join_addresses(facts, missing)
    else:
        cause = f"{alive} of {len(voters)} servers see each other and elect no leader"
    return failure(
        cause=cause,
        evidence=evidence_lines(
            f"GET /v1/status/peers: {_join_sorted(peers, 7)}",
            f"GET /v1/agent/members: alive {_join_sorted(alive_addresses, 7)}",
            f"raft's calls to {_join_sorted(silent)}: {rpc_error}" if silent else "",
            START_MISSING,
        ),
        look=(recover_command(facts), DIAGNOSE_THERE) if is_lost else (DIAGNOSE_THERE,),
        confidence="proved" if missing or moved else "likely",
        explains=BROKEN_WITHOUT_CONSUL,
        is_transient=may_elect and not moved and is_electing(facts),
    )


def _moved_servers(servers: list[MemberFacts], raft: list[RaftServerFacts]) -> set[str]:
    """Describe each server whose address in Raft is not its current one, matched by node id."""
    former_addresses = {server["id"]: server["address"] for server in raft}
    moved = set()
    for server in servers:
        address = server["address"]
        former_address = former_addresses.get(server["id"], address)
        if former_address != address:
            moved.add(f"{server['name']} from {former_address} to {address}")
    return moved


def _unreachable_raft_peers(facts: Facts) -> tuple[set[str], str]:
    """Return the addresses whose port 8300 does not answer Raft, and the last error.

    Raft notices this before gossip does.
    """
    pattern = r"failed to (make requestVote RPC|appendEntries|heartbeat)"
    messages = recent_log_messages(facts, pattern, RAFT_RETRY_S)
    reason = ""
    for message in messages:
        error = re.search(r'error="?(.*)', message)
        if error:
            innermost_error = error[1].rpartition(": ")[2]
            reason = innermost_error.strip('"')
    silent = set(_other_addresses(facts, messages))
    return silent, reason


# -- Repeated elections

# What Raft logs when a server has not heard from its leader in time, on that server and on the
# others. Each start of a server also begins with an election, but without a last leader.
ELECTION_MESSAGE = (
    r"heartbeat timeout reached, starting election: last-leader\S*=\d"
    r"|rejecting vote request since we have a leader"
)
MIN_ELECTIONS = 5  # this many within ELECTIONS_WINDOW_S are not a coincidence
ELECTIONS_WINDOW_S = 600
#: A server without a leader, for example at a new address or while it leaves, requests votes every
#: second or two. Requests that follow each other this closely are not separate elections.
VOTE_RETRY_S = 5
VOTE_RETRIES_OVER_S = 30  # the retries have ended after this long without one


def _are_past_vote_retries(times: Sequence[float], now: float) -> bool:
    """Whether the vote requests at these times were retries, and have stopped."""
    shortest_gap_s = min(later - earlier for earlier, later in itertools.pairwise(times))
    return shortest_gap_s < VOTE_RETRY_S and now - times[-1] > VOTE_RETRIES_OVER_S


def _check_elections(facts: Facts) -> Iterator[Finding]:
    """Find a server that keeps starting elections, each of which pauses the whole cluster."""
    log = facts[CONSUL_LOG] or {}
    for entry in log.get("entries", ()):
        message = entry["text"]
        times = entry.get("times", ())
        since = facts[CLOCK]["now"] - ELECTIONS_WINDOW_S
        is_frequent = len(times) >= MIN_ELECTIONS and times[0] >= since
        if not re.search(ELECTION_MESSAGE, message) or not is_frequent:
            continue
        if _are_past_vote_retries(times, facts[CLOCK]["now"]):
            continue
        candidate = re.search(rf"from=({IPV4_ADDRESS.pattern})", message)
        name = "this server"
        look = read_only("top -b -n 1", comment="is this machine too busy?")
        if candidate:
            name = _describe_address(facts, candidate[1])
            look = DIAGNOSE_THERE
        cause = f"{name} calls for elections again and again: it hears the leader too late"
        reason = "its machine is too slow, or the network drops packets"
        yield warning(cause=cause, evidence=(message, reason), look=(look,))


# -- Failed members

MIN_UDP_PROBE_FAILURES = 5  # in the collected log; a single one may be due to a busy machine


def _check_members(facts: Facts) -> Iterator[Finding]:
    """Find members that have failed in gossip, and members that gossip reaches only over TCP.

    A failed member at the address of an alive member was renamed, and does not count.
    """
    members = _all_members(facts)
    alive_addresses = {member["address"] for member in alive_members(facts)}
    failed = [
        member
        for member in members
        if member["status"] == "failed" and member["address"] not in alive_addresses
    ]
    if failed:
        has_server = any(member["is_server"] for member in failed)
        yield warning(
            cause=f"{len(failed)} of {len(members)} members failed: {_join_members(failed)}",
            evidence=("GET /v1/agent/members: status 4",),
            look=(DIAGNOSE_THERE,),
            explains=BROKEN_BY_OTHER_MEMBER if has_server else (),
        )
    yield from _check_gossip_udp(facts)


def _check_gossip_udp(facts: Facts) -> Iterator[Finding]:
    """Find members that answer gossip's probes only over TCP, because a firewall drops UDP."""
    log = facts.known(CONSUL_LOG) or {}
    for entry in log.get("entries", ()):
        message = entry["text"]
        match = re.search(r"Was able to connect to (\S+) .*probes failed", message)
        if not match or entry["count"] < MIN_UDP_PROBE_FAILURES:
            continue
        if recent_log_messages(facts, re.escape(message)):
            port = port_numbers.CONSUL_GOSSIP_PORT
            cause = f"gossip with {match[1]} passes over TCP but not over UDP, port {port}"
            yield warning(cause=cause, evidence=(message,))


# -- Autopilot


def _check_autopilot(facts: Facts) -> Iterator[Finding]:
    """Report from Consul's autopilot: unhealthy servers, no failure tolerance, too few voters."""
    if facts[SPEC].get("role") != "server":
        return
    leader_facts = quorum_facts(facts, "autopilot")
    if not leader_facts:
        return
    servers = leader_facts["autopilot"]["servers"]
    tolerance = leader_facts["autopilot"]["tolerance"]
    unhealthy = []
    for server in servers:
        if not server["is_healthy"] and not _is_not_yet_contacted(server):
            state = f"{server['serf']}, last contact {server['last_contact']}"
            unhealthy.append(f"{server['name']} ({state})")
    voter_names = [server["name"] for server in servers if server["is_voter"]]
    lost = json_records.parse(LostServers, leader_facts.get("lost_servers"))
    if lost is not None and lost.missing(voter_names):
        yield _lost_servers_finding(facts, lost, voter_names)
    voters = len(voter_names)
    if unhealthy:
        cause = f"unhealthy servers: {_join_sorted(unhealthy)}; {tolerance} more may fail"
    elif voters >= 3 and tolerance < 1:
        cause = f"none of the {voters} servers may fail now"
    elif 0 < voters < facts[SPEC].get("servers", 0):
        cause = f"raft has {voters} servers, the spec says {facts[SPEC]['servers']}"
    else:
        return
    yield warning(cause=cause, evidence=("GET /v1/operator/autopilot/health",))


def _lost_servers_finding(facts: Facts, lost: LostServers, voters: list[str]) -> Finding:
    cluster = facts[SPEC].get("cluster", "CLUSTER")
    forget = shell_command(
        "nodeagent", "consul", cluster, "kv", "delete", keys_of(cluster).lost_servers
    )
    return warning(
        cause=lost.describe(voters),
        evidence=(f"to continue with fewer servers, run on your computer: {forget}",),
        fix=tuple(
            safe(lost.add_command(cluster, name), place=LAPTOP, comment="for a new machine")
            for name in lost.missing(voters)
        ),
        is_persistent=True,
    )


def _is_not_yet_contacted(server: ServerHealth) -> bool:
    """Whether the leader, which may be new, has had no contact with this server yet."""
    return (server["serf"], server["last_contact"]) == ("alive", "-1ns")


# -- Versions


def _check_versions(facts: Facts) -> Iterator[Finding]:
    """Find nodes with different versions, which is normal only during an upgrade.

    Consul's patch releases do not count.
    """
    names: dict[str, list[str]] = {}  # of nodes, by the minor version of their Consul
    for member in alive_members(facts):
        if member["version"]:
            numbers = member["version"].split(".")
            minor_version = ".".join(numbers[:2])
            names.setdefault(minor_version, []).append(member["name"])
    if len(names) > 1:
        groups = [f"{version}: {_join_sorted(names[version], 2)}" for version in sorted(names)]
        cause = f"Consul's versions differ: {'; '.join(groups)}"
        yield warning(cause=cause, evidence=("GET /v1/agent/members: tag build",))
    yield from _check_agent_versions(facts)


def _check_agent_versions(facts: Facts) -> Iterator[Finding]:
    """Note different versions of nodeagent, as the nodes have registered them."""
    versions = {node["version"] for node in _registered_nodes(facts) if node["version"]}
    if len(versions) > 1:
        cause = f"nodeagent's versions differ: {_join_sorted(versions)}"
        evidence = "GET /v1/catalog/service/nodeagent: meta version"
        yield note(cause=cause, evidence=(evidence,))


# -- Members and Raft peers


def _all_members(facts: Facts) -> list[MemberFacts]:
    return consul_agent(facts).get("members") or []


def alive_members(facts: Facts) -> list[MemberFacts]:
    return [member for member in _all_members(facts) if member["status"] == "alive"]


def _own_member_address(facts: Facts) -> str:
    """Return this node's address according to Consul; "" if Consul did not give it."""
    return consul_self(facts).get("address", "")


def _other_alive_members(facts: Facts) -> list[MemberFacts]:
    own_address = _own_member_address(facts)
    return [member for member in alive_members(facts) if member["address"] != own_address]


def _alive_servers(facts: Facts) -> list[MemberFacts]:
    return [member for member in alive_members(facts) if member["is_server"]]


def _registered_nodes(facts: Facts) -> list[dict[str, str]]:
    """Return the nodes that the agents have registered in Consul's catalogue."""
    leader_facts = facts.known(CONSUL_QUORUM) or {}
    return leader_facts.get("nodes", [])


def consul_has_leader(facts: Facts) -> bool:
    return bool(consul_agent(facts).get("leader"))


def _raft_addresses(facts: Facts) -> list[str]:
    """Return the addresses of the Raft peers, without ports; [] before the cluster's bootstrap."""
    peers = consul_agent(facts).get("peers") or ()
    return [peer.rpartition(":")[0] for peer in peers]


def _join_sorted(items: Iterable[str], limit: int = 3) -> str:
    """Join items, sorted and without duplicates: `a, b, c and 2 more`."""
    return join_first(sorted(set(items)), limit)


def _join_members(members: Iterable[MemberFacts]) -> str:
    return _join_sorted(f"{member['name']} ({member['address']})" for member in members)


def _join_addresses(facts: Facts, addresses: Iterable[str]) -> str:
    return _join_sorted(_describe_address(facts, address) for address in addresses)


def _describe_address(facts: Facts, address: str) -> str:
    """Return `server1 (10.10.0.11)`, or only the address if its node's name is not known."""
    names = {member["address"]: member["name"] for member in _all_members(facts)}
    names |= consul_agent(facts).get("names") or {}
    if address not in names:
        return address
    return f"{names[address]} ({address})"


def _messages_about_absent_members(facts: Facts, pattern: str) -> list[str]:
    """Return recent log messages that match, except those about members that are alive by now.

    Consul logs nodes that could not join. Once such a node is alive, those lines no longer count.
    """
    alive: set[str] = set()
    for member in _other_alive_members(facts):
        alive |= {member["name"], member["address"]}
    messages = []
    for message in recent_log_messages(facts, pattern):
        addresses = IPV4_ADDRESS.findall(message)
        names = re.findall(r"Member '([^']+)'", message)
        if alive.isdisjoint(addresses + names):
            messages.append(message)
    return messages


def _other_addresses(facts: Facts, messages: Iterable[str]) -> list[str]:
    """Return all addresses in these messages that are not this node's."""
    own_addresses = {_own_member_address(facts), "127.0.0.1"}
    addresses: set[str] = set()
    for message in messages:
        addresses.update(IPV4_ADDRESS.findall(message))
    return sorted(addresses - own_addresses)


CHECKS = (
    post_startup_check(
        "consul.dc",
        "consul",
        "all nodes are in the same datacenter",
        _check_datacenter,
        REQUIRES_HTTP,
    ),
    post_startup_check(
        "consul.nodeid",
        "consul",
        "no two nodes have the same Consul node id",
        _check_node_id,
        REQUIRES_HTTP,
    ),
    post_startup_check(
        "consul.nodename",
        "consul",
        "no two nodes have the same name",
        _check_node_name,
        REQUIRES_HTTP,
    ),
    post_startup_check(
        "consul.gossip", "consul", "all nodes have the same gossip key", _check_gossip_key
    ),
    post_startup_check(
        "consul.split", "consul", "there is one cluster", _check_split, REQUIRES_TOKEN
    ),
    post_startup_check(
        "consul.bootstrap", "consul", "the cluster has started", _check_bootstrap, REQUIRES_TOKEN
    ),
    post_startup_check(
        "consul.quorum", "consul", "the cluster has a leader", _check_quorum, REQUIRES_TOKEN
    ),
    post_startup_check(
        "consul.elections",
        "consul",
        "the cluster keeps its leader",
        _check_elections,
        REQUIRES_TOKEN,
    ),
    post_startup_check(
        "consul.members", "consul", "all members are alive", _check_members, REQUIRES_TOKEN
    ),
    post_startup_check(
        "consul.autopilot", "consul", "all servers are healthy", _check_autopilot, REQUIRES_LEADER
    ),
    post_startup_check(
        "consul.version",
        "consul",
        "all nodes run the same versions",
        _check_versions,
        REQUIRES_HTTP,
    ),
)
