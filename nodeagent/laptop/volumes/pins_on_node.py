"""Pins services on a manager, for `adopt` and `recover`.

It runs there: see machine/ssh/calls.py.
"""

from nodeagent.machine.docker.engine_requests import ask_engine
from nodeagent.machine.model import Pin
from nodeagent.machine.swarm.services import SwarmService, with_constraints


def add_pin(pin: Pin) -> None:
    """Label the nodes, and then update the service."""
    for node_id in pin.unlabelled_ids:
        node = ask_engine(f"/nodes/{node_id}")
        node["Spec"]["Labels"] = {**(node["Spec"].get("Labels") or {}), pin.label: "true"}
        ask_engine(f"/nodes/{node_id}/update?version={node['Version']['Index']}", node["Spec"])
    service = SwarmService(ask_engine(f"/services/{pin.service_id}"))
    constraints = service.template.constraints
    if pin.constraint not in constraints:
        spec = with_constraints(service, [*constraints, pin.constraint], pin.limit)
        ask_engine(f"/services/{service.id}/update?version={service.version}", spec)
