"""This machine's network: interfaces, routing rules, UDP sockets, default routes, and its name.

Every call returns the kernel's current state. Where psutil has no function for it, the tables under
/proc/net are parsed; proc_pid_net(5) names their columns.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import pwd
import re
import select
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from nodeagent.core import json_text, port_numbers
from nodeagent.core.errors import HostError, Secret, as_host_error
from nodeagent.machine.linux.proc_net import ROUTE_TABLE, parse_routes
from nodeagent.machine.model import Interface, Listener, Rule, short_hostname
from nodeagent.machine.process.subprocesses import run, systemd_run_command

WATCH_RETRY_S = 5  # before listening again after an error
STOP_CHECK_INTERVAL_S = 60  # how often a watcher checks whether it has to stop
HANDSHAKE_TIMEOUT_S = 3  # for a TLS connection to another machine
CONNECT_TIMEOUT_S = 2  # for a connection to another machine
LIST_TIMEOUT_S = 3  # for a list of sockets
MESSAGE_BYTES = 65536  # more than rtnetlink sends at once

RTMGRP_IPV4_RULE = 0x80  # linux/rtnetlink.h: the multicast group for IPv4 routing rules
RTM_DELRULE = 33  # linux/rtnetlink.h

_UDP_TABLES = {"/proc/net/udp": socket.AF_INET, "/proc/net/udp6": socket.AF_INET6}
_NON_SELECTOR_KEYS = ("priority", "action", "table", "protocol")  # all other keys are selectors


class LocalNetwork:
    """Implements `HostNetwork`."""

    def __init__(self) -> None:
        self._rules: tuple[Rule, ...] | None = None  # as they were last read
        self._rule_events: socket.socket | None = None  # the kernel's notifications since then
        self._rules_lock = threading.Lock()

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
        # Consul's catalogue ignores the case of names, but its ACL rules do not.
        return short_hostname(socket.gethostname())

    def rules(self) -> tuple[Rule, ...]:
        """Run ip(8) only if the kernel has announced a change since it last ran."""
        with self._rules_lock:
            if self._may_rules_have_changed():
                self._rules = None
            if self._rules is None:
                self._rules = _read_rules()
            return self._rules

    def _may_rules_have_changed(self) -> bool:
        """Drain the pending rule notifications; return False only if there was certainly none."""
        has_changed = self._rule_events is None
        try:
            if self._rule_events is None:
                events = _netlink_socket()
                weakref.finalize(self, events.close)
                events.bind((0, RTMGRP_IPV4_RULE))
                self._rule_events = events
            while self._rule_events.recv(MESSAGE_BYTES, socket.MSG_DONTWAIT):
                has_changed = True
        except BlockingIOError:  # none is left
            return has_changed
        except OSError:  # such as ENOBUFS: some were lost
            return True
        return True

    def listeners(self, port: int) -> tuple[Listener, ...]:
        listeners: set[Listener] = set()
        try:
            for name, family in _UDP_TABLES.items():
                table = Path(name)
                if table.exists():  # the IPv6 table is missing with ipv6.disable=1
                    text = table.read_text("ascii")
                    listeners.update(_parse_listeners(text, family, port))
        except (OSError, ValueError, IndexError) as error:
            raise HostError("read", "the UDP sockets", f"unclear: {error!r}") from error
        return tuple(sorted(listeners, key=str))

    def listening_cgroups(self, port: int, protocol: str) -> tuple[str, ...]:
        """Unlike a socket's process, its cgroup is known without CAP_SYS_PTRACE."""
        options = (
            "--listening",
            "--numeric",
            "--cgroup",
            "--udp" if protocol == "udp" else "--tcp",
        )
        sockets = run("ss", *options, "sport", "=", f":{port}", timeout_s=LIST_TIMEOUT_S)
        return tuple(sorted(set(re.findall(r"cgroup:(/\S*)", sockets))))

    def can_connect(self, endpoint: str) -> bool:
        address, _, port = endpoint.rpartition(":")
        try:
            connection = socket.create_connection((address, int(port)), CONNECT_TIMEOUT_S)
            connection.close()
        except OSError:
            return False
        return True

    def managed_swarm(self, endpoint: str) -> str:
        import ssl

        from cryptography import x509

        # Nothing is verified: a manager whose certificate has expired still has the Swarm's state.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        address, _, port = endpoint.rpartition(":")
        try:
            with (
                socket.create_connection((address, int(port)), HANDSHAKE_TIMEOUT_S) as plain,
                context.wrap_socket(plain) as secured,
            ):
                served = secured.getpeercert(binary_form=True)
            subject = x509.load_der_x509_certificate(served or b"").subject
        except (OSError, ValueError):
            return ""
        names = {name.oid: str(name.value) for name in subject}
        if names.get(x509.NameOID.ORGANIZATIONAL_UNIT_NAME) != "swarm-manager":
            return ""
        return names.get(x509.NameOID.ORGANIZATION_NAME, "")

    def knock_ports(self, keys: Sequence[Secret], addresses: Sequence[str]) -> None:
        from nodeagent.machine.network import firewall_knock

        for key in keys:
            firewall_knock.send(key.reveal(), addresses, port_numbers.FILES_PORT)

    def uplinks(self) -> tuple[str, ...]:
        """Find the default routes in the main table."""
        with as_host_error("read", "the routes", OSError):
            table = Path(ROUTE_TABLE).read_text("ascii")
        names = {route.interface for route in parse_routes(table) if route.network.prefixlen == 0}
        return tuple(sorted(names))

    def kill_connections(self, address: str, port: int) -> None:
        """Run ss(8) in a transient unit, because the agent has no network privileges itself."""
        kill = ("ss", "--kill", "--tcp", "--numeric", "dst", address, "sport", "=", f":{port}")
        run(*systemd_run_command(*kill, options=("--wait", "--pipe")))

    def show(self, *command: str) -> str:
        """Run the command in a transient unit, because the agent has no network privileges."""
        options, quiet = ("--wait", "--pipe"), ("LogLevelMax=notice",)
        return run(*systemd_run_command(*command, options=options, properties=quiet))

    def send_probes(self, address: str, interface: str, peers: Sequence[str], port: int) -> None:
        from nodeagent.machine.network import port_probe

        with as_host_error("send through", interface, OSError):
            for peer in peers:  # one by one, since there may be more peers than file descriptors
                port_probe.send(address, {f"udp/{port}/{peer}"}, interface)

    def watch_rules(self, wake: Callable[[], None], stop: threading.Event) -> None:
        """Listen for the kernel's rtnetlink(7) notifications, which needs no privilege."""
        while not stop.is_set():
            with contextlib.suppress(OSError):
                _wake_on_deleted_rules(wake, stop)
            stop.wait(WATCH_RETRY_S)


