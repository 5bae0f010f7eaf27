"""Checks who answers at Docker's socket, before any request of ours is sent to it.

A second Engine, such as the docker snap, replaces the socket while docker.service keeps running.
Its answers would show no Swarm, no volumes and no containers, and changes would go to the wrong
Engine. So every client calls `refuse_other_engine` before it connects.

The kernel reports which process wrote an answer. If that process belongs to docker.service, the
Engine is the node's own, whatever its version, package or data-root. Nothing is recorded, so
nothing becomes outdated. A process outside the unit, such as a proxy, is accepted if its answers
describe the unit's data-root.
"""

import json
import os
import shlex
import socket
import struct
import subprocess
import threading
from typing import Any

from nodeagent.core import paths

_UNIT_DIRECTORIES = ("/etc/systemd/system", "/lib/systemd/system", "/usr/lib/systemd/system")
_CREDENTIALS = struct.Struct("3i")  # struct ucred of unix(7): pid, uid, gid
_DESCRIBE_TIMEOUT_S = 5

_own_sockets: "set[tuple[int, int]]" = set()  # by inode and change time
_other_engines: "dict[tuple[int, int, int], tuple[str, str]]" = {}  # also by pid: cause and unit
_describe_lock = threading.Lock()


class OtherEngineError(OSError):
    """Another program than docker.service answers at Docker's socket."""

    def __init__(self: "OtherEngineError", cause: str, unit: str, pid: int) -> None:
        """`unit` is the service that exists to run that program; "" if it has none."""
        self.cause, self.unit, self.pid = cause, unit, pid
        # The other Engine removes the socket when it exits, so it has to be gone first.
        self.fix = f"systemctl restart {paths.ENGINE_SOCKET_UNIT} {paths.ENGINE_UNIT}"
        if unit:
            self.fix = f"systemctl disable --now {shlex.quote(unit)} && {self.fix}"
        elif pid > 1:  # it is 0 in an outer pid namespace, and `kill 0` would end the shell
            self.fix = f"kill {pid:d} && tail --pid={pid:d} -f /dev/null && {self.fix}"
        super().__init__(f"{cause}; to fix that: {self.fix}")


def refuse_other_engine(path: object, timeout_s: "float | None") -> None:
    """Raise OtherEngineError if `path` is Docker's socket, and docker.service is not behind it.

    The first call for each socket file sends a request, and raises OSError if that fails.
    """
    if str(path) != str(paths.ENGINE_SOCKET) or not _has_engine_unit():
        return
    file = os.stat(str(path))
    socket_id = (file.st_ino, file.st_ctime_ns)
    if socket_id in _own_sockets:
        return
    pid, _ = _ask_socket("/_ping", timeout_s)
    cgroups = _cgroups_of(pid)
    if pid and not cgroups:  # it has just exited, or /proc hides it from this user
        return
    is_rootless = any(name.startswith("user@") for name in cgroups)  # its unit has the same name
    if is_rootless or paths.ENGINE_UNIT not in cgroups:
        with _describe_lock:
            _refuse_unless_same_data(socket_id, pid)
    _own_sockets.add(socket_id)


def _has_engine_unit() -> bool:
    """Whether systemd runs, as sd_booted(3) tests it, and docker.service is installed."""
    units = [f"{directory}/{paths.ENGINE_UNIT}" for directory in _UNIT_DIRECTORIES]
    return os.path.isdir(str(paths.RUNTIME_UNITS)) and any(map(os.path.exists, units))


def _ask_socket(request: str, timeout_s: "float | None") -> "tuple[int, bytes]":
    """Return the pid of the process that answers a GET request, and the answer's body.

    SO_PEERCRED would name the process that created the socket, which is usually systemd.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        connection.connect(str(paths.ENGINE_SOCKET))
        connection.sendall(f"GET {request} HTTP/1.0\r\nHost: docker\r\n\r\n".encode())
        first_byte, ancillary, _, _ = connection.recvmsg(1, socket.CMSG_SPACE(_CREDENTIALS.size))
        if not first_byte:
            raise ConnectionResetError("it closed the connection without an answer")
        with connection.makefile("rb") as response:
            body = response.read(1 << 20).partition(b"\r\n\r\n")[2]
    return _CREDENTIALS.unpack(ancillary[0][2])[0], body


def _cgroups_of(pid: int) -> "list[str]":
    """Return the names of the cgroups that contain a process, the innermost last."""
    return _text_of(f"/proc/{pid}/cgroup").replace("/", " ").split()


def _refuse_unless_same_data(socket_id: "tuple[int, int]", pid: int) -> None:
    """Raise OtherEngineError unless this process answers for the data of docker.service."""
    key = (socket_id[0], socket_id[1], pid)
    if key not in _other_engines:
        info = _json_object(_ask_socket("/info", _DESCRIBE_TIMEOUT_S)[1])
        if _is_own_data(info):
            return
        _other_engines[key] = _describe_other_engine(pid, str(info.get("DockerRootDir", "")))
    raise OtherEngineError(*_other_engines[key], pid)


def _is_own_data(info: "dict[str, Any]") -> bool:
    """Whether `docker info` has the data-root of daemon.json, and the id that is stored there.

    The id tells it from an Engine in a container or on another machine. Before 23.0 there is none.
    """
    options = _json_object(_text_of(paths.DAEMON_JSON).encode())
    root = os.path.realpath(str(options.get("data-root") or paths.DEFAULT_DATA_ROOT))
    stored_id = _text_of(f"{root}/engine-id").strip()
    return info.get("DockerRootDir") == root and stored_id in ("", info.get("ID"))


def _describe_other_engine(pid: int, data_root: str) -> "tuple[str, str]":
    """Return the cause, and the other Engine's unit."""
    unit = _unit_with_main_process(pid)
    program = unit or f"{_text_of(f'/proc/{pid}/comm').strip() or 'a program'} (pid {pid})"
    cause = f"a second Engine has taken {paths.ENGINE_SOCKET} from {paths.ENGINE_UNIT}: {program}"
    if data_root:
        cause += f", with its own data in {data_root}"
    return cause, unit


def _unit_with_main_process(pid: int) -> str:
    """Return the service that exists to run a process; "" if it is only a child, as of cron."""
    services = [name for name in _cgroups_of(pid) if name.endswith(".service")]
    if not services:
        return ""
    command = ["systemctl", "show", "--property=MainPID", "--value", "--", services[-1]]
    try:
        main_pid = subprocess.check_output(command, timeout=_DESCRIBE_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise OSError(f"process {pid} answers there, not {paths.ENGINE_UNIT}") from error
    return services[-1] if main_pid.strip() == b"%d" % pid else ""


def _text_of(path: object) -> str:
    """Return a file's text; "" if it cannot be read."""
    try:
        with open(str(path), encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def _json_object(text: bytes) -> "dict[str, Any]":
    """Return the JSON object in a text; {} for anything else."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}
