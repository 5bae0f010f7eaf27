"""Compares each mount, as its container sees it, with the machine's path and the image's files.

A container keeps the inodes that were mounted when it started, whatever happens to their paths
later. The findings belong to the check use.disks.
"""

from __future__ import annotations

import contextlib
import glob
import posixpath
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import CLOCK, Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, data_root, running_containers
from nodeagent.diagnose.services.failures import update_command
from nodeagent.diagnose.use.listeners import STARTUP_S
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc import parse_mount_table
from nodeagent.machine.probes.protocol import Stat
from nodeagent.shared.findings import Facts, Finding, Severity, join_first
from nodeagent.shared.fixes import Fixes, restarts, safe

MAX_COMPARED_BYTES = 262_144  # bigger files are compared only by their sizes
MAX_IMAGE_FILES = 30  # that are examined below one mount
MAX_IMAGE_ENTRIES = 200  # likewise, with directories and links
MAX_NAMES = 3  # of files in one finding
BACKUPS = "/var/backups"

# Upgrades and the machine's own tools replace these, and nobody restarts containers for that.
_SYSTEM_FILE = re.compile(
    r"/(usr|lib|bin|sbin)/(?!local/).*|/etc/ssl/certs/ca-certificates\.crt"
    r"|/etc/(localtime|timezone|passwd|group|shadow|hosts|hostname|resolv\.conf|os-release)"
)
# An empty directory is often mounted here on purpose: to drop default settings, or to collect data.
_NOT_APPLICATION = re.compile(r"/(etc|var(?!/www)|tmp|run|root)(/.*)?|.*/(conf[^/]*|logs?|data)")
_PLACEHOLDER = re.compile(r"(?i)\.|readme")

_STALE_CAUSES = {
    "covered": "has another disk at {target} than this machine has at {source}",
    "unmounted": "has another disk at {target} than this machine has at {source}",
    "deleted": "still has {source} at {target}, but that path no longer exists on this machine",
    "replaced": "still has the old {source} at {target}, which was replaced after it started",
}
_STALE_REASONS = {
    "covered": "a disk was mounted over {source} after the container had started",
    "unmounted": "its disk is no longer mounted at {source}: mount it before the next start",
    "deleted": "restore {source} or remove the mount: the next start will not find it",
    "replaced": "a bind mount keeps its inode when an editor, `sed -i` or `mv` replaces {source}; "
    "to avoid that, mount the directory above it",
}


class StaleMount(TypedDict, total=False):
    """A mount that no longer shows the machine's path. Bundles of 0.5.0 have the first 4 keys."""

    title: str
    service: str
    target: str
    source: str
    kind: str  # a key of _STALE_CAUSES
    container: str
    container_id: str
    pid: int
    has_own_data: bool  # the container may have something there that the machine's path lacks


class HiddenFiles(TypedDict):
    """Files of an image that a mount hides, and that its owner probably expects to be used."""

    title: str
    service: str
    target: str
    source: str  # of an empty bind mount; "" for a volume with older versions of the files
    files: list[str]  # relative to the target


def mount_findings(facts: Facts) -> Iterator[Finding]:
    """Yield one finding for all stale mounts of a container or service, and one for each hiding."""
    by_title: dict[str, list[StaleMount]] = {}
    for mount in facts.if_collected(STALE_MOUNTS, []):
        by_title.setdefault(mount["title"], []).append({"kind": "covered", **mount})
    for mounts in by_title.values():
        mounts.sort(key=lambda mount: list(_STALE_CAUSES).index(mount["kind"]))
        yield _stale_finding(facts, mounts)
    yield from map(_hiding_finding, facts.if_collected(HIDDEN_FILES, []))


def _stale_finding(facts: Facts, mounts: Sequence[StaleMount]) -> Finding:
    first = mounts[0]
    is_other_disk = first["kind"] in ("covered", "unmounted")
    evidence = [_STALE_REASONS[mount["kind"]].format_map(mount) for mount in mounts]
    if any(mount.get("has_own_data") for mount in mounts):
        evidence.append(
            "a restart takes its present files away, so save them first, and merge what you need; "
            "`docker cp` would copy the machine's files instead"
        )
    return Finding(
        cause=f"{first['title']} {_STALE_CAUSES[first['kind']].format_map(first)}",
        evidence=tuple(dict.fromkeys(evidence)),
        fix=_stale_fix(mounts, int(facts[CLOCK]["now"])) if "pid" in first else (),
        look=(shell_command("findmnt", "--target", first["source"]),) if is_other_disk else (),
        service=first["service"],
        severity="fail" if is_other_disk else "warn",
        keywords=" ".join(mount["source"] for mount in mounts),
    )


