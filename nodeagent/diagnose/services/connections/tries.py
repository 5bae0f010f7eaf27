"""Resolves a name and connects as a container does. Callers choose what may be tried."""

from __future__ import annotations

import contextlib
import sys

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.config_facts import data_root
from nodeagent.diagnose.services.connections.inventory import Instance

TIMEOUT_S = 3.0
NOT_FOUND = 2  # getent(1)
# $1 is a container's directory, $2 its process, $3 the name.
_RESOLVE_SCRIPT = """
mount --bind "$1/resolv.conf" /etc/resolv.conf && mount --bind "$1/hosts" /etc/hosts || exit 1
export RES_OPTIONS='timeout:1 attempts:1'
exec nsenter --target "$2" --net getent -s 'hosts:files dns' ahostsv4 "$3"
"""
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


def resolve(context: Context, instance: Instance, name: str) -> list[str] | None:
    """Return a name's addresses in a container on this node; None if that cannot be tried."""
    if not instance.pid:
        return None
    directory = f"{context.cached(data_root)}/containers/{instance.container_id}"
    script = ("sh", "-c", _RESOLVE_SCRIPT, "sh", directory, str(instance.pid), name)
    try:
        output = context.probes.run("unshare", "--mount", *script, timeout_s=TIMEOUT_S)
    except CommandFailed as error:
        return [] if error.exit_status == NOT_FOUND else None
    except HostError:
        return None
    return sorted({line.split()[0] for line in output.splitlines() if line.strip()})


def connect(context: Context, namespace: str, address: str, port: int) -> str:
    """Return connected, refused or unreachable; "" if it cannot be tried."""
    python = (sys.executable, "-I", "-S", "-c", _CONNECT_SCRIPT, address, str(port))
    with contextlib.suppress(HostError):
        command = ("nsenter", f"--net={namespace}", *python)
        return context.probes.run(*command, timeout_s=TIMEOUT_S).strip()
    return ""
