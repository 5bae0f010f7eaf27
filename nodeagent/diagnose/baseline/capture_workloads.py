"""The subjects of a picture that are the cluster's: what is meant to run, and what is set aside.

Containers are read from the Engine's files, which are there while it is down.
"""

from __future__ import annotations

from typing import Any

from nodeagent import paths
from nodeagent.diagnose.baseline.snapshots import Item, Items, View
from nodeagent.errors import HostError
from nodeagent.machine import json_text, stored_containers
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject, short_name

ASK_S = 0.6
_NODE_MAINTENANCE = "_node_maintenance"
_SERVICE_MAINTENANCE = "_service_maintenance:"


def containers(view: View) -> Items:
    """Return the state of each, and its settings; not tasks, nor one that is removed as it ends."""
    items = {}
    for container in stored_containers.read_all(view.probes, view.data_root):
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


def mounted_paths(view: View) -> set[str]:
    """Return the files and directories of this machine that containers which stay have."""
    places: set[str] = set()
    for container in stored_containers.read_all(view.probes, view.data_root):
        if not container["is_passing"]:
            places.update(container["mounts"].values())
    return places


def nodes(view: View) -> Items:
    """Return the availability of each node, and its labels; on a manager."""
    items = {}
    for node in ask_manager(view, "/nodes"):
        name = short_name(node["Description"]["Hostname"])
        items[name] = Item(node["Spec"]["Availability"])
        for label, value in section(node, "Spec", "Labels").items():
            if not label.startswith("nodeagent."):  # the servers' own notes
                items[f"{name}: {label}"] = Item(value)
    return items


def services(view: View) -> Items:
    """Return how many tasks each service is to have, and what decides where they run."""
    items = {}
    for service in ask_manager(view, "/services"):
        spec = service["Spec"]
        name = spec["Name"]
        task = section(spec, "TaskTemplate")
        container = section(task, "ContainerSpec")
        replicas = section(spec, "Mode", "Replicated").get("Replicas")
        ports = section(spec, "EndpointSpec").get("Ports") or ()
        settings = {
            "image": container.get("Image", ""),
            "constraints": " ".join(section(task, "Placement").get("Constraints") or ()),
            "ports": " ".join(str(port.get("PublishedPort")) for port in ports),
            "mounts": " ".join(mount.get("Source", "") for mount in container.get("Mounts") or ()),
            "resources": _pairs(section(task, "Resources")),
            "logs": section(task, "LogDriver").get("Name", ""),
        }
        items[name] = Item("" if replicas is None else f"{replicas} replicas")
        for setting, value in settings.items():
            items[f"{name}: {setting}"] = Item(value)
    return items


def _pairs(resources: JsonObject) -> str:
    """Return `Limits.MemoryBytes=1024 …`."""
    pairs = []
    for kind in ("Limits", "Reservations"):
        pairs += [f"{kind}.{name}={value}" for name, value in section(resources, kind).items()]
    return " ".join(pairs)


def ask_manager(view: View, path: str) -> list[Any]:
    """Return a list of the Swarm's; raises HostError where this is no manager with a leader."""
    if paths.ENGINE_UNIT in view.running_units:
        answer = view.probes.get(f"unix:{paths.ENGINE_SOCKET}:{path}", timeout_s=ASK_S)
        if answer.status == 200 and isinstance(answer.body, list):
            return answer.body
    raise HostError("ask", "the Swarm", "this is no manager that runs")


def maintenance(view: View) -> Items:
    """Return the reason for each `consul maint`, by `node` or `service ID`.

    Consul keeps each as a check in a file, whose time says since when.
    """
    items = {}
    for path in view.probes.glob(f"{paths.CONSUL_DATA}/checks/*"):
        file = view.probes.stat(path)
        if file is None or file.is_directory:
            continue
        check = section(json_text.parse(view.probes.read(path) or "{}"), "Check")
        check_id = check.get("CheckID", "")
        item = Item(check.get("Notes", ""), file.mtime_s)
        if check_id == _NODE_MAINTENANCE:
            items["node"] = item
        elif check_id.startswith(_SERVICE_MAINTENANCE):
            items[f"service {check_id.removeprefix(_SERVICE_MAINTENANCE)}"] = item
    return items