def _stale_fix(mounts: Sequence[StaleMount], now: int) -> Fixes:
    """Return the commands that save the container's files, and restart it if that is safe.

    An unmounted disk still has its files, and may be too big to be copied.
    """
    first = mounts[0]
    to_save = [each for each in mounts if each["has_own_data"] and each["kind"] != "unmounted"]
    saves = [_save_command(mount, now) for mount in to_save]
    if any(mount["kind"] in ("unmounted", "deleted") for mount in mounts):
        return tuple(map(safe, saves))
    if first["service"]:
        return (*map(safe, saves), update_command(first["service"], "--force"))
    return (
        restarts(" && ".join([*saves, shell_command("docker", "restart", first["container"])])),
    )


def _save_command(mount: StaleMount, now: int) -> str:
    """Return a command that copies the container's own view, and needs no program in its image.

    It copies nothing once the process has ended, or if it has been run before.
    """
    process = f"/proc/{int(mount['pid'])}"
    name = f"{mount['container']}{mount['target'].replace('/', '-')}"
    directory = f"{BACKUPS}/{name}.{now}"
    is_same = shell_command("grep", "-q", mount["container_id"], f"{process}/cgroup")
    mkdir = shell_command("mkdir", "-m", "700", directory)
    copy = shell_command("cp", "-a", f"{process}/root{mount['target']}", directory)
    return f"{is_same} && {mkdir} && {copy}"


def _hiding_finding(hidden: HiddenFiles) -> Finding:
    title, target, source = hidden["title"], hidden["target"], hidden["source"]
    files = f"the image has {join_first(hidden['files'], MAX_NAMES)} there"
    severity: Severity = "info"
    if source:
        cause = f"{title} has the empty directory {source} at {target}, over its image's files"
        advice = (
            f"a bind mount is not filled from the image: put your files into {source} on this "
            "node, or remove the mount; if it should be empty, create a file .keep in it"
        )
        severity = "info" if _NOT_APPLICATION.fullmatch(target) else "warn"
    else:
        cause = f"{title} has a volume at {target} with older files than its image"
        advice = (
            "a volume is filled from the image only once: if new images should update these "
            "files, mount the volume only where the data is"
        )
    return Finding(
        cause=cause,
        evidence=(files, advice),
        service=hidden["service"],
        severity=severity,
        keywords=source,
    )


# -- Facts


def _containers_with_mounts(context: Context) -> list[tuple[StoredContainer, list[str]]]:
    """Return the running containers with the targets of their mounts; use it with `cached`.

    A target that the kernel does not list is behind a link, which would resolve on this machine.
    """
    found = []
    for container in running_containers(context):
        with contextlib.suppress(HostError):  # it has just exited
            table = parse_mount_table(context.read_text(f"/proc/{container['pid']}/mounts"))
            targets = {*container["mounts"], *container["written"]}
            found.append((container, sorted(targets & {each.mount_point for each in table})))
    return found


def _inside(container: StoredContainer, path: str) -> str:
    return f"/proc/{container['pid']}/root{path}"


def _entries(context: Context, directory: str) -> list[str]:
    pattern = glob.escape(directory)
    return [*context.probes.glob(f"{pattern}/*"), *context.probes.glob(f"{pattern}/.*")]


def _have_same_content(context: Context, first: str, second: str) -> bool:
    """Whether two files are equal. Sockets, pipes and devices have no size, and are not opened."""
    sizes = {file.size_bytes if file else 0 for file in map(context.probes.stat, (first, second))}
    if len(sizes) > 1 or 0 in sizes:
        return False
    return len({context.probes.read(path, MAX_COMPARED_BYTES) for path in (first, second)}) == 1


def _find_stale_mounts(context: Context) -> list[StaleMount]:
    found = []
    for container, targets in context.cached(_containers_with_mounts):
        for target in filter(container["mounts"].get, targets):
            with contextlib.suppress(HostError):  # it has just exited
                found += _compare_with_source(context, container, target)
    return found


