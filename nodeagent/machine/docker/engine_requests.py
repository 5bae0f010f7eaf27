"""The Engine's client for code that has only the standard library, or must start quickly."""

from __future__ import annotations

import json
import socket
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.socket_owner import refuse_other_engine
from nodeagent.machine.ssh.remote_programs import output_of

_TIMEOUT_S = 20


class EngineRefusal(OSError):
    def __init__(self: EngineRefusal, status: int, message: object) -> None:
        # A registry's errors arrive on several lines.
        self.status, self.message = status, " ".join(str(message).split())
        super().__init__(f"the Engine answers {status}: {self.message}")


def connect_to_engine(timeout_s: float | None = _TIMEOUT_S) -> Any:
    """Return an HTTPConnection, or raise OSError."""
    import http.client

    refuse_other_engine(paths.ENGINE_SOCKET, timeout_s)
    connection = http.client.HTTPConnection("docker")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(timeout_s)
    connection.sock.connect(str(paths.ENGINE_SOCKET))
    return connection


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
