"""Consul's cluster as this node sees it: who is there, who leads, who knows whom.

Three lists of servers are compared, and where they differ is the trouble: the spec's (`join`,
`servers`), gossip's (the members that are alive) and raft's (those with a vote, dead or alive).
Raft needs a majority of its own list to elect a leader.

What another node does wrong is only a warning here as long as there is a leader. Consul's log tells
of nodes that could not join; once such a node is alive in gossip, its old lines no longer count.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.checks.consul_common import (
    ADDRESS,
    CONSEQUENCES,
    RECOVER,
    RETRIED_S,
    agent_of,
    blame,
    blame_port_holder,
    is_down,
    is_electing,
    own_of,
    ports_taken,
    recent_messages,
    refusal_of,
    remark,
    severity_of_other_node,
)
from nodeagent.diagnose.facts.consul import CONSUL_LOG
from nodeagent.diagnose.facts.consul_cluster import (
    CONSUL_DNS,
    CONSUL_LED,
    Member,
    OwnConsul,
    RaftRow,
    ServerHealth,
)
from nodeagent.diagnose.facts.preconditions import CLOCK, SPEC
from nodeagent.diagnose.findings import Facts, Finding, settling
from nodeagent.diagnose.step_findings import find_step, step_finding, step_findings, wake_agent
from nodeagent.machine.consul_api import WRONG_GOSSIP_KEY, majority
from nodeagent.machine.model import SERVICE_ID_PREFIX
from nodeagent.steps.consul import node_registration

OFTEN = 5  # times within what is left of the log: one may be due to a busy machine
DIAGNOSE_THERE = "nodeagent diagnose  # on each of them"


# -- who is there


def _members(facts: Facts) -> list[Member]:
    return agent_of(facts).get("members") or []


def _living(facts: Facts) -> list[Member]:
    return [member for member in _members(facts) if member["status"] == "alive"]


def _own_address(facts: Facts) -> str:
    """This node's address, as Consul has it; "" where Consul says nothing of itself."""
    return own_of(facts).get("address", "")


def _living_others(facts: Facts) -> list[Member]:
    own_address = _own_address(facts)
    return [member for member in _living(facts) if member["address"] != own_address]


def _living_servers(facts: Facts) -> list[Member]:
    return [member for member in _living(facts) if member["is_server"]]


def _registered_nodes(facts: Facts) -> list[dict[str, str]]:
    led = facts.known(CONSUL_LED) or {}
    return led.get("nodes", [])


def _is_led(facts: Facts) -> bool:
    return bool(agent_of(facts).get("leader"))


def _raft_addresses(facts: Facts) -> list[str]:
    """Addresses of raft's servers, without their ports; [] before the cluster has started."""
    peers = agent_of(facts).get("peers") or ()
    return [peer.rpartition(":")[0] for peer in peers]


def _missing_addresses(facts: Facts) -> list[str]:
    """Addresses at which the spec has servers, and nobody is alive."""
    known = {member["address"] for member in _living(facts)}
    known.add(_own_address(facts))
    places = facts[SPEC].get("join") or ()
    addresses = filter(ADDRESS.fullmatch, places)  # without names
    return [address for address in addresses if address not in known]


# -- how they are named in a sentence


def _list(words: Iterable[str], most: int = 3) -> str:
    """Join words in order, without repetitions; `a, b, c and 2 more`."""
    unique = sorted(set(words))
    rest = len(unique) - most
    names = ", ".join(unique[:most])
    return f"{names} and {rest} more" if rest > 0 else names


def _list_places(rows: Iterable[Member]) -> str:
    return _list(f"{row['name']} ({row['address']})" for row in rows)


def _list_addresses(facts: Facts, addresses: Iterable[str]) -> str:
    return _list(_place(facts, address) for address in addresses)


def _place(facts: Facts, address: str) -> str:
    """An address with the name of whoever has it, if that is known."""
    names = {member["address"]: member["name"] for member in _members(facts)}
    names |= agent_of(facts).get("names") or {}
    if address not in names:
        return address
    return f"{names[address]} ({address})"


# -- what Consul's log says of others


def _unsettled_messages(facts: Facts, pattern: str) -> list[str]:
    """Messages about others, but for those who are alive in gossip by now."""
    alive: set[str] = set()
    for member in _living_others(facts):
        alive |= {member["name"], member["address"]}
    messages = []
    for message in recent_messages(facts, pattern):
        addresses = ADDRESS.findall(message)
        names = re.findall(r"Member '([^']+)'", message)
        if alive.isdisjoint(addresses + names):
            messages.append(message)
    return messages


