"""Connects shared/volumes/pin_plan.py to this manager's Engine, for `adopt` and `recover`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from nodeagent.agent.steps.disruption import own_anonymous_volumes, own_shared_storage
from nodeagent.machine.model import Pin
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import with_constraints
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import PinPlan, ensure_pins, plan_pins


def plan(host: Host, swarm: SwarmListing) -> PinPlan:
    """Return the plan, as far as this node's own storage shows it; raises HostError."""
    if not swarm.services:
        return PinPlan()
    anonymous = {host.network.hostname(): own_anonymous_volumes(host)}
    return plan_pins(swarm, own_shared_storage(host), anonymous)


def ensure(host: Host, pins: Sequence[Pin]) -> None:
    ensure_pins(pins, host.clock, partial(SwarmListing.read, host), partial(_advance, host))


def _advance(host: Host, swarm: SwarmListing, pin: Pin) -> str:
    """Label the nodes, or else update the service; return the Swarm's refusal, if any."""
    unlabelled = [id_ for id_ in pin.unlabelled_ids if pin.label not in swarm.node(id_).labels]
    for node_id in unlabelled:
        host.engine.swarm_update_node(node_id, labels={pin.label: "true"})
    if unlabelled:
        return ""
    service = swarm.by_name[pin.service]
    spec = with_constraints(service, [*service.template.constraints, pin.constraint], pin.limit)
    return host.engine.swarm_update_service(service, spec)
