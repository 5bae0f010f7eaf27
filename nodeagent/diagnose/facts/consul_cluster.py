"""Consul's cluster, as the Consul on this node tells it over HTTP and DNS.

Without a leader Consul holds many calls for 7 s, longer than `diagnose` may take. So there are two
sources: `consul.agent` asks only what Consul answers by itself, and `consul.led` the rest, once
there is a leader. `consul.dns` and `consul.ingress` tell whether programs reach this Consul at all.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any, TypedDict

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source, as_json, as_object
from nodeagent.diagnose.facts.units import Process, process
from nodeagent.errors import HostError
from nodeagent.machine import consul_api
from nodeagent.machine.consul_api import dns_place, section
from nodeagent.machine.model import (
    CONTAINER_ID_PREFIX,
    NODE_SERVICE,
    JsonObject,
    is_own_service,
    service_id,
)
from nodeagent.machine.probe_protocol import Probes
from nodeagent.steps.consul import voter_names

HTTP = f"http://127.0.0.1:{paths.CONSUL_HTTP_PORT}"
_MAX_TEXT = 160  # characters of an error or of a check's output
_LOCAL_ADDRESSES = ("127.0.0.1", "0.0.0.0", "::", "::1")  # who listens there gets local calls


class Member(TypedDict):
    """A node, as gossip has it."""

    name: str
    address: str
    status: str  # alive | leaving | left | failed
    is_server: bool
    id: str
    version: str
    expect: str  # how many servers it waits for before the cluster begins
    is_bootstrap: bool  # it would begin a cluster alone


class RaftRow(TypedDict):
    id: str
    address: str
    is_voter: bool


class OwnConsul(TypedDict, total=False):
    """What Consul says of itself."""

    datacenter: str
    node_name: str
    server: bool
    address: str
    expect: int
    raft: list[RaftRow]  # on a server


class ConsulAgent(TypedDict, total=False):
    """What Consul answers without a leader; None for a question that it has not answered."""

    http: str  # `ok`, `foreign` (another program), or why nobody answers: `timeout`, `refused`, …
    listener: Process  # who has the port, where it is not `ok`
    errors: dict[str, str]  # why there is no answer, by the keys below
    self: OwnConsul | None
    members: list[Member] | None
    leader: str
    peers: list[str] | None  # raft's servers, each ip:port
    names: dict[str, str]  # of these by address, where there is no leader
    unit_age_s: float  # likewise: since its unit last began to start or stop, or ended that


class ServerHealth(TypedDict):
    name: str
    is_healthy: bool
    is_voter: bool
    last_contact: str
    serf: str


class Autopilot(TypedDict):
    tolerance: int  # how many servers may fail
    servers: list[ServerHealth]


class ConsulLed(TypedDict, total=False):
    """What Consul answers where there is a leader; else empty."""

    token: str  # why it refuses this node's token; "" if it does not
    autopilot: Autopilot  # on a server
    services: dict[str, dict[str, str]]  # the agent's own, by id: `status` and `output` of checks
    containers: list[str]  # ids of the containers' services
    nodes: list[dict[str, str]]  # of the catalogue: `name`, `cluster`, and nodeagent's `version`


class Asker:
    """Consul's HTTP with the tokens of this node's agent.

    It reads the tokens only once it has seen a Consul there: nobody else is shown one.
    """

    def __init__(self, probes: Probes) -> None:
        self._probes = probes
        self._tokens: JsonObject | None = None  # until Consul has been seen

    def _greet(self) -> str:
        """Return why nothing is to be asked; without its token, Consul would refuse the node."""
        try:
            page = self._probes.get(f"{HTTP}/").body
        except HostError as error:
            return error.cause
        if not consul_api.is_consul_page(str(page)):
            return "not Consul"
        self._tokens = as_object(self._probes.read(str(paths.CONSUL_TOKENS)))
        return ""

    def ask(self, path: str, token: str = "token", timeout_s: float = 0.3) -> tuple[Any, str]:
        """What it answers; else None and why: `timeout`, `refused`, `403 ACL not found`, …."""
        silence = self._greet() if self._tokens is None else ""
        if self._tokens is None:
            return None, silence
        secret = str(self._tokens.get(token) or "")
        headers = {"X-Consul-Token": secret} if secret else {}
        try:
            answer = self._probes.get(f"{HTTP}/v1/{path}", headers, timeout_s)
        except HostError as error:
            return None, error.cause
        body = answer.body
        if answer.status == 200:
            return body, ""
        if answer.status == 429:  # the autopilot's way to say that something is unhealthy, as text
            if isinstance(body, str):
                body = as_json(body)
            return body, ""
        reason = str(body).strip()
        return None, f"{answer.status} {reason[:_MAX_TEXT]}"


# -- consul.agent: what needs no leader


def _agent(context: Context) -> ConsulAgent:
    """Where Consul is silent or has no leader, systemd is asked again, and only now.

    A restart may have begun since the source `units` was read, and the unit is active some time
    before Consul listens.
    """
    agent = _answers(context)
    if not agent.get("leader"):
        with contextlib.suppress(HostError, ValueError):
            question = ("show", "--value", "-p", "StateChangeTimestampMonotonic", paths.CONSUL_UNIT)
            changed_s = int(context.probes.run("systemctl", *question)) / 1e6
            agent["unit_age_s"] = context.probes.clock()["uptime_s"] - changed_s
    return agent


def _answers(context: Context) -> ConsulAgent:
    silence = _why_no_consul(context)
    if silence:
        return silence
    asker = Asker(context.probes)
    errors: dict[str, str] = {}

    def ask(name: str, path: str, timeout_s: float = 0.3) -> Any:
        answer, error = asker.ask(path, "recovery", timeout_s)
        if error:
            errors[name] = error
        return answer

    own = ask("self", "agent/self")
    members = ask("members", "agent/members")
    leader = ask("leader", "status/leader", 0.5)  # a worker asks a server
    # A worker would ask the same server for its peers.
    peers = None if errors.get("leader") == "timeout" else ask("peers", "status/peers")
    own_consul = _own_consul(own) if own else None
    return {
        "http": "ok",
        "errors": errors,
        "self": own_consul,
        "members": None if members is None else [_member(entry) for entry in members],
        "leader": leader or "",
        "peers": peers,
        "names": _voter_names(context, own_consul["raft"]) if own_consul and not leader else {},
    }


def _voter_names(context: Context, servers: list[RaftRow]) -> dict[str, str]:
    """Names of raft's servers by address: gossip may not know all of them any more."""
    with contextlib.suppress(HostError, PermissionError):
        return voter_names.by_address(
            {server["id"]: server["address"] for server in servers},
            record=context.text(paths.VOTER_NAMES),
            gossip=context.text(paths.CONSUL_MEMBERS),
            members={},
        )
    return {}


