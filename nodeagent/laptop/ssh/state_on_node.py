"""Reads a node's state for node_state.py. It runs there: see machine/ssh/calls.py."""

from __future__ import annotations

import glob
import os
import platform
import re
from dataclasses import field
from typing import Any

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.engine_requests import (
    ask_engine_or_none,
    ask_running_engine,
    has_autolock,
)
from nodeagent.machine.ssh.remote_programs import file_size, output_of, read_text, start_program

_AGENT_VERSION = re.compile(r'"agent_version": "([^"]+)"')


@frozen_dataclass
class ReportedState:
    """What a machine reports. A field with a file's text is "" if the file does not exist."""

    processor: str
    is_installed: bool
    spec: str = field(repr=False)
    hostname: str = ""  # its name in the cluster; machines.txt may use another
    pushed_spec: str = field(default="", repr=False)  # before any push, that of its installation
    old_spec: str = field(default="", repr=False)  # these two are from a push that is under way
    installed_digests: str = ""
    changed_json: str = ""  # these two are for `laptop/push/serial.py`
    serials_json: str = ""
    is_drained_by_push: bool = False
    drained_marker: str = ""  # see `draining_command`
    backup_bytes: int = 0
    release: str = ""  # the digest of the installed release's file
    old_release: str = ""
    version_line: str = ""  # as `nodeagent --version` prints it; the build only `with_version`
    status_json: str = ""
    adoption_json: str = ""
    is_paused: bool = False
    is_classic: bool = False
    engine_version: str = ""
    engine_package: str = ""  # "" unless it is one that `engine.packages` can choose
    switching_to: str = ""  # the package that an unfinished switch installs
    has_autolock: bool = False  # only a manager knows
    is_swarm_leader: bool = False
    lacks_nft: bool = False
    boot_id: str = ""


def node_state(*, with_version: bool) -> ReportedState:
    """`nodeagent --version` costs another start of Python, so the status is used if it will do."""
    status = start_program(paths.LAUNCHER, "status", "--json")
    info = ask_running_engine("/info") or {}
    status_json = status.communicate()[0]
    found = None if with_version else _AGENT_VERSION.search(status_json)
    version_line = f"nodeagent {found[1]}" if found else output_of(paths.LAUNCHER, "--version")
    packages = [
        name
        for name in ("docker.io", "docker-ce")
        if file_size(f"{paths.DPKG_INFO}/{name}.md5sums")
    ]
    return ReportedState(
        processor=platform.machine(),
        hostname=platform.node(),
        is_installed=os.path.exists(paths.LAUNCHER),
        spec=read_text(paths.SPEC),
        pushed_spec=read_text(paths.PUSHED_SPEC) or read_text(f"{paths.USER_DATA_FILES}/node.yaml"),
        old_spec=read_text(paths.PUSH_OLD_SPEC),
        installed_digests=read_text(paths.PUSH_INSTALLED),
        changed_json=read_text(paths.PUSH_CHANGED),
        serials_json=read_text(paths.PUSH_SERIALS),
        is_drained_by_push=os.path.exists(paths.PUSH_DRAINED),
        drained_marker=read_text(paths.PUSH_DRAINED),
        backup_bytes=sum(map(file_size, glob.glob(f"{paths.BACKUPS}/*.backup"))),
        release=read_text(paths.RELEASE_DIGEST).strip(),
        old_release=read_text(paths.PUSH_OLD_RELEASE).strip(),
        version_line=version_line,
        status_json=status_json,
        adoption_json=read_text(paths.ADOPTED),
        is_paused=os.path.exists(paths.PAUSED),
        is_classic=read_text(paths.SWARM_MODE).strip() == "classic",
        engine_version=info.get("ServerVersion", ""),
        has_autolock=has_autolock(info),
        is_swarm_leader=_is_swarm_leader(info),
        boot_id=read_text(paths.BOOT_ID).strip(),
        engine_package="".join(packages[:1]),
        switching_to=read_text(f"{paths.PUSH_SWITCH}/target"),
        lacks_nft=not os.path.exists(paths.NFT),
    )


def _is_swarm_leader(info: dict[str, Any]) -> bool:
    swarm = info.get("Swarm") or {}
    if not swarm.get("ControlAvailable") or swarm.get("Error"):  # no manager, or it has no leader
        return False
    node = ask_engine_or_none(f"/nodes/{swarm['NodeID']}") or {}
    return bool((node.get("ManagerStatus") or {}).get("Leader"))
