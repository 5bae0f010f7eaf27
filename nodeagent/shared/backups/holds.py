"""The constraint that blocks a service while its volumes are restored or moved.

restore_coordinator.py adds it, and gives the matching label to the nodes on which the service may
run meanwhile.
"""

from __future__ import annotations

from nodeagent.machine.swarm.services import SwarmService, with_constraints

LABEL_PREFIX = "nodeagent.volumes."  # followed by the service's name
LABEL_VALUE = "restored"


def constraint(service: str) -> str:
    return f"node.labels.{LABEL_PREFIX}{service}=={LABEL_VALUE}"


def is_held(service: SwarmService) -> bool:
    return constraint(service.name) in service.template.constraints


def other_constraints(service: SwarmService) -> list[str]:
    return [each for each in service.template.constraints if each != constraint(service.name)]


def without_hold(service: SwarmService) -> SwarmService:
    """Return a service with only the spec that it has once its volumes are in place."""
    return SwarmService.with_spec(with_constraints(service, other_constraints(service)))
