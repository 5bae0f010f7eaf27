"""Tasks that run, and whose names this node's Engine has forgotten.

Engines 29.0 to 29.7 may refuse the names of a node that has failed and is back
(https://github.com/moby/moby/issues/53141). Only a manager knows which tasks there should be.
"""

from __future__ import annotations

import json
import urllib.parse
from functools import partial
from typing import TypedDict

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.engine import ask_engine
from nodeagent.diagnose.facts.overlay import SPACES
from nodeagent.diagnose.facts.swarm import SWARM_NODES
from nodeagent.machine.model import JsonObject
from nodeagent.machine.overlay_fdb import parse_endpoints
from nodeagent.machine.stored_containers import time_of
from nodeagent.machine.versions import numbers

KNOWN_AFTER_S = 60.0  # a new task's name is on its way; Engines compare what they know each 30 s
_MEANT_TO_RUN = urllib.parse.quote(json.dumps({"desired-state": ["running"]}))
_ask = partial(ask_engine, timeout_s=3.0)


class UnknownTask(TypedDict):
    service: str
    node: str
    network: str


def _unknown_tasks(context: Context) -> list[UnknownTask]:
    if context.mode != "native" or not context.is_active(paths.ENGINE_UNIT):
        return []
    if not (29,) <= numbers(_ask(context, "/version")["Version"]) < (29, 8):
        return []
    nodes = SWARM_NODES.read(context)
    ready = {node["id"]: node["name"] for node in nodes if node["state"] == "ready"}
    if not ready:  # this is a worker, or there is no leader
        return []
    began_before = context.probes.clock()["now"] - KNOWN_AFTER_S
    tasks = []
    for task in _ask(context, f"/tasks?filters={_MEANT_TO_RUN}"):
        status = task["Status"]
        is_settled = status["State"] == "running" and time_of(status["Timestamp"]) < began_before
        if is_settled and task.get("ServiceID") and task.get("NodeID") in ready:
            tasks.append(task)
    unknown = _not_listed(context, tasks)
    services = _ask(context, "/services") if unknown else []
    names = {service["ID"]: service["Spec"]["Name"] for service in services}
    return [
        {"service": names[task["ServiceID"]], "node": ready[task["NodeID"]], "network": network}
        for task, network in unknown
        if task["ServiceID"] in names
    ]


def _not_listed(context: Context, tasks: list[JsonObject]) -> list[tuple[JsonObject, str]]:
    """Return each task, with a network of this node in which its address is not known."""
    spaces = context.probes.glob(f"{SPACES}/*-*")  # each ends with the beginning of a network's id
    ids_here = tuple(space.rpartition("-")[2] for space in spaces)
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
    """Return none where this node has left the network: else it has a load balancer at least."""
    return set(parse_endpoints(_ask(context, f"/networks/{network_id}?verbose=true")).nodes)


UNKNOWN_TASKS = Source("swarm.names", _unknown_tasks, is_slow=True)
SOURCES = (UNKNOWN_TASKS,)