def _read_rules() -> tuple[Rule, ...]:
    try:
        printed = run("ip", "-json", "-4", "rule", "show")
        entries = json_text.parse(printed)
        return tuple(_parse_rule(entry) for entry in entries)
    except HostError as error:
        raise HostError("read", "the routing rules", error.cause) from error
    except (ValueError, TypeError, KeyError) as error:
        raise HostError("read", "the routing rules", f"unclear: {error!r}") from error


def _wake_on_deleted_rules(wake: Callable[[], None], stop: threading.Event) -> None:
    """Call `wake` for each deleted routing rule, until `stop` is set or the socket fails."""
    with _netlink_socket() as messages:
        messages.bind((0, RTMGRP_IPV4_RULE))
        wake()  # a rule may have been deleted before the socket was bound
        while not stop.is_set():
            readable, _, _ = select.select([messages], [], [], STOP_CHECK_INTERVAL_S)
            if not readable:
                continue
            message = messages.recv(MESSAGE_BYTES)
            if _is_rule_deletion(message):
                wake()


def _netlink_socket() -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC
    return socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)


def _is_rule_deletion(message: bytes) -> bool:
    _length, kind = struct.unpack_from("=IH", message)  # netlink(7), struct nlmsghdr
    return bool(kind == RTM_DELRULE)


@functools.cache
def _prefix_length(netmask: str | None) -> int:
    """Return 16 for `255.255.0.0`; 32 for an interface without a mask."""
    if not netmask:
        return 32
    return ipaddress.IPv4Network(f"0.0.0.0/{netmask}").prefixlen


def _parse_rule(entry: Mapping[str, Any]) -> Rule:
    """Parse an entry of `ip -json rule`. Unknown keys count as selectors; `src all` does not."""
    priority = entry["priority"]
    action = entry.get("action") or f"lookup {entry['table']}"
    selectors = set()
    for key, value in entry.items():
        if key not in _NON_SELECTOR_KEYS:
            selectors.add(f"{key} {value}")
    selectors.discard("src all")
    return Rule(priority, frozenset(selectors), action)


def _parse_listeners(table: str, family: socket.AddressFamily, port: int) -> Iterator[Listener]:
    """Yield the unconnected sockets in a table of /proc/net that are bound to a port."""
    for line in table.splitlines()[1:]:
        columns = line.split()
        local_address, _, local_port = columns[1].partition(":")
        if int(local_port, 16) != port:
            continue
        is_connected = not columns[2].endswith(":0000")
        if is_connected:
            continue
        packed = _address_bytes(local_address)
        address = socket.inet_ntop(family, packed)
        user_id = int(columns[7])
        yield Listener(address, _user_name(user_id))


def _address_bytes(address: str) -> bytes:
    """Return the bytes of an address in /proc/net/udp.

    There it is one or four words of 8 hex digits each, in this machine's byte order.
    """
    words = re.findall(r"\w{8}", address)
    numbers = [int(word, 16) for word in words]
    return struct.pack(f"={len(numbers)}I", *numbers)


def _user_name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return f"user {user_id}"
