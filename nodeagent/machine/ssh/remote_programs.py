"""Shared code of the programs that the user's computer runs with `python3 -` over SSH.

Such a program is a function in a command's on_node.py, or `identity` here. It is not stored on the
machine, and returns a value that is printed as JSON. A machine may have any release or none, so it
uses only the standard library, `paths`, socket_owner.py and this file; remote_script.py joins these
into one script. The script has to start under Python 3.6, in order to report it as too old, which
is why some annotations are quoted. Modules that are slow to load are imported where they are
needed.
"""

import hashlib
import json
import os
import platform
import socket
import subprocess
import threading
import time
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.socket_owner import refuse_other_engine

_TIMEOUT_S = 20
_LISTENING_STATES = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}  # in /proc/net


class EngineRefusal(OSError):
    def __init__(self: "EngineRefusal", status: int, message: object) -> None:
        # A registry's errors arrive on several lines.
        self.status, self.message = status, " ".join(str(message).split())
        super().__init__(f"the Engine answers {status}: {self.message}")


def identity() -> "dict[str, Any]":
    """Return the fields of `MachineIdentity`. This needs neither the agent nor the Engine."""
    try:
        addresses = [address.partition("/")[0] for _, address in list_interfaces()]
    except (OSError, ValueError, subprocess.SubprocessError):
        addresses = []
    try:
        fingerprints = fingerprints_of(json.loads(_read_as_edited(paths.SECRETS)))
    except ValueError:
        fingerprints = []
    return {
        "hostname": platform.node(),
        "addresses": addresses,
        "spec": _read_as_edited(paths.SPEC),
        "identity_json": _read_as_edited(paths.IDENTITY),
        "fingerprints": fingerprints,
    }


def fingerprints_of(secrets: Any) -> "list[str]":
    """Return the fingerprints of the keys in a parsed secrets.json; none if it is damaged."""
    try:
        keys = [("ca", pem) for pem in secrets.get("authorities", ())]
        if "cluster_key" in secrets:
            keys.append(("key", secrets["cluster_key"]))
        return [f"{kind} SHA256:{_digest(key)}" for kind, key in keys]
    except (ValueError, TypeError, AttributeError):
        return []


def has_ufw() -> bool:
    return "ENABLED=yes" in read_text("/etc/ufw/ufw.conf")


def _read_bytes(path: object) -> bytes:
    try:
        with open(str(path), "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return b""


def read_text(path: object) -> str:
    """Return a file's text; "" if there is no such file."""
    return _read_bytes(path).decode("utf-8", "replace")


def _read_as_edited(path: object) -> str:
    """Like `read_text`, for a file that an editor may have saved as UTF-16 or with a BOM."""
    data = _read_bytes(path)
    is_utf16 = data[:2] in (b"\xff\xfe", b"\xfe\xff")
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")


def file_size(path: str) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def _digest(key: str) -> str:
    return hashlib.sha256(f"nodeagent {key.strip()}".encode()).hexdigest()


def start_program(*words: object) -> "subprocess.Popen[str]":
    command = ["timeout", str(_TIMEOUT_S), *map(str, words)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def output_of(*words: object) -> str:
    """Return what a program prints, whatever its exit code; "" if it is missing or hangs."""
    command = [str(word) for word in words]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def in_threads(function: Any, items: Any, timeout_s: float) -> "dict[Any, Any]":
    """Call a function for all items at once; return the results that arrive in time, by item."""
    results = {}

    def call(item: Any) -> None:
        results[item] = function(item)

    threads = [threading.Thread(target=call, args=(each,), daemon=True) for each in set(items)]
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(results)


def list_interfaces() -> "list[tuple[str, str]]":
    """Return the name of an interface and `ADDRESS/PREFIX`, for each IPv4 address."""
    interfaces = []
    output = subprocess.check_output(["ip", "-json", "-4", "address"], timeout=5)
    for link in json.loads(output):
        for entry in link.get("addr_info", ()):
            name = entry.get("label", link["ifname"])
            interfaces.append((name, f"{entry['local']}/{entry['prefixlen']}"))
    return interfaces


def listening_ports() -> "list[int]":
    ports = set()
    for table, listening_state in _LISTENING_STATES.items():
        for line in read_text(f"/proc/net/{table}").splitlines()[1:]:
            _, local, _, state = line.split()[:4]
            if state == listening_state:
                ports.add(int(local.rpartition(":")[2], 16))
    return sorted(ports)


def connect_to_engine(timeout_s: "float | None" = _TIMEOUT_S) -> Any:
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
    timeout_s: "float | None" = _TIMEOUT_S,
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


def has_autolock(info: "dict[str, Any]") -> bool:
    for key in ("Swarm", "Cluster", "Spec", "EncryptionConfig"):
        info = info.get(key) or {}
    return bool(info.get("AutoLockManagers"))
