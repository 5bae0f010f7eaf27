"""Reads what this node's Consul agent says about itself and its cluster, over HTTP.

Without a leader Consul holds many requests for 7 s, longer than `diagnose` may take. So there are
two sources: `consul.agent` requests only what the agent answers by itself, and `consul.led` the
rest, if there is a leader.
"""

from __future__ import annotations

import contextlib
from typing import Any, TypedDict

from nodeagent.agent.steps import voters
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.query import HTTP, MAX_TEXT, query_consul
from nodeagent.diagnose.units.journal_and_process_facts import ProcessFacts, read_process
from nodeagent.machine.consul import responses as consul_responses
from nodeagent.machine.model import (
    CONTAINER_ID_PREFIX,
    NODE_SERVICE,
    JsonObject,
    is_node_service_id,
    service_id,
)
from nodeagent.shared.findings import Facts

_LOCAL_ADDRESSES = ("127.0.0.1", "0.0.0.0", "::", "::1")  # a listener on these gets local requests


class MemberFacts(TypedDict):
    """A member of the gossip pool."""

    name: str
    address: str
    status: str  # alive | leaving | left | failed
    is_server: bool
    id: str
    version: str
    expect: str  # how many servers it waits for before it bootstraps the cluster
    is_bootstrap: bool  # it would bootstrap a cluster alone


class RaftServerFacts(TypedDict):
    """A server in the Raft configuration."""

    id: str
    address: str
    is_voter: bool


class ConsulSelfFacts(TypedDict, total=False):
    """The local Consul agent's own configuration."""

    datacenter: str
    node_name: str
    server: bool
    address: str
    expect: int
    raft: list[RaftServerFacts]  # on a server


class ConsulAgentFacts(TypedDict, total=False):
    """What Consul answers without a leader; None for a request that has failed."""

    http: str  # `ok`, `foreign` (another program), or the connection error: `timeout`, `refused`, …
    listener: ProcessFacts  # the process that listens on the port, unless `http` is `ok`
    errors: dict[str, str]  # why there is no answer, by the keys below
    self: ConsulSelfFacts | None
    members: list[MemberFacts] | None
    leader: str
    peers: list[str] | None  # the Raft servers, each ip:port
    names: dict[str, str]  # of those servers by address, if there is no leader
    unit_age_s: float  # if there is no leader: since the state of Consul's unit last changed


class ServerHealth(TypedDict):
    name: str
    is_healthy: bool
    is_voter: bool
    last_contact: str
    serf: str


class Autopilot(TypedDict):
    tolerance: int  # how many servers may fail
    servers: list[ServerHealth]


class ConsulQuorumFacts(TypedDict, total=False):
    """What Consul answers where there is a leader; else empty."""

    token: str  # why it refuses this node's token; "" if it does not
    autopilot: Autopilot  # on a server
    services: dict[str, dict[str, str]]  # the agent's own, by id: `status` and `output` of checks
    containers: list[str]  # ids of the containers' services
    nodes: list[dict[str, str]]  # of the catalog: `name`, `cluster`, and nodeagent's `version`


def _read_agent(context: Context) -> ConsulAgentFacts:
    """If Consul does not respond or has no leader, also read how recently its unit changed.

    systemd is queried last, because a restart may have begun since the source `units` was read,
    and the unit is active for some time before Consul listens.
    """
    agent = _query_agent(context)
    if not agent.get("leader"):
        with contextlib.suppress(HostError, ValueError):
            show = ("show", "--value", "-p", "StateChangeTimestampMonotonic", paths.CONSUL_UNIT)
            changed_s = int(context.probes.run("systemctl", *show)) / 1e6
            agent["unit_age_s"] = context.probes.clock()["uptime_s"] - changed_s
    return agent


def _query_agent(context: Context) -> ConsulAgentFacts:
    failure = _connection_failure(context)
    if failure:
        return failure
    errors: dict[str, str] = {}

    def get(name: str, path: str, timeout_s: float = 0.3) -> Any:
        body, error = query_consul(context, path, "recovery", timeout_s)
        if error:
            errors[name] = error
        return body

    own = get("self", "agent/self")
    members = get("members", "agent/members")
    leader = get("leader", "status/leader", 0.5)  # a worker forwards it to a server
    # A worker would forward this request to the same server.
    peers = None if errors.get("leader") == "timeout" else get("peers", "status/peers")
    own_consul = _parse_agent_self(own) if own else None
    return {
        "http": "ok",
        "errors": errors,
        "self": own_consul,
        "members": None if members is None else [_parse_member(entry) for entry in members],
        "leader": leader or "",
        "peers": peers,
        "names": _voter_names(context, own_consul["raft"]) if own_consul and not leader else {},
    }


def _voter_names(context: Context, servers: list[RaftServerFacts]) -> dict[str, str]:
    """Return the Raft servers' names by address; gossip may no longer know all of them."""
    with contextlib.suppress(HostError, PermissionError):
        return voters.names_by_address(
            {server["id"]: server["address"] for server in servers},
            record=context.read_text(paths.VOTER_NAMES),
            gossip=context.read_text(paths.CONSUL_MEMBERS),
            members={},
        )
    return {}


def _connection_failure(context: Context) -> ConsulAgentFacts:
    """Request Consul's root page; return {} if it comes, else the error and the listening process.

    A request that times out is repeated, so that a busy machine is not taken for a hung Consul.
    """
    probes = context.probes
    listener: ProcessFacts = {}
    for timeout_s in (0.4, 0.3):
        began_s = probes.clock()["uptime_s"]
        ticks_before = listener.get("ticks", 0)
        try:
            page = probes.get(f"{HTTP}/", timeout_s=timeout_s).body
        except HostError as error:
            if error.cause != "timeout":
                return {"http": error.cause, "listener": {}}
            listener = _http_listener(context)
            continue
        if consul_responses.is_consul_page(str(page)):
            return {}
        return {"http": "foreign", "listener": _http_listener(context)}
    if listener:
        took_s = max(probes.clock()["uptime_s"] - began_s, 0.05)
        listener["busy_percent"] = round((listener["ticks"] - ticks_before) / took_s)
    return {"http": "timeout", "listener": listener}


