"""Facts about the Swarm that this node is in: from its files, its Engine, its managers and Consul.

The Engine's files are there while it is down, and its own answer comes without a leader. Only what
a manager lists needs one. `diagnose/swarm/checks.py` judges these facts, also those of another
machine or release (`--facts FILE`), so the names of the fields stay.
"""

from __future__ import annotations

from typing import TypedDict

from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.agent.steps.swarm.native_or_classic import SWARM_STATE
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.consul.query import query_consul
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.units.facts import read_process
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Probes
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.drain_records import Cordon
from nodeagent.shared.records.swarm_record import SwarmKeys

SYSTEM_ENGINE = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:"
MAX_MANAGERS = 5  # that are probed
CONNECT_TIMEOUT_S = 0.25


class SwarmFiles(TypedDict, total=False):
    """What the Engine keeps on disk of its membership in a native Swarm."""

    is_member: bool  # if not, there is no other key
    place: str  # the directory
    address: str  # the advertised address, without a port
    problem: str  # what is damaged
    certificate: list[JsonObject]  # the node's or none, as Probes.certificates has it


class SwarmView(TypedDict):
    """The Engine's own view, which it has at once, whatever state the Swarm is in."""

    state: str
    error: str
    node_id: str
    is_manager: bool
    managers: list[str]  # each ip:port


class SwarmNodeFacts(TypedDict):
    id: str
    name: str
    address: str
    role: str
    availability: str
    state: str
    # Bundles of release 0.1.0 lack these two keys.
    zone: str  # its label of that name; "" without one
    held_for: str  # why the servers have cordoned (drained or paused) it; "" if they have not


class SwarmRecord(TypedDict, total=False):
    """What Consul has of the cluster's Swarm; empty without a leader."""

    swarm_id: str
    registered: str  # a classic Swarm's Engines, each ip:port, with spaces between
    primary: str  # its manager that has the lock


class SwarmContainer(TypedDict):
    pid: int
    process: str  # its state: see ProcessFacts in units.py


def _swarm_files(context: Context) -> SwarmFiles:
    root = data_root(context)
    directory = f"{root}/swarm"
    state_file = f"{root}/{SWARM_STATE}"
    certificate_file = f"{directory}/certificates/swarm-node.crt"
    key_file = f"{directory}/certificates/swarm-node.key"
    state = context.probes.read(state_file)
    if state is None:
        return {"is_member": False}

    facts: SwarmFiles = {
        "is_member": True,
        "address": "",
        "problem": "",
        "certificate": [],
        "place": directory,
    }
    try:
        advertised = str(json_text.parse(state)["AdvertiseAddr"])  # ip:port
        facts["address"] = advertised.rpartition(":")[0]
    except (ValueError, KeyError, TypeError):
        facts["problem"] = f"{state_file} is not the Engine's JSON"
    if context.exists(paths.ADOPTED):  # its owner may have advertised an address behind a NAT
        facts["address"] = ""
    certificate = context.probes.read(certificate_file)
    if certificate is None:
        facts["problem"] = f"{certificate_file} is not there"
    else:
        try:
            certificates = context.probes.certificates(certificate)
            facts["certificate"] = certificates[:1]  # the first is the node's
        except HostError as error:
            facts["problem"] = f"{certificate_file}: {error.cause}"
    if not context.exists(key_file):
        facts["problem"] = f"{key_file} is not there"
    return facts


def _swarm_view(context: Context) -> SwarmView:
    swarm = query_engine(context, "/info")["Swarm"]
    managers = swarm["RemoteManagers"] or []
    addresses = [manager["Addr"] for manager in managers]
    return {
        "state": swarm["LocalNodeState"],
        "error": shorten(str(swarm["Error"]), 300),
        "node_id": swarm["NodeID"],
        "is_manager": swarm["ControlAvailable"],
        "managers": sorted(addresses),
    }


