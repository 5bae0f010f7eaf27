"""On a manager, connects to the ports that services publish with tasks on other nodes.

ports_without_listener.py sees what a program listens on, but only on the task's own node.
"""

from __future__ import annotations

import json
import urllib.parse
from typing import TypedDict

from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.service_failures.read_services_and_logs import list_services
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Port, SwarmService, SwarmTask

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
        if service.id not in local_ids and _tcp_ports(service.allocated_ports)
    ]
    services.sort(key=lambda service: service.updated_at, reverse=True)
    by_id = {service.id: service for service in services[:MAX_SERVICES]}
    if not by_id:
        return []
    filters = urllib.parse.quote(json.dumps({"service": [*by_id], "desired-state": ["running"]}))
    tasks = map(SwarmTask, query_engine(context, f"/tasks?filters={filters}"))
    running = {task.service_id: task for task in tasks if task.state == "running"}
    nodes = {node.id: node for node in map(SwarmNode.from_api, query_engine(context, "/nodes"))}

    def try_service(service_id: str) -> RefusingService | None:
        task = running[service_id]
        node = nodes.get(task.node_id)
        return _try_task(context, by_id[service_id], task, node) if node else None

    results = map_concurrently(try_service, running, TIMEOUT_S * context.probes.timeout_factor)
    return [result for _, result in sorted(results.items()) if result is not None]


def _tcp_ports(ports: list[Port]) -> list[Port]:
    return [port for port in ports if port.protocol == "tcp"]


def _try_task(
    context: Context, service: SwarmService, task: SwarmTask, node: SwarmNode
) -> RefusingService | None:
    """Only a refusal counts. A time-out may come from a firewall that is meant to be there."""
    # The task has the ports of host mode, whose numbers its node may have chosen.
    ingress_ports = [port for port in service.allocated_ports if port.mode != "host"]
    ports = [port for port in _tcp_ports(task.ports + ingress_ports) if port.published]
    if not 0 < len(ports) <= MAX_PORTS or node.state != "ready":
        return None
    for port in ports:
        if context.probes.connect(node.address, port.published) != "refused":
            return None
    return {
        "service": service.name,
        "node": node.hostname,
        "published": ports[0].published,
        "target": ports[0].target,
        "age_s": context.probes.clock()["now"] - task.state_since,
    }


REFUSING_SERVICES = FactSource("try.remote_ports", _find_refusing_services, is_slow=True)
SOURCES = (REFUSING_SERVICES,)
