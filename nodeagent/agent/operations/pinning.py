"""Plans and adds the pins of services with data, for `adopt` and `recover` on a manager."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.agent.steps.disruption import own_anonymous_volumes, own_shared_storage
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.model import Pin
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import with_constraints
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import PinPlan, missing_pins, plan_pins

TIMEOUT_S = 30.0


def plan(host: Host, swarm: SwarmListing) -> PinPlan:
    """Return the plan, as far as this node's own storage shows it; raises HostError."""
    if not swarm.services:
        return PinPlan()
    anonymous = {host.network.hostname(): own_anonymous_volumes(host)}
    return plan_pins(swarm, own_shared_storage(host), anonymous)


def ensure(host: Host, pins: Sequence[Pin]) -> None:
    """Add those pins that are missing, until the Swarm lists them all; raises HostError."""
    refusal = ""
    for _ in polling.attempts(host.clock, interval_s=polling.backoff_s, timeout_s=TIMEOUT_S):
        swarm = SwarmListing.read(host)
        pins = missing_pins(swarm, pins)
        if not pins:
            return
        for pin in pins:
            refusal = _advance(host, swarm, pin) or refusal
    raise HostError("pin", pins[0].service, refusal or "the Swarm does not list the constraint")


def _advance(host: Host, swarm: SwarmListing, pin: Pin) -> str:
    """Label the nodes, or else update the service; return the Swarm's refusal, if any."""
    unlabelled = [id_ for id_ in pin.unlabelled_ids if pin.label not in swarm.node(id_).labels]
    for node_id in unlabelled:
        host.engine.swarm_update_node(node_id, labels={pin.label: "true"})
    if unlabelled:
        return ""
    service = swarm.by_name[pin.service]
    spec = with_constraints(service, [*service.template.constraints, pin.constraint])
    if pin.limit:
        spec["TaskTemplate"]["Placement"]["MaxReplicas"] = pin.limit
    return host.engine.swarm_update_service(service, spec)