def _compare_with_source(
    context: Context, container: StoredContainer, target: str
) -> list[StaleMount]:
    """Return the mount if it is stale, as a list of at most one."""
    source, path = container["mounts"][target], _inside(container, target)
    inside, outside = context.probes.stat(path), context.probes.stat(source)
    if inside is None:
        return []
    kind = _staleness(context, inside, outside, source)
    # The source of a volume is not always what is mounted: it may have a `subpath`.
    if not kind or (kind in ("replaced", "deleted") and target not in container["binds"]):
        return []
    is_written = target in container["written"]
    if inside.is_directory:
        has_own_data = is_written and bool(_entries(context, path))
    else:
        is_changed = is_written and inside.mtime_s > container["began_at"]
        has_own_data = inside.size_bytes > 0 and (is_changed or kind == "deleted")
        is_big = inside.size_bytes > MAX_COMPARED_BYTES
        if _SYSTEM_FILE.fullmatch(source) or (
            not is_big and _have_same_content(context, path, source)
        ):
            return []
    mount = StaleMount(
        title=container_title(container),
        service=container["service"],
        target=target,
        source=source,
        kind=kind,
        container=container["name"],
        container_id=container["id"][:12],
        pid=container["pid"],
        has_own_data=has_own_data,
    )
    return [mount]


def _staleness(context: Context, inside: Stat, outside: Stat | None, source: str) -> str:
    """Return a key of _STALE_CAUSES; "" if the container has what the machine has."""
    if outside and (inside.device, inside.inode) == (outside.device, outside.inode):
        return ""
    parents = filter(None, map(context.probes.stat, map(str, PurePosixPath(source).parents)))
    above = {parent.device for parent in parents}
    if outside is None:
        return "unmounted" if inside.is_directory and inside.device not in above else "deleted"
    if inside.device == outside.device or not inside.is_directory:
        return "replaced"
    return "covered" if inside.device in above else "unmounted"


STALE_MOUNTS = FactSource("meant.mounts", _find_stale_mounts, is_slow=True)


def _find_hidden_files(context: Context) -> list[HiddenFiles]:
    found: dict[tuple[str, str], HiddenFiles] = {}  # one for all tasks of a service
    now = context.probes.clock()["now"]
    for container, targets in context.cached(_containers_with_mounts):
        title = container_title(container)
        is_new = now - container["began_at"] < STARTUP_S  # it may be about to fill its mounts
        for target in () if is_new else targets:
            is_nested = any(str(each) in targets for each in PurePosixPath(target).parents)
            if is_nested or (title, target) in found:
                continue
            with contextlib.suppress(HostError):  # it has just exited
                if files := _hidden_below(context, container, target):
                    source = container["mounts"][target] if target in container["binds"] else ""
                    found[title, target] = HiddenFiles(
                        title=title,
                        service=container["service"],
                        target=target,
                        source=source,
                        files=files,
                    )
    return list(found.values())


def _hidden_below(context: Context, container: StoredContainer, target: str) -> list[str]:
    """Return the image's files that an empty bind mount hides, or of which a volume has old ones.

    The Engine keeps the times of the files that it copies into a new volume.
    """
    root = _root_without_mounts(context, container)
    in_image = _files_below(context, f"{root}{target}") if root else iter(())
    files = dict(islice(in_image, MAX_IMAGE_FILES))
    path = _inside(container, target)
    mounted = context.probes.stat(path) if files else None
    if mounted is None or not mounted.is_directory:
        return []
    if target in container["binds"]:
        return [] if _entries(context, path) else list(files)
    older = []
    for name, file in files.items():
        copy = context.probes.stat(f"{path}/{name}")
        is_older = copy is not None and not copy.link and int(copy.mtime_s) < int(file.mtime_s)
        if is_older and not _have_same_content(context, f"{path}/{name}", f"{root}{target}/{name}"):
            older.append(name)
    return older


def _root_without_mounts(context: Context, container: StoredContainer) -> str:
    """Return where this machine has a container's root, which lacks the container's mounts.

    Returns "" unless the Engine uses overlay2 or containerd's image store (moby
    daemon/internal/layer/filestore.go and daemon/snapshotter/mount.go).
    """
    root, id_ = context.cached(data_root), container["id"]
    mount_id = context.read_text(f"{root}/image/overlay2/layerdb/mounts/{id_}/mount-id").strip()
    if mount_id.isalnum():
        return f"{root}/overlay2/{mount_id}/merged"
    return "".join(context.probes.glob(f"{root}/rootfs/*/{id_}")[:1])


def _files_below(context: Context, directory: str) -> Iterator[tuple[str, Stat]]:
    """Yield the files with content by their relative paths, the topmost first, without links."""
    paths = [directory]
    for path in islice(paths, MAX_IMAGE_ENTRIES):  # the list grows in the loop
        file = context.probes.stat(path)
        if file is None or file.link:
            continue
        if file.is_directory:
            paths += context.probes.glob(f"{glob.escape(path)}/*")
        elif file.size_bytes and not _PLACEHOLDER.match(posixpath.basename(path)):
            yield posixpath.relpath(path, directory), file


HIDDEN_FILES = FactSource("meant.hidden_files", _find_hidden_files, is_slow=True)
