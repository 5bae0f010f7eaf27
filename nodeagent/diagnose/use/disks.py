"""Checks that disks are mounted and writable, and that users can reach the Engine's socket."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import PurePosixPath

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline import capture
from nodeagent.diagnose.baseline.baseline import (
    IF_INTENDED,
    ProbeResults,
    failed_probes,
    find_baseline,
    run_due_probes,
)
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.data_root import container_title, data_root, running_containers
from nodeagent.diagnose.use import packages
from nodeagent.diagnose.use.mounts import mount_findings
from nodeagent.machine.docker.stored_containers import StoredContainer
from nodeagent.machine.linux.proc import mounted_at_boot
from nodeagent.machine.probes.protocol import WriteTarget
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check

NOBODY = 65534
DIRECTORIES = ("/", "/tmp", "/var", "/var/log", str(paths.STATE))
ENGINE_DIRECTORIES = ("containers", "image", "network", "overlay2", "swarm", "tmp", "volumes")
_PASSWD_ENTRY = re.compile(r"(?m)^([^:]+):[^:]*:(\d+):(\d+):")  # passwd(5)


def _probe_disks(context: Context) -> ProbeResults:
    """Write where the node and its containers write, as the same user, and check their mounts."""
    engine_root = data_root(context)
    engine_directories = (f"{engine_root}/{name}" for name in ENGINE_DIRECTORIES)
    present = filter(context.exists, (*engine_directories, *packages.APT_DIRECTORIES))
    directories = (*DIRECTORIES, engine_root, *present)
    targets = {f"write to {path}": WriteTarget(path) for path in directories}
    wanted = set(mounted_at_boot(context.read_text("/etc/fstab")))
    mounted = capture.capture_mounts(context)
    targets |= {f"write to {path}": WriteTarget(path) for path in sorted(wanted & set(mounted))}
    targets |= _engine_targets(context, engine_root)
    for container in running_containers(context):
        targets |= _container_targets(context, container)
        for source in container["mounts"].values():
            wanted.update(map(str, (source, *PurePosixPath(source).parents)))
    mount_errors = {
        f"mount {path}": "" if path in mounted else "nothing is mounted there" for path in wanted
    }

    def run_all(due: list[str]) -> dict[str, str]:
        written = [name for name in due if name in targets]
        errors = context.probes.write([targets[name] for name in written])
        results = {name: mount_errors[name] for name in due if name in mount_errors}
        results |= zip(written, errors, strict=False)
        for name, target in targets.items():
            process, is_inside, _ = target.path.partition("/root/")
            if is_inside and not context.read_text(f"{process}/cmdline"):
                results.pop(name, None)  # its container has exited meanwhile
        return results

    expected = context.cached(find_baseline).passed_probes
    mounts = [
        name for name, error_text in mount_errors.items() if not error_text or name in expected
    ]
    return run_due_probes(context, [*sorted(mounts), *targets], run_all)


def _engine_targets(context: Context, engine_root: str) -> dict[str, WriteTarget]:
    """Return, by probe name, the data-root as each daemon's unit sees it, and the socket."""
    targets = {}
    with contextlib.suppress(HostError):
        for unit in filter(context.is_active, (paths.ENGINE_UNIT, paths.CONTAINERD_UNIT)):
            root = f"/proc/{context.unit(unit)['MainPID']}/root"
            targets[f"write to {engine_root} as {unit}"] = WriteTarget(f"{root}{engine_root}")
        if context.is_active(paths.ENGINE_UNIT):
            targets |= _socket_targets(context)
    return targets


def _socket_targets(context: Context) -> dict[str, WriteTarget]:
    """Return the Engine's socket for its group, and for each user who is or was a member."""
    socket = str(paths.ENGINE_SOCKET)
    group = re.search(r"(?m)^docker:[^:]*:(\d+):(.*)", context.read_text("/etc/group"))
    members = group[2].split(",") if group else []
    targets = {}
    if group:
        targets[f"use {socket} as the group docker"] = WriteTarget(
            socket, uid=NOBODY, gid=int(group[1])
        )
    for user, uid, gid in _PASSWD_ENTRY.findall(context.read_text("/etc/passwd")):
        name = f"use {socket} as user {user}"
        if user in members or name in context.cached(find_baseline).passed_probes:
            best_gid = group[1] if group and user in members else gid
            targets[name] = WriteTarget(socket, uid=int(uid), gid=int(best_gid))
    return targets


def _container_targets(context: Context, container: StoredContainer) -> dict[str, WriteTarget]:
    """Return, by probe name, a container's volumes and mounts as its first process sees them."""
    status = context.read_text(f"/proc/{container['pid']}/status")
    ids = [int(number) for number in re.findall(r"(?m)^[UG]id:\s+\d+\s+(\d+)", status)]
    targets = {}
    for inside in {*container["mounts"], *container["written"]} if len(ids) == 2 else ():
        source = container["mounts"].get(inside, "")
        is_written = inside in container["written"]
        access = "write to" if is_written else "read"
        path = os.path.normpath(f"/proc/{container['pid']}/root/{inside}")
        target = WriteTarget(path, ids[0], ids[1], is_written)
        targets[f"{access} {source or inside} as {container_title(container)}"] = target
    return targets


DISKS = FactSource("try.disks", _probe_disks, is_slow=True)


def _check_disks(facts: Facts) -> Iterator[Finding]:
    """Report disks that are no longer mounted, and paths that can no longer be read or written."""
    for name, error in failed_probes(facts, DISKS).items():
        mount_point = name.removeprefix("mount ")
        if mount_point != name:
            cause = f"the disk at {mount_point} is not mounted any more"
            evidence = f"{shell_command('findmnt', mount_point)}: {error}"
            yield failure(cause=cause, evidence=(evidence, IF_INTENDED))
        else:
            du = shell_command("du", "-xh", "-d2", name.partition(" as ")[0].split(" ")[-1])
            is_of_user = " as user " in name
            yield Finding(
                cause=f"cannot {name}: {error}",
                evidence=(IF_INTENDED,) if is_of_user else (),
                severity="warn" if is_of_user else "fail",
                keywords="/etc/group" if name.startswith("use ") else "",
                look=(f"{du} | sort -h | tail",) if "No space" in error else (),
                explains=("use.start", "use.ports", "use.packages"),
            )
    yield from mount_findings(facts)


CHECKS = (post_startup_check("use.disks", "use", "disks are mounted and writable", _check_disks),)
