"""What `push`, `remove` and `uninstall` find out on a node before they disrupt it.

It runs there by itself: machine/ssh/remote_programs.py says what it may use.
"""

import glob
import json
import os
import platform
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.ssh.remote_programs import (
    ask_engine,
    ask_engine_or_none,
    ask_running_engine,
    file_size,
    has_autolock,
    read_text,
    start_program,
)


def node_state() -> "dict[str, Any]":
    """Return the fields of `NodeState`, for `push`, `remove` and `uninstall`."""
    version = start_program(paths.LAUNCHER, "--version")
    status = start_program(paths.LAUNCHER, "status", "--json")
    info = ask_running_engine("/info") or {}
    return {
        "processor": platform.machine(),
        "hostname": platform.node(),
        "is_installed": os.path.exists(paths.LAUNCHER),
        "spec": read_text(paths.SPEC),
        "pushed_spec": read_text(paths.PUSHED_SPEC)
        or read_text(f"{paths.USER_DATA_FILES}/node.yaml"),
        "old_spec": read_text(paths.PUSH_OLD_SPEC),
        "installed_digests": read_text(paths.PUSH_INSTALLED),
        "changed_json": read_text(paths.PUSH_CHANGED),
        "serials_json": read_text(paths.PUSH_SERIALS),
        "is_drained_by_push": os.path.exists(paths.PUSH_DRAINED),
        "backup_bytes": sum(map(file_size, glob.glob(f"{paths.BACKUPS}/*.backup"))),
        "release": read_text(paths.RELEASE_DIGEST).strip(),
        "old_release": read_text(paths.PUSH_OLD_RELEASE).strip(),
        "version_line": version.communicate()[0],
        "status_json": status.communicate()[0],
        "adoption_json": read_text(paths.ADOPTED),
        "is_paused": os.path.exists(paths.PAUSED),
        "is_classic": read_text(paths.SWARM_MODE).strip() == "classic",
        "engine_version": info.get("ServerVersion", ""),
        "has_autolock": has_autolock(info),
        "is_swarm_leader": _is_swarm_leader(info),
        "lacks_nft": not os.path.exists(paths.NFT),
    }


def _is_swarm_leader(info: "dict[str, Any]") -> bool:
    swarm = info.get("Swarm") or {}
    if not swarm.get("ControlAvailable") or swarm.get("Error"):  # no manager, or it has no leader
        return False
    node = ask_engine_or_none(f"/nodes/{swarm['NodeID']}") or {}
    return bool((node.get("ManagerStatus") or {}).get("Leader"))


def task_counts() -> "dict[str, Any]":
    """On a manager, return a `ServiceTasks` for each service that is no job, by its id."""
    services = {}
    for service in ask_engine("/services?status=true"):
        mode = service["Spec"]["Mode"]
        if "Global" in mode or "Replicated" in mode:
            services[service["ID"]] = {
                "name": service["Spec"]["Name"],
                "running": service["ServiceStatus"]["RunningTasks"],
                "desired": service["ServiceStatus"]["DesiredTasks"],
                "is_global": "Global" in mode,
            }
    return {"services": services}


def cluster_state() -> "dict[str, Any]":
    """On a server, return Consul's members and voters, and the Swarm's objects, if it has them."""
    from urllib.parse import quote

    peers = start_program(paths.LAUNCHER, "consul", "operator", "raft", "list-peers")
    members = start_program(paths.LAUNCHER, "consul", "members")
    swarm = {}
    nodes = ask_running_engine("/nodes")
    if nodes is not None:
        filters = quote(json.dumps({"desired-state": ["ready", "running"]}))
        tasks = ask_engine(f"/tasks?filters={filters}")
        swarm = {"nodes": nodes, "services": ask_engine("/services"), "tasks": tasks}
        swarm["services_of_lost_nodes"] = {
            node["ID"]: _services_with_tasks_on(node["ID"])
            for node in nodes
            if node["Status"]["State"] != "ready"
        }
    return {"peers": peers.communicate()[0], "members": members.communicate()[0], **swarm}


def _services_with_tasks_on(node_id: str) -> "list[str]":
    """Return their ids. Tasks that have been replaced count, as long as the Swarm keeps them."""
    from urllib.parse import quote

    filters = quote(json.dumps({"node": [node_id]}))
    return [task["ServiceID"] for task in ask_engine_or_none(f"/tasks?filters={filters}") or []]


def storage() -> "dict[str, Any]":
    """Return the machine's mount table and its Engine's volumes."""
    return {
        "mounts": read_text(paths.MOUNT_TABLE),
        "volumes": ask_engine("/volumes")["Volumes"] or [],
    }
