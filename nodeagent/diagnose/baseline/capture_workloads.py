"""Captures the cluster's subjects: containers, Swarm nodes and services, and Consul maintenance.

Containers are read from the Engine's files, which are available even while it is down.
"""

from __future__ import annotations

from nodeagent.core import json_text, paths
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.baseline.compare_snapshots import Item, Items
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, TaskTemplate

_NODE_MAINTENANCE = "_node_maintenance"
_SERVICE_MAINTENANCE = "_service_maintenance:"


def containers(context: Context) -> Items:
    """Return each container's state and settings, except Swarm tasks and `--rm` containers."""
    items = {}
    for container in context.cached(read_containers):
        if container["service"] or container["is_passing"]:
            continue
        name = container["name"]
        items[name] = Item(container["state"], max(container["began_at"], container["ended_at"]))
        settings = {
            "image": container["image"],
            "restart": container["policy"],
            "ports": " ".join(container["ports"]),
            "networks": " ".join(container["networks"]),
            "mounts": " ".join(container["mounts"].values()),
            "logs": " ".join(container["logs"]),
            **container["limits"],
        }
        for setting, value in settings.items():
            items[f"{name}: {setting}"] = Item(value)
    return items


def mounted_paths(context: Context) -> set[str]:
    """Return the host paths that containers mount, except those of `--rm` containers."""
    host_paths: set[str] = set()
    for container in context.cached(read_containers):
        if not container["is_passing"]:
            host_paths.update(container["mounts"].values())
    return host_paths


def nodes(context: Context) -> Items:
    """Return each Swarm node's availability and labels; works only on a manager."""
    items = {}
    for node in map(SwarmNode.from_api, query_engine(context, "/nodes")):
        items[node.name] = Item(node.availability)
        for label, value in node.labels.items():
            if not label.startswith("nodeagent."):  # the servers set these
                items[f"{node.name}: {label}"] = Item(value)
    return items


def services(context: Context) -> Items:
    """Return each service's desired replicas, and the settings that decide where tasks run."""
    items = {}
    for service in map(SwarmService, query_engine(context, "/services")):
        template = service.template
        settings = {
            "image": template.image,
            "constraints": " ".join(template.constraints),
            # Stored baselines have `None` for a port that the Swarm chooses.
            "ports": " ".join(str(port.published or None) for port in service.ports),
            "mounts": " ".join(mount.source for mount in template.mounts),
            "resources": _format_resources(template),
            "logs": template.log_driver,
        }
        items[service.name] = Item(f"{service.replicas} replicas" if service.is_replicated else "")
        for setting, value in settings.items():
            items[f"{service.name}: {setting}"] = Item(value)
    return items


def _format_resources(template: TaskTemplate) -> str:
    """Return `Limits.MemoryBytes=1024 …`."""
    pairs = []
    for kind, resources in (("Limits", template.limits), ("Reservations", template.reservations)):
        pairs += [f"{kind}.{name}={value}" for name, value in resources.data.items()]
    return " ".join(pairs)


def maintenance(context: Context) -> Items:
    """Return the reason for each `consul maint`, by `node` or `service ID`.

    Consul stores each as a check in a file, whose modification time says when it began.
    """
    items = {}
    for path, file in context.files(f"{paths.CONSUL_DATA}/checks/*").items():
        if file.is_directory:
            continue
        check = nested_object(json_text.parse(context.probes.read(path) or "{}"), "Check")
        check_id = check.get("CheckID", "")
        item = Item(check.get("Notes", ""), file.mtime_s)
        if check_id == _NODE_MAINTENANCE:
            items["node"] = item
        elif check_id.startswith(_SERVICE_MAINTENANCE):
            items[f"service {check_id.removeprefix(_SERVICE_MAINTENANCE)}"] = item
    return items
