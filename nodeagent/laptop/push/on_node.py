"""Reads a node's state for `push`, `remove` and `uninstall`.

It runs there: see machine/ssh/calls.py.
"""

import glob
import os
import platform
import re
import sys
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.engine_requests import (
    ask_engine_or_none,
    ask_running_engine,
    has_autolock,
)
from nodeagent.machine.ssh.remote_programs import file_size, output_of, read_text, start_program

_AGENT_VERSION = re.compile(r'"agent_version": "([^"]+)"')


def node_state() -> "dict[str, Any]":
    """Return the fields of `NodeState`, for `push`, `remove` and `uninstall`.

    `nodeagent --version` costs another start of Python. Without the argument `--version`, the
    version is taken from the status if there is one, and then lacks the build.
    """
    status = start_program(paths.LAUNCHER, "status", "--json")
    info = ask_running_engine("/info") or {}
    status_json = status.communicate()[0]
    found = None if "--version" in sys.argv else _AGENT_VERSION.search(status_json)
    version_line = f"nodeagent {found[1]}" if found else output_of(paths.LAUNCHER, "--version")
    packages = [
        name
        for name in ("docker.io", "docker-ce")
        if file_size(f"{paths.DPKG_INFO}/{name}.md5sums")
    ]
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
        "drained_marker": read_text(paths.PUSH_DRAINED),
        "backup_bytes": sum(map(file_size, glob.glob(f"{paths.BACKUPS}/*.backup"))),
        "release": read_text(paths.RELEASE_DIGEST).strip(),
        "old_release": read_text(paths.PUSH_OLD_RELEASE).strip(),
        "version_line": version_line,
        "status_json": status_json,
        "adoption_json": read_text(paths.ADOPTED),
        "is_paused": os.path.exists(paths.PAUSED),
        "is_classic": read_text(paths.SWARM_MODE).strip() == "classic",
        "engine_version": info.get("ServerVersion", ""),
        "has_autolock": has_autolock(info),
        "is_swarm_leader": _is_swarm_leader(info),
        "boot_id": read_text(paths.BOOT_ID).strip(),
        "engine_package": "".join(packages[:1]),
        "switching_to": read_text(f"{paths.PUSH_SWITCH}/target"),
        "lacks_nft": not os.path.exists(paths.NFT),
    }


def _is_swarm_leader(info: "dict[str, Any]") -> bool:
    swarm = info.get("Swarm") or {}
    if not swarm.get("ControlAvailable") or swarm.get("Error"):  # no manager, or it has no leader
        return False
    node = ask_engine_or_none(f"/nodes/{swarm['NodeID']}") or {}
    return bool((node.get("ManagerStatus") or {}).get("Leader"))
