"""Learns the installed dockerd's version from the running Engine, if that is the same program.

`dockerd --version` takes a tenth of a second of processor time, thirty times as much as a request.
"""

from __future__ import annotations

import re
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.client_factory import EngineSocket
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.network.api_error_types import REQUEST_ERRORS
from nodeagent.machine.systemd.systemctl import SystemdManager

TIMEOUT_S = 1.0


def version_if_running(program: Path) -> str:
    """Return the Engine's version if it was started from this file as it is now; otherwise ""."""
    try:
        return _engine_version() if _is_running(program) else ""
    except (HostError, OSError, *REQUEST_ERRORS):
        return ""


def _is_running(program: Path) -> bool:
    """Raises OSError if the Engine's unit is stopped."""
    started_ns = mtime_cache.invocation_link(paths.ENGINE_UNIT).lstat().st_mtime_ns
    # A package sets the modification time of its files, but cannot set this one: inode(7).
    installed_ns = max(program.stat().st_ctime_ns, program.lstat().st_ctime_ns)
    if installed_ns >= started_ns:
        return False
    unit = SystemdManager().unit(paths.ENGINE_UNIT)
    return unit.is_active and bool(unit.command) and program.samefile(unit.command[0].text)


def _engine_version() -> str:
    """Read the header `Server: Docker/26.1.5 (linux)`; for /version the Engine runs programs."""
    with EngineSocket(paths.ENGINE_SOCKET).client(TIMEOUT_S) as client:
        response = client.get(f"{client.base_url}/_ping", timeout=TIMEOUT_S)
    server = re.match(r"Docker/([^\s,]+) ", response.headers.get("Server", ""))
    return server[1] if server else ""
