"""The checks of what the Engine runs: crash loops, leaked ports, big logs, and its own warnings."""

from __future__ import annotations

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.stored_containers import StoredContainer


def read_containers(context: Context) -> list[StoredContainer]:
    """Return all containers that the Engine has files of; use it with `Context.cached`."""
    if not context.probes.is_root():
        raise PermissionError(1, "", f"{data_root(context)}/containers")
    return stored_containers.read_all(context.probes, data_root(context))


def running_containers(context: Context) -> list[StoredContainer]:
    """Return the running containers, except tasks that the Swarm is stopping."""
    return [
        container
        for container in context.cached(read_containers)
        if container["state"] == "running"
        and not (container["service"] and container["is_told_to_stop"])
    ]


def container_directory(context: Context, container_id: str) -> str:
    return f"{context.cached(data_root)}/containers/{container_id}"


def container_title(container: StoredContainer) -> str:
    """Return `service NAME` for a task, else `container NAME`. Baselines store it in probes."""
    if container["service"]:
        return f"service {container['service']}"
    return f"container {container['name']}"