def _why_no_consul(context: Context) -> ConsulAgent:
    """Ask for Consul's first page; return {} if it comes, else what happens and who listens there.

    What gives no answer is asked twice: a busy machine is no Consul that hangs.
    """
    probes = context.probes
    listener: Process = {}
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
        if consul_api.is_consul_page(str(page)):
            return {}
        return {"http": "foreign", "listener": _http_listener(context)}
    if listener:
        took_s = max(probes.clock()["uptime_s"] - began_s, 0.05)
        listener["busy_percent"] = round((listener["ticks"] - ticks_before) / took_s)
    return {"http": "timeout", "listener": listener}


def _http_listener(context: Context) -> Process:
    for listener in context.probes.listeners():
        is_http = listener["protocol"] == "tcp" and listener["port"] == paths.CONSUL_HTTP_PORT
        if is_http and listener["address"] in _LOCAL_ADDRESSES:
            return {"program": listener["program"], **process(context, listener["pid"])}
    return {}


def _own_consul(answer: JsonObject) -> OwnConsul:
    config = section(answer, "Config")
    servers = consul_api.raft_servers(consul_api.raft_stats(answer))
    return {
        "datacenter": config.get("Datacenter", ""),
        "node_name": config.get("NodeName", ""),
        "server": bool(config.get("Server")),
        "address": section(answer, "Member").get("Addr", ""),
        "expect": section(answer, "DebugConfig").get("BootstrapExpect", 0),
        "raft": [
            RaftRow(id=server.id, address=server.address, is_voter=server.is_voter)
            for server in servers
        ],
    }


def _member(entry: JsonObject) -> Member:
    member = consul_api.member_of(entry)
    tags = section(entry, "Tags")
    return {
        "name": member.name,
        "address": member.address,
        "status": consul_api.member_status(entry),
        "is_server": member.server,
        "id": member.node_id,
        "version": member.version,
        "expect": tags.get("expect", ""),
        "is_bootstrap": tags.get("bootstrap") == "1",
    }


# -- consul.led: what a leader answers


