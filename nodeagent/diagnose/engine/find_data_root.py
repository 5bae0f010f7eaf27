"""Finds the Engine's data-root and counts what is in it, which works while the Engine is down."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import TypedDict

from nodeagent.agent.steps.swarm_mode import SWARM_STATE
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.linux.proc import mounted_at_boot, parse_mount_table
from nodeagent.machine.model import CommandWord
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.spec import daemon_json as spec_daemon_json
from nodeagent.spec.daemon_json import DEFAULT_DATA_ROOT


def data_root(context: Context) -> str:
    """Return where the Engine keeps its data, by its flags and its file.

    Several sources call this, so it uses only the unit properties that they share. It misses a flag
    that is set in a variable, such as $DOCKER_OPTS of /etc/default/docker.
    """
    start = ""
    with contextlib.suppress(HostError):  # a full disk may be why systemd does not answer
        unit = context.units.get(paths.ENGINE_UNIT, {})
        start = unit.get("ExecStart", "")
    command = [CommandWord(word.rstrip(";"), source_file="") for word in start.split()]
    daemon_json = context.read_text(paths.DAEMON_JSON)
    root = spec_daemon_json.data_root(daemon_json, command)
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
    default_images: dict[str, int]  # those left in the default data-root, if this is another one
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
    if root != str(DEFAULT_DATA_ROOT):
        default_images = _count_images(context, str(DEFAULT_DATA_ROOT))
        default_containers = len(context.probes.glob(f"{DEFAULT_DATA_ROOT}/containers/*"))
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
