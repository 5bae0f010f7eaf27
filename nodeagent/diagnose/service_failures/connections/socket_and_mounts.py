"""Finds in a running container's log that it cannot use the Docker socket or a mounted path."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence

from nodeagent.diagnose.service_failures.connections.hosts_and_ports_in_logs import (
    Line,
    is_about_request,
    is_ongoing,
)
from nodeagent.diagnose.service_failures.connections.read_recent_logs import Trouble
from nodeagent.diagnose.service_failures.connections.try_peers import Client
from nodeagent.diagnose.service_failures.failed_task.add_mount_details import innermost_target
from nodeagent.diagnose.service_failures.log_patterns import trouble_in_log
from nodeagent.machine.swarm.services import SECRETS_DIRECTORY

_NO_MANAGER = "not a swarm manager"  # moby daemon/cluster/cluster.go, `errNoManager`
_SOCKET_ERROR = re.compile(r"(?i)cannot connect|no such file|ENOENT|denied|EACCES")
_SOCKET = re.compile(r"(?:/[\w.-]{1,40}){1,5}/docker\.sock")


def explain(client: Client, lines: Sequence[Line], now: float) -> Trouble | None:
    """Return the first trouble with a file that the lines keep showing.

    One line is not enough: many programs look for a file or the socket once, and do without it.
    """
    has_socket = any(source.endswith("docker.sock") for source in client.container.mounts.values())
    is_told = any(_NO_MANAGER in line.text for line in lines)
    if is_told and has_socket and not client.container.is_on_manager:
        return {"kind": "not-a-manager"}
    seen: dict[tuple[str, str], list[Line]] = {}  # by the kind of trouble, and the path
    for line in lines:
        trouble = _trouble_in_line(client, line.text)
        if trouble:
            same = seen.setdefault((trouble["kind"], trouble["path"]), [])
            same.append(line)
            if is_ongoing(same, now):
                return trouble
    return None


def _trouble_in_line(client: Client, text: str) -> Trouble | None:
    mounts, pid = client.container.mounts, client.container.pid
    socket, logged = _SOCKET.search(text), trouble_in_log([text])
    is_denied = logged is not None and logged.kind == "log-permission-denied"
    if socket and _SOCKET_ERROR.search(text) and not is_about_request(text):
        # /var/run is mostly a link to /run.
        targets = [target.removeprefix("/var") for target in mounts]
        if not innermost_target(socket[0].removeprefix("/var"), targets):
            return {"kind": "socket-not-mounted", "path": socket[0]}
        if is_denied and pid:
            return {"kind": "socket-denied", "path": socket[0], "detail": "is not open to its user"}
        return None
    if logged is None:
        return None
    path = posixpath.normpath(logged.subject)
    target = innermost_target(path, [*mounts, SECRETS_DIRECTORY])
    if not target:
        return None
    origin = f"{mounts.get(target) or 'a secret or config'} is mounted at {target}"
    if is_denied and pid:
        return {"kind": "denied", "path": path, "detail": origin}
    if logged.kind != "log-file-missing" or is_about_request(text):
        return None
    if pid and client.context.exists(f"/proc/{pid}/root{path}"):
        return None
    if target == SECRETS_DIRECTORY:
        secrets = ", ".join(each for each in mounts if each.startswith(SECRETS_DIRECTORY))
        return {"kind": "secret-missing", "path": path, "detail": secrets}
    return {"kind": "path-missing", "path": path, "detail": origin} if pid else None
