"""Finds running tasks whose names this node's Engine no longer knows.

Engines 29.0 to 29.7 may reject the names from a node that has failed and come back
(https://github.com/moby/moby/issues/53141). Only a manager knows which tasks there should be.
"""

from __future__ import annotations

import json
import shlex
import urllib.parse
from collections.abc import Iterator
from functools import cache, partial
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.quantities import version_numbers
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.findings import REQUIRES_ENGINE
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.swarm.nodes_down import SWARM_NODES
from nodeagent.diagnose.swarm.overlay_ping import NAMESPACES
from nodeagent.machine.swarm.overlay import parse_endpoints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import Facts, Finding, failure, join_first, post_startup_check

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
    names = {each.id: each.name for each in map(SwarmService, _query_engine(context, "/services"))}
    # The name of each namespace ends with the beginning of a network's id.
    ids_here = tuple(path.rpartition("-")[2] for path in context.probes.glob(f"{NAMESPACES}/*-*"))
    known_addresses = cache(partial(_known_addresses, context))
    unknown = []
    for task in map(SwarmTask, _query_engine(context, f"/tasks?filters={_DESIRED_RUNNING}")):
        has_run_long_enough = task.state == "running" and task.state_since < began_before
        if not has_run_long_enough or task.service_id not in names or task.node_id not in ready:
            continue
        for attachment in task.attachments:
            if attachment.is_ingress or not attachment.network_id.startswith(ids_here):
                continue
            known = known_addresses(attachment.network_id)
            addresses = {each.partition("/")[0] for each in attachment.addresses}
            if known and addresses and known.isdisjoint(addresses):
                service, node = names[task.service_id], ready[task.node_id]
                unknown.append(
                    UnknownTask(service=service, node=node, network=attachment.network_name)
                )
    return unknown


def _known_addresses(context: Context, network_id: str) -> set[str]:
    """Return the addresses that this node knows in a network.

    The set is empty only if the node has left the network; otherwise it has at least a load
    balancer.
    """
    network = _query_engine(context, f"/networks/{network_id}?verbose=true")
    return set(parse_endpoints(network).nodes)


UNKNOWN_TASKS = FactSource("swarm.names", _unknown_tasks, is_slow=True)


def _check_service_names(facts: Facts) -> Iterator[Finding]:
    """Find running tasks that are missing from the Engine's DNS records."""
    tasks = facts.if_collected(UNKNOWN_TASKS, [])
    if not tasks:
        return
    services = sorted({task["service"] for task in tasks})
    descriptions = {f"{task['service']} on {task['node']}, in {task['network']}" for task in tasks}
    yield failure(
        cause=f"the Engine has forgotten the names of running tasks of {join_first(services, 1)}",
        evidence=tuple(
            f"not in `network inspect -v`: {description}"
            for description in sorted(descriptions)[:5]
        ),
        fix=tuple(f"docker service update --force {shlex.quote(name)}" for name in services),
    )


CHECKS = (
    post_startup_check(
        "swarm.names",
        "swarm",
        "services' names are known",
        _check_service_names,
        (*REQUIRES_ENGINE, "swarm.overlay"),
    ),
)