def _led(context: Context) -> ConsulLed:
    """Asked without a leader, Consul is silent for 7 s."""
    asker = Asker(context.probes)
    leader, _ = asker.ask("status/leader")
    if not leader:
        return {}
    _, reason = asker.ask("acl/token/self")
    facts: ConsulLed = {"token": reason}
    if reason == "timeout":
        return facts
    if context.spec is not None and context.spec.is_server:
        health, _ = asker.ask("operator/autopilot/health")
        if isinstance(health, dict):
            servers = [_server_health(server) for server in health.get("Servers") or ()]
            facts["autopilot"] = {"tolerance": health["FailureTolerance"], "servers": servers}
    services, reason = asker.ask("agent/services")
    checks, _ = asker.ask("agent/checks")
    if not reason:
        facts["services"] = _own_services(services, checks or {})
        facts["containers"] = [id_ for id_ in services if id_.startswith(CONTAINER_ID_PREFIX)]
    nodes, _ = asker.ask(f"catalog/service/{NODE_SERVICE}")
    if isinstance(nodes, list):
        own_id = service_id(NODE_SERVICE)  # any worker can register more of this name, anywhere
        own = [node for node in nodes if node["ServiceID"] == own_id]
        facts["nodes"] = [_node(node) for node in own]
    return facts


def _own_services(services: JsonObject, checks: JsonObject) -> dict[str, dict[str, str]]:
    """The services that the agent registered on this node, and how their checks stand."""
    checks_by_service = {check["ServiceID"]: check for check in checks.values()}
    states = {}
    for id_ in services:
        if not is_own_service(id_):
            continue
        check = checks_by_service.get(id_, {})
        output = check.get("Output", "")
        states[id_] = {
            "status": check.get("Status", ""),
            "output": output[:_MAX_TEXT],
        }
    return states


def _node(entry: JsonObject) -> dict[str, str]:
    """A node of the catalogue, with what its agent says of it."""
    meta = section(entry, "ServiceMeta")
    return {
        "name": entry["Node"],
        "cluster": meta.get("cluster", ""),
        "version": meta.get("version", ""),
    }


def _server_health(server: JsonObject) -> ServerHealth:
    return {
        "name": server.get("Name", ""),
        "is_healthy": bool(server.get("Healthy")),
        "is_voter": bool(server.get("Voter")),
        "last_contact": server.get("LastContact", ""),
        "serf": server.get("SerfStatus", ""),
    }


# -- consul.dns and consul.ingress: who is reached at Consul's ports


def _dns(context: Context) -> dict[str, str]:
    """The `answer` of Consul's DNS to the `name` of its servers, at the `place` that it has."""
    config = as_object(context.text(paths.CONSUL_CONFIG))
    address, port = dns_place(config)
    domain = context.spec.domain if context.spec else "consul"
    name = f"consul.service.{domain}."
    answer = context.probes.ask_dns(address, port, name, "SRV")
    if answer in ("timeout", "SERVFAIL"):  # the server that a worker asked may just have gone
        answer = context.probes.ask_dns(address, port, name, "SRV")
    return {"place": f"{address}:{port}", "name": name, "answer": answer}


def _ingress(context: Context) -> dict[str, str]:
    """Ports of Consul's that a service of the Swarm publishes, each with its name.

    The kernel sends calls for them to that service, whoever listens here. Only managers know names.
    """
    try:
        rules = context.probes.run("iptables", "-t", "nat", "-S", "DOCKER-INGRESS")
    except HostError:  # no such chain, for there is no Swarm
        return {}
    published_ports = re.findall(r"--dport (\d+) .*-j DNAT", rules)
    names: dict[str, str] = {}
    for port in map(str, consul_api.PORTS):
        if port in published_ports:
            names[port] = ""
    if not names:
        return {}
    services: Any = None
    with contextlib.suppress(HostError):
        services = context.probes.get(f"unix:{paths.ENGINE_SOCKET}:/services").body
    if not isinstance(services, list):  # this node is no manager
        return names
    for service in services:
        endpoint = section(service, "Endpoint")
        for published in endpoint.get("Ports") or ():
            port = str(published.get("PublishedPort"))
            if port in names:
                names[port] = service["Spec"]["Name"]
    return names


CONSUL_AGENT = Source("consul.agent", _agent)
CONSUL_LED = Source("consul.led", _led)
CONSUL_DNS = Source("consul.dns", _dns)
CONSUL_INGRESS = Source("consul.ingress", _ingress)
SOURCES = (CONSUL_AGENT, CONSUL_LED, CONSUL_DNS, CONSUL_INGRESS)
