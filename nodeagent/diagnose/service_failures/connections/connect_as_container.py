"""Resolves a name and connects as a container does. Callers choose what may be tried."""

from __future__ import annotations

import contextlib
import sys

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network.container_dns import resolve_in_container
from nodeagent.diagnose.service_failures.connections.inventory import Container

TIMEOUT_S = 3.0
NOT_FOUND = 2  # getent(1)
# The time allows for one lost SYN.
_CONNECT_SCRIPT = """
import _socket, sys
connection = _socket.socket()
connection.settimeout(1.3)
try:
    connection.connect((sys.argv[1], int(sys.argv[2])))
    print("connected")
except ConnectionRefusedError:
    print("refused")
except OSError:
    print("unreachable")
"""


def resolve(context: Context, container: Container, name: str) -> list[str] | None:
    """Return a name's addresses in a container on this node; None if that cannot be tried."""
    if not container.pid:
        return None
    try:
        addresses = resolve_in_container(
            context, container.container_id, container.pid, name, services="files dns", attempts=1
        )
    except CommandFailed as error:
        return [] if error.exit_status == NOT_FOUND else None
    except HostError:
        return None
    return addresses or None


def connect(context: Context, container: Container, address: str, port: int) -> str:
    """Return connected, refused or unreachable; "" if it cannot be tried."""
    if not container.pid:
        return ""
    python = (sys.executable, "-I", "-S", "-c", _CONNECT_SCRIPT, address, str(port))
    with contextlib.suppress(HostError):
        command = ("nsenter", f"--net=/proc/{container.pid}/ns/net", *python)
        return context.probes.run(*command, timeout_s=TIMEOUT_S).strip()
    return ""
