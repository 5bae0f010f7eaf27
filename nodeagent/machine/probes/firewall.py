"""Tests connections between other machines and containers on a copy of this machine's firewall.

Packets that this machine sends to itself take a different path through the kernel from those that
come from outside, and pass neither PREROUTING nor FORWARD. So the rules are loaded into a new
network namespace, which is connected to one namespace for another machine and one for each bridge,
and the kernel evaluates them there. These namespaces are isolated from the machine's own, and are
removed when the call returns.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence

from nodeagent.core.errors import HostError
from nodeagent.machine.probes.protocol import NetworkPath, NetworkSetup

CLONE_NEWNET = 0x40000000  # sched.h; Python has os.unshare and os.setns from 3.12 on
COMMAND_TIMEOUT_S = 5.0
# A new interface drops packets until the kernel has detected its carrier, up to a second later.
CONNECT_TIMEOUTS_S = (0.3, 0.3, 0.6, 1.2)
OUTSIDE_PORT = 443
_libc = ctypes.CDLL(None, use_errno=True)


def probe_paths(network: NetworkSetup, timeout_factor: float) -> list[str]:
    """Return the error for each path, or ""; raises HostError if the copy cannot be set up."""
    results: list[str] = []
    errors: list[Exception] = []

    def run() -> None:
        try:
            with contextlib.ExitStack() as opened:
                results.extend(_test_paths(network, opened, timeout_factor))
        except (OSError, subprocess.SubprocessError) as error:
            errors.append(error)

    thread = threading.Thread(target=run, daemon=True)  # namespaces are per thread
    thread.start()
    thread.join()
    if errors:
        raise HostError("copy", "the firewall", errors[0])
    return results


def _test_paths(
    network: NetworkSetup, opened: contextlib.ExitStack, timeout_factor: float
) -> Iterator[str]:
    """Set up the namespaces, and yield the error for each path, or ""."""
    namespaces = {name: _new_namespace(opened) for name in (network.interface, *network.bridges)}
    _new_namespace(opened)  # the node's
    node_commands = [
        f"address add {address} dev {name}" for name, address in network.bridges.items()
    ]
    node_commands += [
        f"address add {network.address} dev {network.interface}",
        f"route add default dev {network.interface}",
    ]
    link_commands = []
    for name, namespace in namespaces.items():
        other_end = f"peer name end netns /proc/{os.getpid()}/fd/{namespace}"
        link_commands.append(f"link add {name} up type veth {other_end}")
    _run_in_namespace("ip -batch -", "\n".join(("link set lo up", *link_commands, *node_commands)))
    for name, value in network.settings.items():
        with open(f"/proc/sys/{name}", "w", encoding="ascii") as setting:
            setting.write(value)
    for command, rules in network.rules.items():
        _run_in_namespace(command, rules)

    for name, namespace in namespaces.items():
        _enter_namespace(namespace)
        containers = {path.address for path in network.paths if path.bridge == name}
        addresses = containers or {network.remote_address}
        gateway = network.bridges.get(name, network.address).partition("/")[0]
        peer_commands = ["link set lo up", "link set end up"]
        peer_commands += [f"address add {address} dev end" for address in sorted(addresses)]
        peer_commands.append(f"route add default via {gateway} dev end onlink")
        _run_in_namespace("ip -batch -", "\n".join(peer_commands))
    timeouts_s: Sequence[float] = CONNECT_TIMEOUTS_S
    for path in network.paths:
        error = ""
        for timeout_s in timeouts_s:
            error = _test_path(network, path, namespaces, timeout_s * timeout_factor)
            if not error:
                break
        if error == "timeout":
            timeouts_s = CONNECT_TIMEOUTS_S[:1]  # the interfaces are up by now
        yield error


def _test_path(
    network: NetworkSetup, path: NetworkPath, namespaces: dict[str, int], timeout_s: float
) -> str:
    """Connect to a container's published port, or from a container without one to the outside.

    Returns the error, or "".
    """
    server_namespace, client_namespace = namespaces[path.bridge], namespaces[network.interface]
    listen_endpoint = (path.address, path.container_port)
    connect_endpoint = (network.address.partition("/")[0], path.port)
    if not path.port:
        server_namespace, client_namespace = client_namespace, server_namespace
        listen_endpoint = connect_endpoint = (network.remote_address, OUTSIDE_PORT)
    _enter_namespace(server_namespace)
    with socket.create_server(listen_endpoint):
        _enter_namespace(client_namespace)
        try:
            socket.create_connection(connect_endpoint, timeout_s).close()
        except OSError as error:
            return error.strerror or "timeout"
    return ""


def _new_namespace(opened: contextlib.ExitStack) -> int:
    """Move this thread into a new network namespace, and return a descriptor of that."""
    if _libc.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "no network namespace can be made")
    namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    opened.callback(os.close, namespace)
    return namespace


def _enter_namespace(namespace: int) -> None:
    if _libc.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "a network namespace cannot be entered")


def _run_in_namespace(command: str, text: str) -> None:
    """Run a program in this thread's namespace, with `text` as its standard input."""
    subprocess.run(
        command.split(),
        input=text.encode(),
        capture_output=True,
        timeout=COMMAND_TIMEOUT_S,
        check=True,
    )
