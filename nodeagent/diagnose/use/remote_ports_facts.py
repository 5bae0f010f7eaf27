"""On a manager, connects to the ports that services publish with tasks on other nodes.

listeners_facts.py sees what a program listens on, but only on the task's own node.
"""

from __future__ import annotations

import json
import urllib.parse
from typing import TypedDict

from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.services.facts import list_services
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import JsonObject

MAX_SERVICES = 20  # the most recently updated ones
MAX_PORTS = 4  # of one service
TIMEOUT_S = 1.0


class RefusingService(TypedDict):
    """A service whose task on another node refuses connections to all its published TCP ports."""

    service: str
    node: str
    published: int  # the first of these ports
    target: int  # the port in the container to which that one leads
    age_s: float  # since the task has started


def _find_refusing_services(context: Context) -> list[RefusingService]:
    """Try one task of each service that has none on this node."""
    containers = context.cached(read_containers)
    local_ids = {each["service_id"] for each in containers if each["state"] == "running"}
    services = [
        service
        for service in context.cached(list_services) or ()
        if service["ID"] not in local_ids and _tcp_ports(nested_object(service, "Endpoint"))
    ]
    services.sort(key=lambda service: service.get("UpdatedAt", ""), reverse=True)
    by_id = {service["ID"]: service for service in services[:MAX_SERVICES]}
    if not by_id:
        return []
    filters = urllib.parse.quote(json.dumps({"service": [*by_id], "desired-state": ["running"]}))
    tasks = query_engine(context, f"/tasks?filters={filters}")
    running = {task["ServiceID"]: task for task in tasks if task["Status"]["State"] == "running"}
    nodes = {node["ID"]: node for node in query_engine(context, "/nodes")}

    def try_service(service_id: str) -> RefusingService | None:
        task = running[service_id]
        return _try_task(context, by_id[service_id], task, nodes.get(task["NodeID"], {}))

    results = map_concurrently(try_service, running, TIMEOUT_S * context.probes.timeout_factor)
    return [result for _, result in sorted(results.items()) if result is not None]


def _tcp_ports(holder: JsonObject) -> list[JsonObject]:
    return [port for port in holder.get("Ports") or () if port.get("Protocol") == "tcp"]


def _try_task(
    context: Context, service: JsonObject, task: JsonObject, node: JsonObject
) -> RefusingService | None:
    """Only a refusal counts. A time-out may come from a firewall that is meant to be there."""
    # The task has the ports of host mode, whose numbers its node may have chosen.
    ports = _tcp_ports(nested_object(task, "Status", "PortStatus"))
    for port in _tcp_ports(service["Endpoint"]):
        if port.get("PublishMode") != "host":
            ports.append(port)
    ports = [port for port in ports if port.get("PublishedPort")]
    status = nested_object(node, "Status")
    if not 0 < len(ports) <= MAX_PORTS or status.get("State") != "ready":
        return None
    # The leader's own Status.Addr can be 0.0.0.0 or 127.0.0.1.
    manager_address = nested_object(node, "ManagerStatus").get("Addr", "").rpartition(":")[0]
    address = manager_address or status.get("Addr", "")
    for port in ports:
        if context.probes.connect(address, port["PublishedPort"]) != "refused":
            return None
    return {
        "service": service["Spec"]["Name"],
        "node": nested_object(node, "Description").get("Hostname", ""),
        "published": ports[0]["PublishedPort"],
        "target": ports[0].get("TargetPort", 0),
        "age_s": context.probes.clock()["now"] - parse_timestamp(task["Status"]["Timestamp"]),
    }


REFUSING_SERVICES = FactSource("try.remote_ports", _find_refusing_services, is_slow=True)
SOURCES = (REFUSING_SERVICES,)
