"""Pins services on a manager, for `adopt` and `recover`.

It runs there: see machine/ssh/calls.py.
"""

from typing import Any

from nodeagent.machine.docker.engine_requests import ask_engine


def add_pins(pins: "list[dict[str, Any]]") -> "dict[str, Any]":
    """Apply these `Pin`s. The labels come first, or the Swarm would stop the tasks."""
    for pin in pins:
        for node_id in pin["unlabelled_ids"]:
            node = ask_engine(f"/nodes/{node_id}")
            node["Spec"]["Labels"] = {**(node["Spec"].get("Labels") or {}), pin["label"]: "true"}
            ask_engine(f"/nodes/{node_id}/update?version={node['Version']['Index']}", node["Spec"])
        path = f"/services/{pin['service_id']}"
        service = ask_engine(path)
        template = service["Spec"]["TaskTemplate"]
        placement = template["Placement"] = template.get("Placement") or {}
        constraints = placement.get("Constraints") or []
        if pin["constraint"] not in constraints:
            placement["Constraints"] = [*constraints, pin["constraint"]]
            if pin["limit"]:
                placement["MaxReplicas"] = pin["limit"]
            ask_engine(f"{path}/update?version={service['Version']['Index']}", service["Spec"])
    return {}
