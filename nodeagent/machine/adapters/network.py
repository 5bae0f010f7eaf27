"""This machine's network: interfaces, routing rules, UDP sockets, default routes, and its name.

Every call reads anew what the kernel has now. Its tables under /proc/net are read as text where
psutil has no function for them; proc_pid_net(5) names their columns.
"""

from __future__ import annotations

import contextlib
import ipaddress
import pwd
import re
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from nodeagent import paths
from nodeagent.errors import HostError, Secret
from nodeagent.machine import json_text, systemd_run
from nodeagent.machine.adapters.subprocesses import run
from nodeagent.machine.model import Interface, Listener, Rule, short_name

WATCH_PAUSE_S = 5  # before listening again after an error
LOOK_UP_S = 60  # how often who listens looks whether to stop
REACH_S = 2  # for a connection to another machine
MESSAGE_BYTES = 65536  # more than rtnetlink sends at once

RTMGRP_IPV4_RULE = 0x80  # linux/rtnetlink.h: the group that hears of IPv4 routing rules
RTM_DELRULE = 33  # linux/rtnetlink.h

_UDP_TABLES = {"/proc/net/udp": socket.AF_INET, "/proc/net/udp6": socket.AF_INET6}
_NO_SELECTORS = ("priority", "action", "table", "protocol")  # all else that `ip` lists selects


class LocalNetwork:
    """Interfaces and rules as the kernel has them now."""

    def interfaces(self) -> tuple[Interface, ...]:
        interfaces = []
        addresses_by_name = psutil.net_if_addrs()
        for name in sorted(addresses_by_name):
            for entry in addresses_by_name[name]:
                if entry.family != socket.AF_INET:
                    continue
                prefix_length = _prefix_length(entry.netmask)
                interface = Interface(name, f"{entry.address}/{prefix_length}")
                interfaces.append(interface)
        return tuple(interfaces)

    def hostname(self) -> str:
        # Consul's catalogue takes names that differ in case for the same, its rules do not.
        return short_name(socket.gethostname())

    def rules(self) -> tuple[Rule, ...]:
        try:
            printed = run("ip", "-json", "-4", "rule", "show")
            entries = json_text.parse(printed)
            return tuple(_rule(entry) for entry in entries)
        except HostError as error:
            raise HostError("read", "the routing rules", error.cause) from error
        except (ValueError, TypeError, KeyError) as error:
            raise HostError("read", "the routing rules", f"unclear: {error!r}") from error

    def listeners(self, port: int) -> tuple[Listener, ...]:
        listeners: set[Listener] = set()
        try:
            for name, family in _UDP_TABLES.items():
                table = Path(name)
                if table.exists():  # that of IPv6 is not there under ipv6.disable=1
                    text = table.read_text("ascii")
                    listeners.update(_bound(text, family, port))
        except (OSError, ValueError, IndexError) as error:
            raise HostError("read", "the UDP sockets", f"unclear: {error!r}") from error
        return tuple(sorted(listeners, key=str))

    def reaches(self, place: str) -> bool:
        address, _, port = place.rpartition(":")
        try:
            connection = socket.create_connection((address, int(port)), REACH_S)
            connection.close()
        except OSError:
            return False
        return True

    def knock_ports(self, keys: Sequence[Secret], addresses: Sequence[str]) -> None:
        from nodeagent.machine.adapters import port_knock

        for key in keys:
            port_knock.send(key.reveal(), addresses, paths.FILES_PORT)

    def uplinks(self) -> tuple[str, ...]:
        """Look for default routes in the main table: Iface Destination Gateway … Mask …."""
        try:
            table = Path("/proc/net/route").read_text("ascii")
        except OSError as error:
            raise HostError("read", "the routes", error) from error
        names = set()
        for line in table.splitlines()[1:]:
            columns = line.split()
            destination = columns[1]
            mask = columns[7]
            if destination == mask == "00000000":
                names.add(columns[0])
        return tuple(sorted(names))

    def cut(self, address: str, port: int) -> None:
        """Have systemd run ss(8), as the agent has no power over the network itself."""
        kill = ("ss", "--kill", "--tcp", "--numeric", "dst", address, "sport", "=", f":{port}")
        run(*systemd_run.command_line(*kill, options=("--wait", "--pipe")))

    def watch_rules(self, wake: Callable[[], None], stop: threading.Event) -> None:
        """Have the kernel tell of it, rtnetlink(7); to listen needs no privilege."""
        while not stop.is_set():
            with contextlib.suppress(OSError):
                _wake_for_losses(wake, stop)
            stop.wait(WATCH_PAUSE_S)


def _wake_for_losses(wake: Callable[[], None], stop: threading.Event) -> None:
    """Call `wake` for each routing rule that goes, until `stop` is set or the socket fails."""
    with _netlink_socket() as messages:
        messages.bind((0, RTMGRP_IPV4_RULE))
        wake()  # a rule may have gone before anybody listened
        while not stop.is_set():
            readable, _, _ = select.select([messages], [], [], LOOK_UP_S)
            if not readable:
                continue
            message = messages.recv(MESSAGE_BYTES)
            if _tells_of_a_loss(message):
                wake()


def _netlink_socket() -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC
    return socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)


def _tells_of_a_loss(message: bytes) -> bool:
    _length, kind = struct.unpack_from("=IH", message)  # netlink(7), struct nlmsghdr
    return bool(kind == RTM_DELRULE)


def _prefix_length(netmask: str | None) -> int:
    """Return 16 for `255.255.0.0`; 32 for an interface without a mask."""
    if not netmask:
        return 32
    return ipaddress.IPv4Network(f"0.0.0.0/{netmask}").prefixlen


def _rule(entry: Mapping[str, Any]) -> Rule:
    """Read one of `ip -json rule`. Every word narrows it, known here or not, but for `src all`."""
    priority = entry["priority"]
    action = entry.get("action") or f"lookup {entry['table']}"
    selectors = set()
    for key, value in entry.items():
        if key not in _NO_SELECTORS:
            selectors.add(f"{key} {value}")
    selectors.discard("src all")
    return Rule(priority, frozenset(selectors), action)


def _bound(table: str, family: socket.AddressFamily, port: int) -> Iterator[Listener]:
    """Yield the sockets that take packets for a port from anybody."""
    for line in table.splitlines()[1:]:
        columns = line.split()
        local_address, _, local_port = columns[1].partition(":")
        if int(local_port, 16) != port:
            continue
        is_connected = not columns[2].endswith(":0000")
        if is_connected:
            continue
        packed = _packed(local_address)
        address = socket.inet_ntop(family, packed)
        user_id = int(columns[7])
        yield Listener(address, _user(user_id))


def _packed(address: str) -> bytes:
    """Return the bytes of an address in /proc/net/udp.

    There it is one or four words in this machine's order, each of 8 hex digits.
    """
    words = re.findall(r"\w{8}", address)
    numbers = [int(word, 16) for word in words]
    return struct.pack(f"={len(numbers)}I", *numbers)


def _user(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return f"user {user_id}"
