"""Finds running tasks whose names this node's Engine no longer knows.

Engines 29.0 to 29.7 may reject the names from a node that has failed and come back
(https://github.com/moby/moby/issues/53141). Only a manager knows which tasks there should be.
"""

from __future__ import annotations

import json
import urllib.parse
from functools import partial
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.versions import version_numbers
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.swarm.facts import SWARM_NODES
from nodeagent.diagnose.swarm.overlay_ping import NAMESPACES
from nodeagent.machine.docker.stored_containers import parse_timestamp
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.overlay_fdb import parse_endpoints

KNOWN_AFTER_S = 60.0  # a new task's name takes time to spread; Engines sync every 30 s
_DESIRED_RUNNING = urllib.parse.quote(json.dumps({"desired-state": ["running"]}))
_query_engine = partial(query_engine, timeout_s=3.0)


class UnknownTask(TypedDict):
    service: str
    node: str
    network: str


def _unknown_tasks(context: Context) -> list[UnknownTask]:
    if context.mode != "native" or not context.is_active(paths.ENGINE_UNIT):
        return []
    if not (29,) <= version_numbers(_query_engine(context, "/version")["Version"]) < (29, 8):
        return []
    nodes = SWARM_NODES.read(context)
    ready = {node["id"]: node["name"] for node in nodes if node["state"] == "ready"}
    if not ready:  # this is a worker, or there is no leader
        return []
    began_before = context.probes.clock()["now"] - KNOWN_AFTER_S
    tasks = []
    for task in _query_engine(context, f"/tasks?filters={_DESIRED_RUNNING}"):
        status = task["Status"]
        has_run_long_enough = (
            status["State"] == "running" and parse_timestamp(status["Timestamp"]) < began_before
        )
        if has_run_long_enough and task.get("ServiceID") and task.get("NodeID") in ready:
            tasks.append(task)
    unknown = _unlisted_tasks(context, tasks)
    services = _query_engine(context, "/services") if unknown else []
    names = {service["ID"]: service["Spec"]["Name"] for service in services}
    return [
        {"service": names[task["ServiceID"]], "node": ready[task["NodeID"]], "network": network}
        for task, network in unknown
        if task["ServiceID"] in names
    ]


def _unlisted_tasks(context: Context, tasks: list[JsonObject]) -> list[tuple[JsonObject, str]]:
    """Return (task, network name) for each network on this node that lacks the task's address."""
    namespaces = context.probes.glob(
        f"{NAMESPACES}/*-*"
    )  # each ends with the beginning of a network's id
    ids_here = tuple(namespace.rpartition("-")[2] for namespace in namespaces)
    known: dict[str, set[str]] = {}
    found = []
    for task in tasks:
        for attachment in task.get("NetworksAttachments") or ():
            network = attachment["Network"]
            if network["Spec"].get("Ingress") or not network["ID"].startswith(ids_here):
                continue
            if network["ID"] not in known:
                known[network["ID"]] = _known_addresses(context, network["ID"])
            listed = known[network["ID"]]
            addresses = {each.partition("/")[0] for each in attachment.get("Addresses") or ()}
            if listed and addresses and not addresses & listed:
                found.append((task, network["Spec"]["Name"]))
    return found


def _known_addresses(context: Context, network_id: str) -> set[str]:
    """Return the addresses that this node knows in a network.

    The set is empty only if the node has left the network; otherwise it has at least a load
    balancer.
    """
    return set(
        parse_endpoints(_query_engine(context, f"/networks/{network_id}?verbose=true")).nodes
    )


UNKNOWN_TASKS = FactSource("swarm.names", _unknown_tasks, is_slow=True)
SOURCES = (UNKNOWN_TASKS,)
