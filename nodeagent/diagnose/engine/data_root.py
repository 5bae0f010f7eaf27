"""Reads the Engine's files, which works even while it is down: data-root, containers and logs.

It also finds the addresses of the ingress sandbox, for which the Engine need not answer either.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import TypedDict

from nodeagent.agent.steps.swarm_mode import SWARM_STATE
from nodeagent.core import json_text, paths
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer, read_all
from nodeagent.machine.linux.proc import mounted_at_boot, parse_mount_table
from nodeagent.machine.model import CommandWord
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.spec import daemon_json

# -- Data root


def data_root(context: Context) -> str:
    """Return the directory in which the Engine keeps its data, from its flags and daemon.json.

    Several sources call this, so it uses only the unit properties that they share. It misses a flag
    that is set in a variable, such as $DOCKER_OPTS of /etc/default/docker.
    """
    start = ""
    with contextlib.suppress(HostError):  # a full disk may be why systemd does not answer
        unit = context.units.get(paths.ENGINE_UNIT, {})
        start = unit.get("ExecStart", "")
    command = [CommandWord(word.rstrip(";"), source_file="") for word in start.split()]
    options_text = context.read_text(paths.DAEMON_JSON)
    root = daemon_json.data_root(options_text, command)
    return str(root)


class DataRoot(TypedDict):
    """The Engine's data-root, as far as it can be inspected without the Engine."""

    path: str
    is_there: bool  # also true for a link to nothing
    is_directory: bool
    link: str
    uid: int
    not_mounted: str
    entries: int
    has_swarm: bool
    images: dict[str, int]  # their number, by the storage driver that keeps them
    containers: int
    default_images: dict[str, int]  # those left in the default data-root, if `path` is elsewhere
    default_containers: int


def _inspect_data_root(context: Context) -> DataRoot:
    root = data_root(context)
    stat = context.probes.stat(root)
    is_there = bool(context.probes.glob(root))
    link = stat.link if stat else ""
    if is_there and stat is None:
        link = context.probes.run("readlink", "-m", root).strip()
    default_images: dict[str, int] = {}
    default_containers = 0
    if root != str(paths.DEFAULT_DATA_ROOT):
        default_images = _count_images(context, str(paths.DEFAULT_DATA_ROOT))
        default_containers = len(context.probes.glob(f"{paths.DEFAULT_DATA_ROOT}/containers/*"))
    return {
        "path": root,
        "is_there": is_there,
        "is_directory": bool(stat and stat.is_directory),
        "link": link,
        "uid": stat.uid if stat else 0,
        "not_mounted": _missing_mount(context, root),
        "entries": len(context.probes.glob(f"{root}/*")),
        "has_swarm": context.exists(f"{root}/{SWARM_STATE}"),
        "images": _count_images(context, root),
        "containers": _count_containers(context, root),
        "default_images": default_images,
        "default_containers": default_containers,
    }


def _count_containers(context: Context, root: str) -> int:
    """Return how many containers there are, without the one that `diagnose` starts."""
    directories = context.probes.glob(f"{root}/containers/*")
    files = (context.read_text(f"{path}/{CONFIG_FILE}") for path in directories)
    return sum(PROBE_LABEL not in text for text in files)


def _count_images(context: Context, root: str) -> dict[str, int]:
    """Return how many images each storage driver has kept there."""
    images: Counter[str] = Counter()
    for path in context.probes.glob(f"{root}/image/*/imagedb/content/sha256/*"):
        path_in_folder = path.removeprefix(f"{root}/image/")
        driver, _, _ = path_in_folder.partition("/")
        images[driver] += 1
    return images


def _missing_mount(context: Context, root: str) -> str:
    """Return an fstab(5) mount point at or above `root` that is not mounted, or ""."""
    mounted = {mount.mount_point for mount in parse_mount_table(context.read_text("/proc/mounts"))}
    for mount_point in mounted_at_boot(context.read_text("/etc/fstab")):
        path = mount_point.rstrip("/")
        if path and path not in mounted and f"{root}/".startswith(f"{path}/"):
            return mount_point
    return ""


DATA_ROOT = FactSource("engine.root", _inspect_data_root)


# -- Containers


def read_containers(context: Context) -> list[StoredContainer]:
    """Return all containers that the Engine has files of; use it with `Context.cached`."""
    if not context.probes.is_root():
        raise PermissionError(1, "", f"{data_root(context)}/containers")
    return read_all(context.probes, data_root(context))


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


# -- Container logs

MAX_AGE_S = 300.0  # of a log's last line
MAX_LOGS = 20  # those that were written last
LOG_TAIL_BYTES = 8192


def read_log_tails(context: Context) -> list[tuple[StoredContainer, str]]:
    """Return the end of each recently written log, in its driver's format, the newest first.

    The text may contain secrets. Use this with `Context.cached`.
    """
    since = context.probes.clock()["now"] - MAX_AGE_S
    logs = []
    for container in context.cached(read_containers):
        if not container["pid"] and container["ended_at"] < since:
            continue
        is_local = container["logs"][0] == "local"
        name = "local-logs/container.log" if is_local else f"{container['id']}-json.log"
        path = f"{container_directory(context, container['id'])}/{name}"
        modified_at = written_at(context, path)
        if modified_at > since:
            logs.append((modified_at, path, container))
    logs.sort(key=lambda log: log[0], reverse=True)
    return [
        (container, context.probes.tail(path, LOG_TAIL_BYTES) or "")
        for _, path, container in (logs if context.is_deep else logs[:MAX_LOGS])
    ]


def written_at(context: Context, path: str) -> float:
    """Return when a file was last written, in s since 1970; 0 if it does not exist."""
    file = context.probes.stat(path)
    return file.mtime_s if file else 0.0


# -- Containers without a restart policy


def _containers_without_restart(context: Context) -> list[str]:
    """Return the running containers that would stay stopped after a restart of the Engine.

    Swarm tasks are replaced, and containers with a restart policy are restarted. A container that
    is removed on exit (`--rm`) cannot be started again. This reads the Engine's files, because the
    Engine may not answer.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    names = []
    for container in context.cached(read_containers):
        is_restarted = container["service"] or container["policy"] != "no"
        is_up = container["state"] in ("running", "paused")
        if is_up and not is_restarted and not container["is_passing"]:
            names.append(container["name"])
    return sorted(names)


UNRESTARTED = FactSource("engine.unrestarted", _containers_without_restart)


# -- Ingress sandbox

SANDBOX = "/run/docker/netns/ingress_sbox"


def ingress_addresses(context: Context) -> set[str]:
    """Return the addresses to which the Engine forwards ingress ports; none outside a Swarm.

    Since 29.8 these ports are mapped like a container's, in the chain DOCKER and with a
    docker-proxy (https://github.com/moby/moby/pull/53118), so only their destination distinguishes
    them. The kernel is queried, because a manager without a leader does not describe its networks.
    Needs root.
    """
    if not context.probes.is_root():
        raise PermissionError(1, "", SANDBOX)
    try:
        links = context.probes.run("nsenter", f"--net={SANDBOX}", "ip", "-j", "address")
    except CommandFailed:  # there is no such namespace
        return set()
    addresses = set()
    for link in json_text.parse(links):
        addresses |= {address["local"] for address in link["addr_info"]}
    return addresses