def _other_addresses(facts: Facts, messages: Iterable[str]) -> list[str]:
    """All addresses in these messages that are not this node's."""
    own_addresses = {_own_address(facts), "127.0.0.1"}
    addresses: set[str] = set()
    for message in messages:
        addresses.update(ADDRESS.findall(message))
    return sorted(addresses - own_addresses)


# -- consul.dc, consul.nodeid, consul.nodename: nodes that refuse each other


def _datacenter(facts: Facts) -> Iterator[Finding]:
    """Nodes that this one has met in gossip are in another datacenter."""
    messages = _unsettled_messages(facts, "part of wrong datacenter")
    strangers = set()
    for message in messages:
        match = re.search(r"Member '([^']+)' part of wrong datacenter '([^']+)'", message)
        if match:
            strangers.add(f"{match[1]} (datacenter {match[2]!r})")
    if strangers:
        own = own_of(facts).get("datacenter") or facts[SPEC].get("datacenter")
        yield blame(
            f"this node is in datacenter {own!r}, not that of {_list(strangers, 2)}",
            messages[-1],
            fix=f"grep datacenter {paths.SPEC}  # and there",
            severity=severity_of_other_node(facts),
        )


def _node_id(facts: Facts) -> Iterator[Finding]:
    """Two nodes have one id, so the second cannot join, and may keep others from joining.

    Consul logs the conflict on nodes that refuse the other; gossip may have both all the same.
    """
    messages = _unsettled_messages(facts, "conflicting node ID")
    if not messages:
        yield from _twins(facts)
        return
    message = messages[-1]
    name = "another"
    is_own = True
    match = re.search(r"Member '([^']+)' has conflicting node ID '[^']+'( with this)?", message)
    if match:
        name = match[1]
        is_own = bool(match[2])
    holder = "this node" if is_own else "another member"
    yield blame(
        f"{name} has the Consul node id of {holder}: a copied disk",
        message,
        fix=f"cat {paths.CONSUL_DATA}/node-id {paths.MACHINE_ID}  # here and there",
        severity="fail" if is_own else severity_of_other_node(facts),
    )


def _twins(facts: Facts) -> Iterator[Finding]:
    """Members with one node id, as gossip has them."""
    members = _living(facts)
    ids = [member["id"] for member in members if member["id"]]
    twins = [member for member in members if ids.count(member["id"]) > 1]
    if twins:
        cause = f"members have the same Consul node id, from a copied disk: {_list_places(twins)}"
        severity = severity_of_other_node(facts)
        yield blame(cause, "GET /v1/agent/members: tag id", severity=severity)


def _node_name(facts: Facts) -> Iterator[Finding]:
    """Two machines have one name, so each takes the other's place in the catalogue.

    Consul words it in two ways: for its own name, and for that of two others.
    """
    name = own_of(facts).get("node_name") or "this node"
    conflicts = recent_messages(facts, "Node name conflicts with another node")
    if conflicts:
        addresses = _other_addresses(facts, conflicts[-1:])
        cause = f"another machine is called {name} too: {_list(addresses)}"
        yield blame(cause, conflicts[-1], fix="hostnamectl  # here and there")
        return
    conflicts = recent_messages(facts, "Name conflict for|Conflicting address for")
    if conflicts:
        addresses = ADDRESS.findall(conflicts[-1])
        yield blame(
            f"two machines have the same name: {_list(addresses)}",
            conflicts[-1],
            fix="hostnamectl  # there",
            severity=severity_of_other_node(facts),
        )


# -- consul.gossip


def _gossip(facts: Facts) -> Iterator[Finding]:
    """Nodes with different gossip keys, who do not see each other: only the log tells of them.

    A keyring without this node's own key blocks the step `secrets`.
    """
    wrong_keyring = step_finding(facts, "secrets", ("other-gossip-key",), CONSEQUENCES)
    if wrong_keyring:
        yield wrong_keyring
        return
    if is_down(facts):
        return
    messages = _unsettled_messages(facts, rf"{WRONG_GOSSIP_KEY}|emote state is (not )?enc")
    strangers = _list_addresses(facts, _other_addresses(facts, messages))
    if not strangers:
        return
    neighbours = len(_living_others(facts))
    company = f" and {neighbours} others" if neighbours else ""
    is_only_server = _is_led(facts) and len(_raft_addresses(facts)) == 1
    # A server by itself hears those that are odd; a node that sees nobody is odd itself.
    is_odd = not neighbours and not is_only_server
    if is_odd:
        cause = f"this node's gossip key is not that of {strangers}"
    elif "not encrypted" in messages[-1]:
        cause = f"{strangers} does not encrypt gossip, this node{company} does"
    else:
        cause = f"{strangers}: another gossip key than this node{company}"
    yield blame(
        cause,
        messages[-1],
        paths.CONSUL_KEYS,
        fix=f"sha256sum {paths.SECRETS}  # on servers, here and there",
        severity="fail" if is_odd else severity_of_other_node(facts),
    )


