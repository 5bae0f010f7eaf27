"""Finds out whether a container is still denied, or lacks, the Docker socket or a mounted path."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from nodeagent.core.errors import HostError
from nodeagent.diagnose.services.connections.facts import Trouble
from nodeagent.diagnose.services.connections.hints import Line, is_about_request, is_ongoing
from nodeagent.diagnose.services.connections.peers import Client
from nodeagent.diagnose.services.failed_task.logs import trouble_in_log

READ, WRITE, SEARCH = 4, 2, 1
SECRETS = "/run/secrets"
MAX_PATHS = 3
_NO_MANAGER = "not a swarm manager"  # moby daemon/cluster/cluster.go, `errNoManager`
_ON_WORKERS = re.compile(r"(?i)\s*node\.role\s*(==\s*worker|!=\s*manager)\s*")
_SOCKET_ERROR = re.compile(r"(?i)cannot connect|no such file|ENOENT|denied|EACCES")
_SOCKET = re.compile(r"(?:/[\w.-]{1,40}){1,5}/docker\.sock")


class User(NamedTuple):
    uid: int
    groups: tuple[int, ...]


def explain(client: Client, lines: Sequence[Line], now: float) -> Trouble | None:
    """Return the first trouble with a file that the lines show and that is so now."""
    mounts = client.instance.mounts
    has_socket = any(source.endswith("docker.sock") for source in mounts.values())
    is_told = any(_NO_MANAGER in line.text for line in lines)
    if is_told and has_socket and not client.instance.is_on_manager:
        constraints = client.workload.constraints
        if not client.inventory.is_complete or not all(map(_ON_WORKERS.fullmatch, constraints)):
            return {"kind": "not-a-manager"}  # its other constraints may rule out every manager
        return {"kind": "not-a-manager", "constraints": constraints}
    for (kind, path), same in list(_group_lines(client, lines).items())[-MAX_PATHS:]:
        found = None
        if kind == "socket":
            found = _explain_socket(client, path, is_repeated=is_ongoing(same, now))
        elif kind == "log-permission-denied":
            is_written = re.search(r"(?i)writ|creat|mkdir|touch", same[-1].text)
            access = READ | WRITE if is_written or is_ongoing(same, now) else READ
            found = _denial(client, path, access, _mount_of(client, path))
        elif kind == "log-file-missing" and not is_about_request(same[-1].text):
            found = _absence(client, path) if is_ongoing(same, now) else None
        if found:
            return found
    return None


def _group_lines(client: Client, lines: Sequence[Line]) -> dict[tuple[str, str], list[Line]]:
    """Return the lines about the socket or a mounted path, by kind of trouble and path."""
    lines_by_subject: dict[tuple[str, str], list[Line]] = {}
    for line in lines:
        socket, trouble = _SOCKET.search(line.text), trouble_in_log([line.text])
        if socket and _SOCKET_ERROR.search(line.text) and not is_about_request(line.text):
            lines_by_subject.setdefault(("socket", socket[0]), []).append(line)
        elif trouble and trouble.subject.startswith("/"):
            path = posixpath.normpath(trouble.subject)
            if _mount_of(client, path):
                lines_by_subject.setdefault((trouble.kind, path), []).append(line)
    return lines_by_subject


def _mount_of(client: Client, path: str) -> str:
    """Return the mount, secret or config at or above a path; "" for none."""
    for parent in map(str, (path, *PurePosixPath(path).parents)):
        if parent in client.instance.mounts or parent == SECRETS:
            return parent
    return ""


def _explain_socket(client: Client, path: str, *, is_repeated: bool) -> Trouble | None:
    # /var/run is mostly an absolute link, which from outside would lead to the node's own /run.
    mounts = {target.removeprefix("/var"): target for target in client.instance.mounts}
    inside = PurePosixPath(path.removeprefix("/var"))
    targets = [mounts[str(each)] for each in (inside, *inside.parents) if str(each) in mounts]
    if not targets:
        # Many agents look for the socket once, and do without it.
        return {"kind": "socket-not-mounted", "path": path} if is_repeated else None
    source = client.instance.mounts[targets[0]]
    user = _user(client)
    denial = _denied_by(client, source, user, WRITE) if user and source.endswith(".sock") else ""
    return {"kind": "socket-denied", "path": path, "detail": denial} if denial else None


def _absence(client: Client, path: str) -> Trouble | None:
    mount = _mount_of(client, path)
    if client.instance.pid:
        if client.context.exists(f"/proc/{client.instance.pid}/root{path}"):
            return None
    elif mount != SECRETS:
        return None
    if mount == SECRETS:
        secrets = [each for each in client.instance.mounts if each.startswith(SECRETS)]
        return {"kind": "secret-missing", "path": path, "detail": ", ".join(secrets)}
    source = client.instance.mounts[mount]
    return {"kind": "path-missing", "path": path, "detail": f"{source} is mounted at {mount}"}


def _denial(client: Client, path: str, access: int, mount: str) -> Trouble | None:
    """Go from the mount down to the path, and return what first keeps the user out."""
    user = _user(client)
    if user is None:
        return None
    root = f"/proc/{client.instance.pid}/root"
    steps = [str(each) for each in (*reversed(PurePosixPath(path).parents), path)]
    steps = [step for step in steps[steps.index(mount) :] if client.context.exists(root + step)]
    for step in steps:
        needed = SEARCH
        if step == steps[-1]:
            needed = access if step == path else WRITE | SEARCH
        denial = _denied_by(client, root + step, user, needed)
        if denial:
            source = client.instance.mounts.get(mount)
            advice = f"{source} is mounted at {mount}" if source else ""
            return {"kind": "denied", "path": path, "detail": f"{step} {denial}", "advice": advice}
    return None


def _user(client: Client) -> User | None:
    """Return the user of the first process that is not root's: servers start as root."""
    read = client.context.read_text
    pids = [str(client.instance.pid)] if client.instance.pid else []
    for _ in range(8):
        if not pids:
            break
        pid = pids.pop(0)
        status = read(f"/proc/{pid}/status")
        ids = [int(number) for number in re.findall(r"(?m)^[UG]id:\s+\d+\s+(\d+)", status)]
        if len(ids) == 2 and ids[0]:
            groups = "".join(re.findall(r"(?m)^Groups:(.*)", status)).split()
            return User(ids[0], (ids[1], *map(int, groups)))
        pids += read(f"/proc/{pid}/task/{pid}/children").split()
    return None


def _denied_by(client: Client, path: str, user: User, access: int) -> str:
    """Describe a file's owner and mode if they deny the user this access; else return ""."""
    try:
        owner, group, mode = client.context.probes.run("stat", "-Lc", "%u %g %a", path).split()
    except (HostError, ValueError):
        return ""
    shift = 6 if int(owner) == user.uid else 3 if int(group) in user.groups else 0
    if (int(mode, 8) >> shift) & access == access:
        return ""
    return (
        f"belongs to {owner}:{group} with mode {mode}, "
        f"and the program runs as {user.uid}:{user.groups[0]}"
    )
