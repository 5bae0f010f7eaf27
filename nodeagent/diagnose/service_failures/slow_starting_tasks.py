"""Explains tasks that neither run nor end: without addresses, or slow on their node."""

from __future__ import annotations

import contextlib
import ipaddress
import shlex
from collections import Counter

from nodeagent.agent.features.service_failures.tasks import Swarm
from nodeagent.core.json_text import nested_object
from nodeagent.core.quantities import format_duration
from nodeagent.diagnose.service_failures.failure_types import Explanation, on_node, on_server
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import (
    DEFAULT_HEALTH_INTERVAL_S,
    DEFAULT_HEALTH_RETRIES,
    DEFAULT_HEALTH_TIMEOUT_S,
    SwarmService,
    SwarmTask,
)

ALLOCATE_S = 20.0  # the allocator takes milliseconds, but needs a leader
ACCEPT_S = 120.0  # for a step that takes a node no time, and for an old task to stop
PULL_S = 600.0
START_S = 300.0  # the Swarm does not know the health check of an image
RESERVED_ADDRESSES = 3  # of a subnet: the network's own, the gateway's, and the broadcast address


def explain_waiting_task(
    swarm: Swarm, service: SwarmService, task: SwarmTask
) -> tuple[Explanation, float]:
    """Return what a task waits for, and for how many seconds in its state that is no fault."""
    if task.state == "new":
        return _explain_new_task(swarm, service), ALLOCATE_S
    node = swarm.node_of(task)
    look = on_node(node.name, "nodeagent diagnose")
    evidence = [f"the Swarm says: {task.error}"] if task.error else []
    if node.state != "ready":
        kind, limit_s = "node-down", ACCEPT_S
        cause = f"its task is assigned to {node.name}, which does not report to the Swarm"
    elif task.state == "preparing":
        kind, limit_s = "task-preparing", PULL_S
        cause = f"{node.name} is still pulling its image, or setting up its volumes and networks"
        evidence.append(f"its image is {task.template.image}")
        look = on_node(node.name, "journalctl -u docker.service -n 50 --no-pager")
    elif task.state == "starting":
        return _explain_starting_task(swarm, task)
    elif task.desired_state == "ready":
        kind, limit_s = "task-delayed", service.template.restart_delay_s + ACCEPT_S
        cause = (
            f"its next task on {node.name} waits for the restart delay, or for the old one to stop"
        )
        evidence.append(f"its restart delay is {format_duration(service.template.restart_delay_s)}")
    else:
        kind, limit_s = "task-not-started", ACCEPT_S
        cause = f"the Engine on {node.name} has been given its task, and has not started it yet"
    explanation = Explanation(
        kind=kind, cause=cause, nodes=(node.name,), evidence=tuple(evidence), look=(look,)
    )
    return explanation, limit_s


def _explain_starting_task(swarm: Swarm, task: SwarmTask) -> tuple[Explanation, float]:
    """A task with a health check is `starting` until that has passed."""
    node = swarm.node_of(task).name
    check = task.template.health_check
    cause = f"its container on {node} has not started yet, or has not yet passed its health check"
    evidence: tuple[str, ...] = ()
    limit_s = START_S
    if check and check.test != ["NONE"]:
        interval_s = check.interval_s or DEFAULT_HEALTH_INTERVAL_S
        timeout_s = check.timeout_s or DEFAULT_HEALTH_TIMEOUT_S
        retries = check.retries or DEFAULT_HEALTH_RETRIES
        limit_s = max(START_S, check.start_period_s + (retries + 1) * (interval_s + timeout_s))
        cause = f"its container on {node} has not yet passed its health check"
        evidence = (
            f"the check runs every {format_duration(interval_s)}, "
            f"with a start period of {format_duration(check.start_period_s)}",
        )
    container = task.container_id
    look = "nodeagent diagnose"
    if container:
        look = shlex.join(["docker", "inspect", "--format", "{{json .State}}", container[:12]])
    explanation = Explanation(
        kind="task-starting",
        cause=cause,
        nodes=(node,),
        evidence=evidence,
        look=(on_node(node, look),),
    )
    return explanation, limit_s


def _explain_new_task(swarm: Swarm, service: SwarmService) -> Explanation:
    """Name the fullest of a service's networks: the allocator writes its error only to its log."""
    look = on_server("journalctl -u docker.service -n 50 --no-pager --grep alloc")
    networks = [each for each in swarm.state.networks if _is_attached(service, each)]
    networks = [each for each in networks if _count_addresses(each)]
    if not networks:
        return Explanation(
            kind="not-allocated",
            cause="the Swarm's leader has not given its task the addresses and ports that it needs",
            evidence=("a network has no subnet if the Swarm's address pool is used up",),
            look=(look,),
        )
    network = min(networks, key=lambda each: _count_addresses(each) - _holders(swarm, each).total())
    holders = _holders(swarm, network)
    size = _count_addresses(network)
    name = f"{network.get('Name')} ({', '.join(_subnets(network))})"
    largest = sorted(holders.items(), key=lambda item: (-item[1], item[0]))[:5]
    is_full = holders.total() >= size
    cause = f"network {name} has no free IP address left for its tasks"
    if not is_full:
        cause = f"its task gets no IP address, probably because network {name} has none left"
    return Explanation(
        kind="subnet-full",
        cause=cause,
        evidence=(
            f"it has {size}; each task, virtual IP, node and attached container needs one",
            *(f"{count} for {holder}" for holder, count in largest),
            "a subnet cannot grow: run fewer tasks on it, or create a network with a larger one",
        ),
        look=() if is_full else (look,),
    )


def _is_attached(service: SwarmService, network: JsonObject) -> bool:
    if network.get("Ingress"):
        return any(port.mode != "host" for port in service.ports)
    return any(each.network_id == network.get("Id") for each in service.networks)


def _subnets(network: JsonObject) -> list[str]:
    pools = nested_object(network, "IPAM").get("Config") or ()
    return [pool.get("IPRange") or pool.get("Subnet") or "" for pool in pools]


def _count_addresses(network: JsonObject) -> int:
    """Return how many IPv4 addresses a network can give out; 0 if that is not known."""
    count = 0
    for subnet in _subnets(network):
        with contextlib.suppress(ValueError):
            size = ipaddress.IPv4Network(subnet, strict=False).num_addresses
            count += max(size - RESERVED_ADDRESSES, 1)
    return count


def _holders(swarm: Swarm, network: JsonObject) -> Counter[str]:
    """Return how many of a network's addresses each service has, and how many the nodes have."""
    holders: Counter[str] = Counter()
    node_ids = set()
    for service in swarm.services.values():
        if not _is_attached(service, network):
            continue
        tasks = [task for task in swarm.tasks_of(service) if task.is_active and task.state != "new"]
        has_virtual_ip = any(each.network_id == network.get("Id") for each in service.virtual_ips)
        holders[f"service {service.name}"] = len(tasks) + has_virtual_ip
        node_ids |= {task.node_id for task in tasks if task.node_id}
    holders["nodes"] = len(swarm.nodes) if network.get("Ingress") else len(node_ids)
    return +holders