# -- consul.split


def _split(facts: Facts) -> Iterator[Finding]:
    """Two clusters have met, or servers are in gossip and not in raft: each has its own data."""
    servers = _living_servers(facts)
    raft = f"GET /v1/status/peers: {_list(agent_of(facts).get('peers') or [])}"
    fix = "nodeagent recover --rejoin  # shows what it would do"
    alone = [server for server in servers if server["is_bootstrap"]]
    voters = set(_raft_addresses(facts))
    strangers = [server for server in servers if server["address"] not in voters]
    if len(alone) > 1:
        cause = f"two clusters have met, each with its own leader: {_list_places(alone)}"
        yield blame(cause, raft, "GET /v1/agent/members: tag bootstrap", fix=fix)
    elif _is_led(facts) and voters and strangers:
        cause = f"servers in gossip that are not among raft's {len(voters)}: "
        cause += _list_places(strangers)
        own_address = _own_address(facts)
        if any(stranger["address"] == own_address for stranger in strangers):
            yield blame(cause, raft, fix=fix, confidence="likely")
        else:
            yield blame(cause, raft, severity="warn", confidence="likely")
    yield from _other_clusters(facts)


def _other_clusters(facts: Facts) -> Iterator[Finding]:
    """Nodes of another cluster's spec that have come into this Consul."""
    cluster = facts[SPEC].get("cluster")
    nodes = _registered_nodes(facts)
    strangers = {
        f"{node['name']} ({node['cluster']})" for node in nodes if node["cluster"] != cluster
    }
    if strangers:
        cause = f"this node belongs to cluster {cluster!r}, but its Consul has others: "
        cause += _list(strangers)
        yield remark(cause, "GET /v1/catalog/service/nodeagent: meta cluster")


# -- consul.bootstrap and consul.quorum: why there is no leader


def _bootstrap(facts: Facts) -> Iterator[Finding]:
    """A server's view of a cluster that has never had a leader: raft knows nobody."""
    agent = agent_of(facts)
    own = own_of(facts)
    if not own.get("server"):
        return
    if agent["leader"] or agent.get("peers") != []:
        return
    servers = _living_servers(facts)
    expected = own.get("expect")
    if not expected:
        expected = facts[SPEC].get("servers") or 1
    different_counts = {server["expect"] for server in servers if server["expect"]}
    if len(different_counts) > 1:
        counts = [f"{server['name']}: {server['expect']}" for server in servers]
        cause = "the servers expect different numbers of servers, so the cluster cannot start: "
        cause += _list(counts, 5)
    elif len(servers) < expected:
        cause = f"the cluster has never started: {len(servers)} of {expected} servers are here"
        missing = _missing_addresses(facts)
        if missing:
            cause += f", not seen: {_list_addresses(facts, missing)}"
    else:
        cause = f"the cluster has never started, though all {len(servers)} servers see each other"
    yield blame(cause, "GET /v1/status/peers: []", fix=DIAGNOSE_THERE)


def _quorum(facts: Facts) -> Iterator[Finding]:
    """A cluster that has begun has no leader.

    Only servers know raft's list. An empty one is the business of consul.bootstrap.
    """
    own = own_of(facts)
    if agent_of(facts)["leader"] or not own:
        return
    if not own.get("server"):
        yield _no_leader_for_worker(facts)
    elif _raft_addresses(facts):
        yield _lost_quorum(facts, own)


def _no_leader_for_worker(facts: Facts) -> Finding:
    """A worker knows of servers by gossip alone, and passes its questions on to one of them."""
    reason = refusal_of(facts, "leader") or "none"
    living_servers = _living_servers(facts)
    servers = [member for member in _members(facts) if member["is_server"]]
    failed = [server["address"] for server in servers if server["status"] != "alive"]
    if living_servers:
        cause = "the servers have no leader, or do not answer this worker: "
        cause += _list_places(living_servers)
        if failed:
            cause += f"; failed: {_list_addresses(facts, failed)}"
    else:
        missing = failed + _missing_addresses(facts)
        cause = "this worker sees no server alive: "
        cause += _list_addresses(facts, missing) or "it knows none"
    may_pass = bool(living_servers) and is_electing(facts)
    return blame(cause, f"GET /v1/status/leader: {reason}", fix=DIAGNOSE_THERE, may_pass=may_pass)


