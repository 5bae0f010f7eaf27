"""Collects the facts that `adopt` needs about a machine in a running Swarm.

It runs there: see machine/ssh/calls.py.
"""

import os
import platform
import sys
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import ask_engine_or_none, has_autolock
from nodeagent.machine.ssh.remote_programs import (
    has_ufw,
    list_interfaces,
    listening_ports,
    read_text,
)


def swarm_member() -> "dict[str, Any]":
    """Return the fields of `SwarmMachineFacts`, for `adopt`."""
    info = ask_engine_or_none("/info") or {}
    swarm = info.get("Swarm") or {}
    nodes: list[Any] = []
    services: list[Any] = []
    if swarm.get("ControlAvailable") and not swarm.get("Error"):  # a manager that has a leader
        nodes = ask_engine_or_none("/nodes") or []
        services = ask_engine_or_none("/services") or []
    return {
        "hostname": platform.node(),
        "processor": platform.machine(),
        "python": sys.version_info[:2],
        "addresses": [address for _, address in list_interfaces()],
        "ports": listening_ports(),
        "has_ufw": has_ufw(),
        "is_node": bool(read_text(paths.SPEC)),
        "is_half_installed": os.path.exists(paths.CLOUD_INIT_SCRIPT),
        "is_adopted": os.path.exists(paths.ADOPTED),
        "engine": info.get("ServerVersion", ""),
        "is_snap": "/snap/" in info.get("DockerRootDir", ""),
        "daemon_json": read_text(paths.DAEMON_JSON),
        "containers": info.get("ContainersRunning", 0),
        "state": swarm.get("LocalNodeState", ""),
        "node_id": swarm.get("NodeID", ""),
        "swarm_id": (swarm.get("Cluster") or {}).get("ID", ""),
        "has_autolock": has_autolock(info),
        "services": len(services),
        "nodes": [_without_details(node) for node in nodes],
    }


def _without_details(node: "dict[str, Any]") -> "dict[str, Any]":
    """Leave out the node's plug-ins and certificates, which are most of its entry."""
    hostname = (node.get("Description") or {}).get("Hostname")
    kept = {key: node.get(key) for key in ("ID", "Spec", "Status", "ManagerStatus")}
    return {**kept, "Description": {"Hostname": hostname}}