def _http_listener(context: Context) -> ProcessFacts:
    """Return the process that gets local connections to Consul's HTTP port; {} if none does."""
    for listener in context.probes.listeners():
        is_http = (
            listener["protocol"] == "tcp" and listener["port"] == port_numbers.CONSUL_HTTP_PORT
        )
        if is_http and listener["address"] in _LOCAL_ADDRESSES:
            return {"program": listener["program"], **read_process(context, listener["pid"])}
    return {}


def _parse_agent_self(agent_self: JsonObject) -> ConsulSelfFacts:
    config = nested_object(agent_self, "Config")
    servers = consul_responses.raft_servers(consul_responses.raft_stats(agent_self))
    return {
        "datacenter": config.get("Datacenter", ""),
        "node_name": config.get("NodeName", ""),
        "server": bool(config.get("Server")),
        "address": nested_object(agent_self, "Member").get("Addr", ""),
        "expect": nested_object(agent_self, "DebugConfig").get("BootstrapExpect", 0),
        "raft": [
            RaftServerFacts(id=server.id, address=server.address, is_voter=server.is_voter)
            for server in servers
        ],
    }


def _parse_member(entry: JsonObject) -> MemberFacts:
    member = consul_responses.parse_member(entry)
    tags = nested_object(entry, "Tags")
    return {
        "name": member.name,
        "address": member.address,
        "status": consul_responses.member_status(entry),
        "is_server": member.server,
        "id": member.node_id,
        "version": member.version,
        "expect": tags.get("expect", ""),
        "is_bootstrap": tags.get("bootstrap") == "1",
    }


def _read_with_leader(context: Context) -> ConsulQuorumFacts:
    """Return nothing without a leader: Consul would hold these requests for 7 s."""
    leader, _ = query_consul(context, "status/leader")
    if not leader:
        return {}
    _, reason = query_consul(context, "acl/token/self")
    facts: ConsulQuorumFacts = {"token": reason}
    if reason == "timeout":
        return facts
    if context.spec is not None and context.spec.is_server:
        health, _ = query_consul(context, "operator/autopilot/health")
        if isinstance(health, dict):
            servers = [_parse_server_health(server) for server in health.get("Servers") or ()]
            facts["autopilot"] = {"tolerance": health["FailureTolerance"], "servers": servers}
    services, reason = query_consul(context, "agent/services")
    checks, _ = query_consul(context, "agent/checks")
    if not reason:
        facts["services"] = _own_service_checks(services, checks or {})
        facts["containers"] = [id_ for id_ in services if id_.startswith(CONTAINER_ID_PREFIX)]
    nodes, _ = query_consul(context, f"catalog/service/{NODE_SERVICE}")
    if isinstance(nodes, list):
        own_id = service_id(NODE_SERVICE)  # any worker can register more of this name, anywhere
        own = [node for node in nodes if node["ServiceID"] == own_id]
        facts["nodes"] = [_parse_node(node) for node in own]
    return facts


def _own_service_checks(services: JsonObject, checks: JsonObject) -> dict[str, dict[str, str]]:
    """Return the check of each service that the agent has registered on this node, by its id."""
    checks_by_service = {check["ServiceID"]: check for check in checks.values()}
    states = {}
    for id_ in services:
        if not is_node_service_id(id_):
            continue
        check = checks_by_service.get(id_, {})
        output = check.get("Output", "")
        states[id_] = {
            "status": check.get("Status", ""),
            "output": output[:MAX_TEXT],
        }
    return states


def _parse_node(entry: JsonObject) -> dict[str, str]:
    """Return a node of the catalog, with the cluster and version that its agent has registered."""
    meta = nested_object(entry, "ServiceMeta")
    return {
        "name": entry["Node"],
        "cluster": meta.get("cluster", ""),
        "version": meta.get("version", ""),
    }


def _parse_server_health(server: JsonObject) -> ServerHealth:
    return {
        "name": server.get("Name", ""),
        "is_healthy": bool(server.get("Healthy")),
        "is_voter": bool(server.get("Voter")),
        "last_contact": server.get("LastContact", ""),
        "serf": server.get("SerfStatus", ""),
    }


CONSUL_AGENT = FactSource("consul.agent", _read_agent)
CONSUL_QUORUM = FactSource("consul.led", _read_with_leader)


def consul_agent(facts: Facts) -> ConsulAgentFacts:
    """Return what the local Consul agent answers; {} if nothing.

    Raises NotKnownError if it could not be queried.
    """
    return facts[CONSUL_AGENT] or {}


def consul_self(facts: Facts) -> ConsulSelfFacts:
    """Return the local Consul's name, address, datacenter and Raft state; {} if it gave none.

    Raises NotKnownError if it could not be queried.
    """
    return consul_agent(facts).get("self") or {}


def is_consul_down(facts: Facts) -> bool:
    """Whether the local Consul does not answer on its HTTP port."""
    agent = facts.known(CONSUL_AGENT) or {}
    return agent.get("http") != "ok"


def request_error(facts: Facts, request: str) -> str:
    """Return the error of one request of the source `consul.agent`, such as `self`; or ""."""
    return consul_agent(facts).get("errors", {}).get(request, "")