def _lost_quorum(facts: Facts, own: OwnConsul) -> Finding:
    """A server's view of a cluster that had a leader once.

    Raft's list tells who votes. A voter that is alive in gossip may still not answer raft's calls.
    """
    peers = _raft_addresses(facts)
    raft = own.get("raft") or []
    without_vote = {server["address"] for server in raft if not server["is_voter"]}
    voters = [peer for peer in peers if peer not in without_vote]
    servers = _living_servers(facts)
    living = {server["address"] for server in servers}
    silent, silence = _silent_servers(facts)
    answering = living - silent
    answering.add(own["address"])
    missing = [voter for voter in voters if voter not in answering]
    alive = len(voters) - len(missing)
    moved = _moved_servers(servers, raft)
    # A server that has just started has met nobody yet, and the log tells of calls that are over.
    gone = {member["address"] for member in _members(facts) if member["status"] != "alive"}
    may_elect = len(set(voters) - gone) >= majority(len(voters))
    if moved:
        cause = f"quorum is lost because servers' addresses have changed: {_list(moved, 2)}"
    elif own["address"] not in peers:
        cause = f"this server ({own['address']}) is not one of raft's: {_list(peers)}"
    elif alive < majority(len(voters)):
        cause = f"quorum is lost: {alive} of {len(voters)} servers answer, missing: "
        cause += _list_addresses(facts, missing)
    else:
        cause = f"{alive} of {len(voters)} servers see each other and elect no leader"
    return blame(
        cause,
        f"GET /v1/status/peers: {_list(peers, 7)}",
        f"GET /v1/agent/members: alive {_list(living, 7)}",
        f"raft's calls to {_list(silent)}: {silence}" if silent else "",
        "start those that are missing: nothing else is needed if they have kept their disks",
        fix=_way_out(facts),
        confidence="proved" if missing or moved else "likely",
        may_pass=may_elect and not moved and is_electing(facts),
    )


def _moved_servers(servers: list[Member], raft: list[RaftRow]) -> set[str]:
    """Servers that raft knows at another address than they have now, by their node ids."""
    former_addresses = {server["id"]: server["address"] for server in raft}
    moved = set()
    for server in servers:
        address = server["address"]
        former_address = former_addresses.get(server["id"], address)
        if former_address != address:
            moved.add(f"{server['name']} from {former_address} to {address}")
    return moved


def _silent_servers(facts: Facts) -> tuple[set[str], str]:
    """Servers whose port 8300 does not answer raft, which knows before gossip does; and why."""
    pattern = r"failed to (make requestVote RPC|appendEntries|heartbeat)"
    messages = recent_messages(facts, pattern, RETRIED_S)
    reason = ""
    for message in messages:
        error = re.search(r'error="?(.*)', message)
        if error:
            innermost_error = error[1].rpartition(": ")[2]
            reason = innermost_error.strip('"')
    silent = set(_other_addresses(facts, messages))
    return silent, reason


def _way_out(facts: Facts) -> str:
    """To recover is offered once the agent offers it, too."""
    if find_step(facts, "quorum").get("code") == "quorum-lost-for-good":
        return RECOVER
    return DIAGNOSE_THERE


# -- consul.elections

# raft's words for a server that has not heard its leader in time, there and on the others. Each
# start of a server's Consul begins with an election, too, without a last leader.
CALLS_ELECTION = (
    r"heartbeat timeout reached, starting election: last-leader\S*=\d"
    r"|rejecting vote request since we have a leader"
)
ELECTIONS = 5  # in so short a time are no accident
ELECTIONS_S = 600
#: A server that has no leader, as at a new address or while it leaves, asks for votes every second
#: or two. Requests that follow each other so closely are no elections of their own.
REPEATED_WITHIN_S = 5
OVER_AFTER_S = 30  # without another such request


def _are_repetitions_that_ended(times: Sequence[float], now: float) -> bool:
    shortest_gap_s = min(later - earlier for earlier, later in itertools.pairwise(times))
    return shortest_gap_s < REPEATED_WITHIN_S and now - times[-1] > OVER_AFTER_S


