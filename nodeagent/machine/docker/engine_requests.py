"""The Engine's client for code that has only the standard library, or must start quickly."""

from __future__ import annotations

import json
import socket
from typing import IO, TYPE_CHECKING, Any, cast

from nodeagent.core import paths
from nodeagent.machine.docker.socket_owner import refuse_other_engine
from nodeagent.machine.ssh.remote_programs import output_of

if TYPE_CHECKING:
    from http.client import HTTPConnection

_TIMEOUT_S = 20
_STREAM_TIMEOUT_S = 15.0  # for the next part of a response
_STREAM_BUFFER_BYTES = 2**17


class EngineRefusal(OSError):
    def __init__(self, status: int, message: object) -> None:
        # A registry's errors arrive on several lines.
        self.status, self.message = status, " ".join(str(message).split())
        super().__init__(f"the Engine answers {status}: {self.message}")


def connect_to_engine(
    timeout_s: float | None = _TIMEOUT_S, socket_path: str = ""
) -> HTTPConnection:
    """Raises OSError. The connection never reconnects, which would start a stopped Engine."""
    import http.client

    connection = http.client.HTTPConnection("docker")
    connection.auto_open = 0
    connection.sock = _connect(socket_path or str(paths.ENGINE_SOCKET), timeout_s)
    return connection


def open_engine_response(path: str, *, may_pause: bool = False) -> IO[bytes]:
    """Return the body of the response to a GET as a file; raises OSError.

    With HTTP/1.1, each line of a log would be a chunk, and http.client is slow to load and to read.
    """
    with _connect(str(paths.ENGINE_SOCKET), _STREAM_TIMEOUT_S) as connection:
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n".encode())
        response = cast(IO[bytes], connection.makefile("rb", _STREAM_BUFFER_BYTES))
        status = response.readline().split()[1:2]
        while response.readline().strip():
            pass
        if may_pause:
            connection.settimeout(None)
    if not status:
        raise OSError("its Docker Engine does not answer")
    if status != [b"200"]:
        raise EngineRefusal(int(status[0]), json.load(response).get("message"))
    return response


def ask_engine(
    path: str,
    body: Any = None,
    registry_auth: str = "",
    method: str = "GET",
    timeout_s: float | None = _TIMEOUT_S,
) -> Any:
    """Return the Engine's answer, or raise OSError. With a body, the request is a POST."""
    import http.client

    headers = {"Content-Type": "application/json"}
    if registry_auth:
        headers["X-Registry-Auth"] = registry_auth
    connection = connect_to_engine(timeout_s)
    try:
        if body is None:
            connection.request(method, path, headers=headers)
        else:
            connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
        answer = json.loads(text) if text or (body is None and method == "GET") else {}
    except (ValueError, http.client.HTTPException) as error:
        raise OSError(f"the Engine's answer is unclear: {error}") from error
    if response.status not in (200, 201, 204):
        message = answer.get("message", answer) if isinstance(answer, dict) else answer
        raise EngineRefusal(response.status, message)
    return answer


def ask_engine_or_none(path: str) -> Any:
    try:
        return ask_engine(path)
    except OSError:
        return None


def ask_running_engine(path: str) -> Any:
    """Return None if the Engine is down: a request to its socket would start it."""
    return ask_engine_or_none(path) if is_engine_running() else None


def is_engine_running() -> bool:
    return output_of("systemctl", "is-active", paths.ENGINE_UNIT).strip() == "active"


def has_autolock(info: dict[str, Any]) -> bool:
    for key in ("Swarm", "Cluster", "Spec", "EncryptionConfig"):
        info = info.get(key) or {}
    return bool(info.get("AutoLockManagers"))


def _connect(socket_path: str, timeout_s: float | None) -> socket.socket:
    refuse_other_engine(socket_path, timeout_s)
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(timeout_s)
    try:
        connection.connect(socket_path)
    except OSError:
        connection.close()
        raise
    return connection
