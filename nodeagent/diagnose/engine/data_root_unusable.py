"""Checks that the Engine can use its data-root, and has left no data in another one."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT, DataRoot
from nodeagent.diagnose.engine.findings import (
    BROKEN_WITHOUT_ENGINE,
    RESTART_ENGINE,
    Commands,
    with_start_if_down,
)
from nodeagent.diagnose.engine.read_unit import is_engine_running
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.spec.daemon_json import DEFAULT_DATA_ROOT


def _check_data_root(facts: Facts) -> Iterator[Finding]:
    """Find a data-root that the Engine cannot use, or that is not the one it used before.

    Images and containers that were left in another directory are hidden, but not lost.
    """
    root = facts[DATA_ROOT]
    path = root["path"]
    reason = _why_root_is_unusable(root, is_used=is_engine_running(facts))
    if reason:
        yield failure(
            cause=reason,
            evidence=(f"data-root: {path}",),
            fix=_data_root_fix(facts),
            look=(f"findmnt --target {shlex.quote(path)}",),
            explains=BROKEN_WITHOUT_ENGINE,
        )
        return
    old_images = sum(root["default_images"].values())
    old_containers = root["default_containers"]
    is_empty = not any(root["images"].values()) and not root["containers"]
    if (old_images or old_containers) and is_empty:
        yield warning(
            cause=f"the Engine's data is in {path} now: {old_containers} containers and "
            f"{old_images} images are left in {DEFAULT_DATA_ROOT}",
            evidence=(f"data-root: {path}",),
            look=(f"ls {DEFAULT_DATA_ROOT}/containers",),
        )
    path_in_use = running_info(facts).get("root")
    if path_in_use and path_in_use != path and not root["entries"]:
        # After a restart, the Engine would be empty, without its containers and its Swarm.
        yield warning(
            cause=f"the Engine uses {path_in_use}, and {path}, which is empty, from its next start",
            evidence=(f"data-root: {path}",),
            fix=(f"sudoedit {paths.DAEMON_JSON}  # data-root: {path_in_use}, or move its data",),
            explains=("eng.cfg.drift",),
        )


def _data_root_fix(facts: Facts) -> Commands:
    """Return the commands that give the Engine its data-root back.

    The Engine is started only if the mount succeeds, because without its disk it would start afresh
    in an empty directory. One that has already done so runs again even if the mount fails.
    """
    root = facts[DATA_ROOT]
    path = shlex.quote(root["path"])
    mount_point = shlex.quote(root["not_mounted"]) if root["not_mounted"] else ""
    if mount_point and is_engine_running(facts):
        stop = "systemctl stop docker.socket docker.service"
        return (stop, f"mount {mount_point}", "systemctl start docker.service")
    if mount_point:
        return (
            "systemctl reset-failed docker.service",
            f"mount {mount_point} && {RESTART_ENGINE[0]}",
        )
    if root["uid"]:
        return with_start_if_down(facts, (f"chown root: {path}",))
    return ()  # only the owner knows where the data is


def _why_root_is_unusable(root: DataRoot, *, is_used: bool) -> str:
    """Return why the Engine cannot keep its data in its data-root; "" if it can.

    A missing directory is created at the next start, so that is a fault only while it `is_used`.
    """
    path = root["path"]
    if root["is_there"] and not root["is_directory"]:
        if root["link"]:
            return f"{path} is a link to {root['link']}, which is not there"
        return f"{path} is not a directory"
    if root["not_mounted"]:
        return f"the disk that /etc/fstab has for {root['not_mounted']} is not mounted"
    if root["uid"]:
        return f"{path} belongs to user {root['uid']}, not to root"
    if not root["is_there"] and is_used:
        return f"{path} is gone while the Engine runs"
    return ""


CHECKS = (Check("eng.dataroot", "engine", "the Engine finds its data", _check_data_root),)