def _elections(facts: Facts) -> Iterator[Finding]:
    """One server calls for elections again and again: each is a pause for the whole cluster."""
    log = facts.known(CONSUL_LOG) or {}
    for entry in log.get("entries", ()):
        message = entry["text"]
        times = entry.get("times", ())
        since = facts[CLOCK]["now"] - ELECTIONS_S
        if not re.search(CALLS_ELECTION, message) or len(times) < ELECTIONS or times[0] < since:
            continue
        if _are_repetitions_that_ended(times, facts[CLOCK]["now"]):
            continue
        caller = re.search(rf"from=({ADDRESS.pattern})", message)
        name = "this server"
        fix = "top  # is this machine too busy?"
        if caller:
            name = _place(facts, caller[1])
            fix = DIAGNOSE_THERE
        cause = f"{name} calls for elections again and again: it hears the leader too late"
        reason = "its machine is too slow, or the network drops packets"
        yield remark(cause, message, reason, fix=fix)


# -- consul.members, consul.autopilot, consul.version


def _failed_members(facts: Facts) -> Iterator[Finding]:
    """Members that gossip has lost, and members that it reaches by TCP alone.

    One whose address has a living member was renamed.
    """
    members = _members(facts)
    living_addresses = {member["address"] for member in _living(facts)}
    failed = [
        member
        for member in members
        if member["status"] == "failed" and member["address"] not in living_addresses
    ]
    if failed:
        has_server = any(member["is_server"] for member in failed)
        yield blame(
            f"{len(failed)} of {len(members)} members failed: {_list_places(failed)}",
            "GET /v1/agent/members: status 4",
            fix=DIAGNOSE_THERE,
            severity="warn",
            explains=("consul.autopilot",) if has_server else (),
        )
    yield from _lost_udp(facts)


def _lost_udp(facts: Facts) -> Iterator[Finding]:
    """Members that answer gossip's probes by TCP alone: a firewall lets no UDP through."""
    log = facts.known(CONSUL_LOG) or {}
    for entry in log.get("entries", ()):
        message = entry["text"]
        match = re.search(r"Was able to connect to (\S+) .*probes failed", message)
        if not match or entry["count"] < OFTEN:
            continue
        if recent_messages(facts, re.escape(message)):
            port = paths.CONSUL_GOSSIP_PORT
            cause = f"gossip with {match[1]} passes over TCP but not over UDP, port {port}"
            yield remark(cause, message)


def _autopilot(facts: Facts) -> Iterator[Finding]:
    """Consul's own view of its servers: unhealthy ones, none to spare, or too few."""
    led = facts.known(CONSUL_LED) or {}
    if "autopilot" not in led:  # as on a worker
        return
    servers = led["autopilot"]["servers"]
    tolerance = led["autopilot"]["tolerance"]
    unhealthy = []
    for server in servers:
        if not server["is_healthy"] and not _is_unseen(server):
            state = f"{server['serf']}, last contact {server['last_contact']}"
            unhealthy.append(f"{server['name']} ({state})")
    voters = len([server for server in servers if server["is_voter"]])
    if unhealthy:
        cause = f"unhealthy servers: {_list(unhealthy)}; {tolerance} more may fail"
    elif voters >= 3 and tolerance < 1:
        cause = f"none of the {voters} servers may fail now"
    elif 0 < voters < facts[SPEC].get("servers", 0):
        cause = f"raft has {voters} servers, the spec says {facts[SPEC]['servers']}"
    else:
        return
    yield remark(cause, "GET /v1/operator/autopilot/health")


def _is_unseen(server: ServerHealth) -> bool:
    """Whether the leader, which may be new, has not looked at this server yet."""
    return (server["serf"], server["last_contact"]) == ("alive", "-1ns")


def _version(facts: Facts) -> Iterator[Finding]:
    """Nodes run different versions, as they do for a while in every upgrade.

    Patches of Consul do not count.
    """
    names: dict[str, list[str]] = {}  # of nodes, by the minor version of their Consul
    for member in _living(facts):
        if member["version"]:
            numbers = member["version"].split(".")
            minor_version = ".".join(numbers[:2])
            names.setdefault(minor_version, []).append(member["name"])
    if len(names) > 1:
        groups = [f"{version}: {_list(names[version], 2)}" for version in sorted(names)]
        cause = f"Consul's versions differ: {'; '.join(groups)}"
        yield remark(cause, "GET /v1/agent/members: tag build")
    yield from _agent_versions(facts)