def _probe_managers(context: Context) -> dict[str, list[str]]:
    """Return, by each manager's ip:port, the connection's result and its certificate's subject."""
    answers = {}
    managers = _swarm_view(context)["managers"]
    for manager in managers[:MAX_MANAGERS]:
        try:
            subject = _served_subject(context.probes, manager)
            answers[manager] = ["connected", subject]
        except HostError as error:
            answers[manager] = [error.cause, ""]
    return answers


def _served_subject(probes: Probes, manager: str) -> str:
    address = manager.rpartition(":")[0]
    served = probes.served_certificate(address, paths.SWARM_MANAGER_PORT, CONNECT_TIMEOUT_S)
    certificate = probes.certificates(served)[0]
    return str(certificate["subject"])


def _list_nodes(context: Context) -> list[SwarmNodeFacts]:
    """Return the Swarm's nodes; [] on a worker, or without a leader.

    Without a leader the manager is not queried, because it would wait 20 s for one.
    """
    engine = _swarm_view(context)
    has_leader = engine["state"] == "active" and not engine["error"]
    if not engine["is_manager"] or not has_leader:
        return []
    return [_node_facts(parse_swarm_node(node)) for node in query_engine(context, "/nodes")]


def _node_facts(node: SwarmNode) -> SwarmNodeFacts:
    hold = Cordon.from_node(node)
    return {
        "id": node.id,
        "name": node.hostname,
        "address": node.seen_address,
        "role": node.role,
        "availability": node.availability,
        "state": node.state,
        "zone": node.labels.get("zone", ""),
        "held_for": hold.reason
        if hold and hold.availability == node.availability != hold.original_availability
        else "",
    }


def _swarm_record(context: Context) -> SwarmRecord:
    spec = context.spec
    if spec is None:
        return {}
    leader, _ = query_consul(context, "status/leader")
    if not leader:
        return {}
    keys = SwarmKeys.from_spec(spec)
    record_key = keys.state if spec.is_server else keys.worker_entry
    record, _ = query_consul(context, f"kv/{record_key}?raw")
    swarm_id = parse_json_object(record).get("swarm_id", "")
    facts: SwarmRecord = {"swarm_id": str(swarm_id)}
    nodes_key = swarm_containers.NODES_PREFIX.rstrip("/")
    node_keys, _ = query_consul(context, f"kv/{nodes_key}?keys")
    primary, refusal = query_consul(context, f"kv/{swarm_containers.LEADER_KEY}?raw")
    is_primary_known = not refusal or refusal.startswith("404")
    if node_keys is not None and is_primary_known:
        engines = [key.rpartition("/")[2] for key in node_keys]
        facts["registered"] = " ".join(engines)
        facts["primary"] = str(primary or "").strip()
    return facts


def _classic_containers(context: Context) -> dict[str, SwarmContainer]:
    """Return a classic Swarm's own containers by name, as far as they exist."""
    if context.mode != "classic" or not context.is_active(paths.SYSTEM_ENGINE_UNIT):
        return {}
    containers: dict[str, SwarmContainer] = {}
    for name in (swarm_containers.JOIN_CONTAINER, swarm_containers.MANAGER_CONTAINER):
        answer = context.probes.get(f"{SYSTEM_ENGINE}/containers/{name}/json")
        if answer.status != 404:
            pid = answer.body["State"]["Pid"]
            containers[name] = {"pid": pid, "process": read_process(context, pid)["state"]}
    return containers


SWARM_FILES = FactSource("swarm.files", _swarm_files)
SWARM_ENGINE = FactSource("swarm.engine", _swarm_view)
SWARM_MANAGERS = FactSource("swarm.managers", _probe_managers)
SWARM_NODES = FactSource("swarm.nodes", _list_nodes)
SWARM_RECORD = FactSource("swarm.record", _swarm_record)
SWARM_CONTAINERS = FactSource("swarm.containers", _classic_containers)
SOURCES = (SWARM_FILES, SWARM_ENGINE, SWARM_MANAGERS, SWARM_NODES, SWARM_RECORD, SWARM_CONTAINERS)
