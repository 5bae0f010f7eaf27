"""Keeps the advice for a service from starting a second writer on a volume, or dropping its pin."""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core.control_characters import shell_command
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.services.failures import Explanation
from nodeagent.machine.swarm.nodes import NODE_LABELS, meets_constraints, parse_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.fixes import A_SERVER, Fix, safe
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL, exclusive_data, overlaps_in_updates

_UPDATE = "docker service update --detach"
_OUR_LABELS = f"{NODE_LABELS}nodeagent."


def explain_surplus_replicas(swarm: SwarmListing, service: SwarmService) -> Explanation | None:
    """Explain a pinned service with more replicas than copies of its volume; None for any other."""
    data = exclusive_data(service)
    is_pinned = any(key.startswith(NODE_LABELS + LOCATION_PREFIX) for key in _our_keys(service))
    homes = [node.name for node in swarm.nodes if meets_constraints(service.template, node)]
    replicas = max(len(homes), 1)
    if not (data and is_pinned and service.is_replicated and service.replicas > replicas):
        return None
    command = shell_command("docker", "service", "scale", "--detach", f"{service.name}={replicas}")
    return Explanation(
        kind="second-writer",
        cause=f"a second task would write to the same {data}",
        nodes=tuple(homes),
        evidence=(
            "it is pinned to the node with its data, and two writers can corrupt that data",
            f"the label {CONCURRENT_LABEL} is only for programs that allow several writers",
        ),
        fix=(safe(command, place=A_SERVER),),
    )


def is_rollback_safe(service: SwarmService) -> bool:
    """Whether the previous spec has the same pins, and allows no more writers."""
    previous = SwarmService.with_spec(service.previous)
    if _our_keys(previous) != _our_keys(service):
        return False
    if not exclusive_data(previous):
        return True
    limit = service.template.max_replicas_per_node
    keeps_limit = not limit or previous.template.max_replicas_per_node == limit
    orders = {
        nested_object(each.spec, "RollbackConfig").get("Order") for each in (service, previous)
    }
    return keeps_limit and previous.replicas <= service.replicas and "start-first" not in orders


def with_one_writer(swarm: SwarmListing, service: SwarmService, why: Explanation) -> Explanation:
    """Return an explanation whose updates of the service do not start a second writer."""
    fix = tuple(stopping_first(each) if overlaps_in_updates(service) else each for each in why.fix)
    is_updated = any(each.command.startswith(_UPDATE) for each in fix)
    if is_updated and (surplus := explain_surplus_replicas(swarm, service)):
        return replace(why, evidence=(*why.evidence, surplus.cause), fix=(*surplus.fix, *fix))
    return replace(why, fix=fix)


def stopping_first(fix: Fix) -> Fix:
    """Add the order `stop-first` to a service's update; return any other fix as it is."""
    if "--update-order" in fix.command:
        return fix
    return replace(
        fix, command=fix.command.replace(_UPDATE, f"{_UPDATE} --update-order stop-first")
    )


def _our_keys(service: SwarmService) -> set[str]:
    """Return the labels by which nodeagent pins or blocks a service."""
    keys = {constraint.key for constraint in parse_constraints(service.template)}
    return {key for key in keys if key.startswith(_OUR_LABELS)}