def _agent_versions(facts: Facts) -> Iterator[Finding]:
    """Versions of nodeagent, as the nodes have registered them."""
    versions = {node["version"] for node in _registered_nodes(facts) if node["version"]}
    if len(versions) > 1:
        cause = f"nodeagent's versions differ: {_list(versions)}"
        evidence = "GET /v1/catalog/service/nodeagent: meta version"
        yield blame(cause, evidence, severity="info")


# -- consul.dns and consul.services


def _dns(facts: Facts) -> Iterator[Finding]:
    """Consul's DNS names no servers, though there is a leader.

    Before the first leader it cannot, so that is no finding here.
    """
    if paths.CONSUL_DNS_PORT in ports_taken(facts):
        yield blame_port_holder(facts, paths.CONSUL_DNS_PORT)
    if is_down(facts) or not _is_led(facts):
        return
    dns = facts[CONSUL_DNS]
    answer = dns["answer"]
    if re.match(r"\d+ \d+ \d+ ", answer):  # an SRV record: priority, weight, port, target
        return
    says = f"says {answer}"
    if answer == "NXDOMAIN":
        says = "knows no servers: the anonymous token may not see them"
    elif not answer:
        says = "names no servers"
    port = dns["place"].rpartition(":")[2]
    yield blame(
        f"Consul's DNS on {dns['place']} {says}",
        f"SRV {dns['name']}: {answer or 'no records'}",
        fix=(f"ss -lnup 'sport = :{port}'", wake_agent(facts)),
        explains=("eng.dns",),
    )


def _services(facts: Facts) -> Iterator[Finding]:
    """The agent has not registered what this node offers, or its check fails."""
    yield from step_findings(facts, "services")
    led = facts.known(CONSUL_LED) or {}
    for id_, state in led.get("services", {}).items():
        if state["status"] != "critical" or not state["output"]:  # it was not looked at yet
            continue
        output = state["output"]
        name = id_.removeprefix(SERVICE_ID_PREFIX)
        if "TTL expired" in output:
            reason = "the agent has not renewed its check in time"
        elif name in node_registration.VOUCHED:
            continue  # these are the agent's own words, which are the business of ag.status
        elif _is_answered_again(facts, output):
            continue
        else:
            reason = output
        cause = f"{name} of this node is critical in Consul: {reason}".rstrip(".")
        is_of_engine = f":{paths.SWARM_MANAGER_PORT}: " in output
        is_starting = is_of_engine and not facts.is_active(paths.ENGINE_UNIT)  # or unit.docker says
        yield replace(remark(cause, output, fix="nodeagent status"), may_pass=is_starting)


def _is_answered_again(facts: Facts, output: str) -> bool:
    """Whether somebody listens by now at the port that a check could not reach.

    Consul tries it every 10 s, and keeps what it saw until then.
    """
    ports = re.findall(r"dial tcp \S+:(\d+): connect: connection refused", output)
    listeners = facts.get("net.ports") or ()
    return any(str(listener["port"]) in ports for listener in listeners)


# What a check needs to be judged at all: an answer, one to our token, and a leader.
ANSWERS = ("consul.http",)
KNOWS_TOKEN = (*ANSWERS, "consul.acl")
LED = (*KNOWS_TOKEN, "consul.bootstrap", "consul.quorum")
CHECKS = tuple(
    settling(f"consul.{name}", "consul", about, judge, needs)
    for name, about, judge, needs in (
        ("dc", "all nodes are in the same datacenter", _datacenter, ANSWERS),
        ("nodeid", "no two nodes have the same Consul node id", _node_id, ANSWERS),
        ("nodename", "no two nodes have the same name", _node_name, ANSWERS),
        ("gossip", "all nodes have the same gossip key", _gossip, ()),
        ("split", "there is one cluster", _split, KNOWS_TOKEN),
        ("bootstrap", "the cluster has started", _bootstrap, KNOWS_TOKEN),
        ("quorum", "the cluster has a leader", _quorum, KNOWS_TOKEN),
        ("elections", "the cluster keeps its leader", _elections, KNOWS_TOKEN),
        ("members", "all members are alive", _failed_members, KNOWS_TOKEN),
        ("autopilot", "all servers are healthy", _autopilot, LED),
        ("version", "all nodes run the same versions", _version, ANSWERS),
        ("dns", "Consul's DNS knows its servers", _dns, ()),
        ("services", "Consul lists this node and its services", _services, LED),
    )
)
