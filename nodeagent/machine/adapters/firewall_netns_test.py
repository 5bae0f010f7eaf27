"""Tries connections between other machines and containers on a copy of this machine's firewall.

What this machine sends to itself takes another way through the kernel than what comes from outside,
and passes neither PREROUTING nor FORWARD. So the rules are loaded into a new network namespace,
between one for another machine and one for each bridge, and the kernel judges. These namespaces
touch none of the machine's, and end with the call.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence

from nodeagent.errors import HostError
from nodeagent.machine.probe_protocol import Stage, Way

CLONE_NEWNET = 0x40000000  # sched.h; Python has os.unshare and os.setns from 3.12 on
STEP_S = 5.0
# A new interface drops packets until the kernel has noted its carrier, up to a second later.
CONNECT_S = (0.3, 0.3, 0.6, 1.2)
OUTSIDE_PORT = 443
_libc = ctypes.CDLL(None, use_errno=True)


def rehearse(stage: Stage, patience: float) -> list[str]:
    """Return for each way what is wrong, or ""; raises HostError where no copy can be made."""
    troubles: list[str] = []
    errors: list[Exception] = []

    def run() -> None:
        try:
            with contextlib.ExitStack() as opened:
                troubles.extend(_try_all(stage, opened, patience))
        except (OSError, subprocess.SubprocessError) as error:
            errors.append(error)

    thread = threading.Thread(target=run, daemon=True)  # a namespace is a thread's
    thread.start()
    thread.join()
    if errors:
        raise HostError("copy", "the firewall", errors[0])
    return troubles


def _try_all(stage: Stage, opened: contextlib.ExitStack, patience: float) -> Iterator[str]:
    spaces = {name: _new_space(opened) for name in (stage.card, *stage.bridges)}
    _new_space(opened)  # the node's
    node = [f"address add {address} dev {name}" for name, address in stage.bridges.items()]
    node += [f"address add {stage.address} dev {stage.card}", f"route add default dev {stage.card}"]
    links = []
    for name, space in spaces.items():
        other_end = f"peer name end netns /proc/{os.getpid()}/fd/{space}"
        links.append(f"link add {name} up type veth {other_end}")
    _run("ip -batch -", "\n".join(("link set lo up", *links, *node)))
    for name, value in stage.settings.items():
        with open(f"/proc/sys/{name}", "w", encoding="ascii") as setting:
            setting.write(value)
    for command, rules in stage.rules.items():
        _run(command, rules)

    for name, space in spaces.items():
        _enter(space)
        addresses = {way.address for way in stage.ways if way.bridge == name} or {stage.outsider}
        gateway = stage.bridges.get(name, stage.address).partition("/")[0]
        end = ["link set lo up", "link set end up"]
        end += [f"address add {address} dev end" for address in sorted(addresses)]
        _run("ip -batch -", "\n".join((*end, f"route add default via {gateway} dev end onlink")))
    tries: Sequence[float] = CONNECT_S
    for way in stage.ways:
        trouble = ""
        for timeout_s in tries:
            trouble = _try(stage, way, spaces, timeout_s * patience)
            if not trouble:
                break
        if trouble == "timeout":
            tries = CONNECT_S[:1]  # that second is over
        yield trouble


def _try(stage: Stage, way: Way, spaces: dict[str, int], timeout_s: float) -> str:
    """Connect to a container's published port; or from the container, where it has none."""
    server_space, client_space = spaces[way.bridge], spaces[stage.card]
    listens_at = (way.address, way.inside)
    asked_at = (stage.address.partition("/")[0], way.port)
    if not way.port:
        server_space, client_space = client_space, server_space
        listens_at = asked_at = (stage.outsider, OUTSIDE_PORT)
    _enter(server_space)
    with socket.create_server(listens_at):
        _enter(client_space)
        try:
            socket.create_connection(asked_at, timeout_s).close()
        except OSError as error:
            return error.strerror or "timeout"
    return ""


def _new_space(opened: contextlib.ExitStack) -> int:
    """Put this thread into a new network namespace, and return a descriptor of that."""
    if _libc.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "no network namespace can be made")
    space = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    opened.callback(os.close, space)
    return space


def _enter(space: int) -> None:
    if _libc.setns(space, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "a network namespace cannot be entered")


def _run(command: str, text: str) -> None:
    """Run a program in this thread's namespace."""
    subprocess.run(
        command.split(), input=text.encode(), capture_output=True, timeout=STEP_S, check=True
    )
