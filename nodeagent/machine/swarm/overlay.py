"""The neighbour and FDB tables of overlay networks, read and written with rtnetlink."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import select
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple, Protocol

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.model import JsonObject
from nodeagent.machine.network.api_errors import REQUEST_ERRORS

# -- Tables and endpoints
#
# For each container on another node, the Engine writes a neighbour entry, which maps its IP address
# to a MAC address, and an entry in the forwarding database (FDB), which maps that to its node.


class Neighbour(NamedTuple):
    """A permanent entry of `ip neighbour`."""

    device: int  # the index of the VXLAN interface
    mac: str
    address: str


class FdbEntry(NamedTuple):
    """An entry of `bridge fdb`."""

    device: int
    mac: str
    node: str  # the IP address of the node that has this MAC address


@frozen_dataclass
class OverlayTables:
    """The kernel's tables for one overlay network."""

    neighbours: frozenset[Neighbour] = frozenset()
    fdb_entries: frozenset[FdbEntry] = frozenset()  # the permanent ones
    learned: frozenset[FdbEntry] = frozenset()  # learned from packets; expire after 5 idle minutes


@frozen_dataclass
class OverlayEndpoints:
    """The endpoints of one overlay network, as far as this node's Engine knows them."""

    #: The node of each address; "" for this node, and while two nodes have it because a task moves.
    #: Load balancers, of which each node has one, are not listed, nor are tasks that are not
    #: healthy.
    nodes: Mapping[str, str]
    peers: frozenset[str] = frozenset()  # the nodes that are in the network


class Overlays(Protocol):
    """This node's overlay networks, by the names of their namespaces. Methods raise HostError."""

    def names(self) -> list[str]: ...

    def tables(self, overlay: str, /) -> OverlayTables: ...

    def endpoints(self, overlay: str) -> OverlayEndpoints:
        """Query the Engine, which logs an error for each endpoint that it does not list."""

    def write(self, overlay: str, entry: FdbEntry, /) -> None:
        """Add an FDB entry, replacing any other for its MAC address."""

    def remove(self, overlay: str, entry: FdbEntry, /) -> None: ...

    def wait(self, timeout_s: float, /) -> bool:
        """Wait until the tables may have changed since the last call; False after the timeout."""


def parse_endpoints(network: JsonObject) -> OverlayEndpoints:
    """Parse the response to `GET /networks/ID?verbose=true`."""
    nodes: dict[str, str] = {}
    for service in (network.get("Services") or {}).values():
        for task in service.get("Tasks") or ():
            address = task["EndpointIP"]
            node = (task.get("Info") or {}).get("Host IP", "")
            nodes[address] = node if nodes.get(address, node) == node else ""
    for container in (network.get("Containers") or {}).values():
        nodes[container["IPv4Address"].partition("/")[0]] = ""
    peers = frozenset(peer["IP"] for peer in network.get("Peers") or ())
    return OverlayEndpoints(nodes, peers)


# -- The rtnetlink(7) adapter
#
# Each overlay network has a network namespace. None is kept open: it would outlive its network, and
# hold on to the VXLAN id that the next network needs.

NAMESPACES = Path("/run/docker/netns")
# An overlay network's namespace is named NUMBER-ID_PREFIX, and from Engine 29.10 on overlay/0-ID
# (https://github.com/moby/moby/commit/06833726c4). No other namespace has a hyphen in its name.
OVERLAY_PATTERNS = ("*-*", "overlay/*-*")
TIMEOUT_S = 3.0
MAX_BYTES = 1 << 16  # that the kernel sends at once

# From linux/sched.h, linux/netlink.h, linux/rtnetlink.h and linux/neighbour.h.
CLONE_NEWNET = 0x40000000
SOL_NETLINK, NETLINK_LISTEN_ALL_NSID, RTMGRP_NEIGH = 270, 8, 4
NLMSG_ERROR, NLMSG_DONE, RTM_NEWNEIGH, RTM_DELNEIGH, RTM_GETNEIGH = 2, 3, 28, 29, 30
NLM_F_REQUEST, NLM_F_ACK, NLM_F_REPLACE, NLM_F_DUMP, NLM_F_CREATE = 1, 4, 0x100, 0x300, 0x400
NDA_DST, NDA_LLADDR, NTF_SELF, NUD_PERMANENT = 1, 2, 2, 0x80
NLMSGHDR = struct.Struct("=IHHII")  # length, type, flags, sequence, port
NDMSG = struct.Struct("=BxxxiHBx")  # family, interface, state, flags
RTATTR = struct.Struct("=HH")  # length, type

_Addresses = tuple[int, str, str]  # an interface, a MAC address and an IP address
_libc = ctypes.CDLL(None, use_errno=True)


class _Entry(NamedTuple):
    """A neighbour or an FDB entry; the kernel uses the same message for both."""

    family: int
    device: int
    state: int
    flags: int
    attributes: Mapping[int, bytes]


class KernelOverlays:
    """This node's overlay networks. Needs CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_BROADCAST."""

    def __init__(self) -> None:
        self._engine = EngineSocket(paths.ENGINE_SOCKET)
        self._network_ids: dict[str, str] = {}  # full ids, by the namespace's name
        with _host_errors("watch", "the kernel's neighbours"):
            # It receives the events of every namespace into which this one has moved an interface.
            self._events = _open_netlink()
            self._events.setsockopt(SOL_NETLINK, NETLINK_LISTEN_ALL_NSID, 1)
            self._events.bind((0, RTMGRP_NEIGH))

    def names(self) -> list[str]:
        with _host_errors("list", str(NAMESPACES)):
            found = [path for pattern in OVERLAY_PATTERNS for path in NAMESPACES.glob(pattern)]
        names = sorted(str(path.relative_to(NAMESPACES)) for path in found)
        self._network_ids = {name: id_ for name, id_ in self._network_ids.items() if name in names}
        return names

    def tables(self, overlay: str) -> OverlayTables:
        with _host_errors("read the tables of", overlay), _open_netlink_in(overlay) as kernel:
            neighbours, _ = _dump_table(kernel, socket.AF_INET)
            permanent, learned = _dump_table(kernel, socket.AF_BRIDGE)
        return OverlayTables(
            neighbours=frozenset(map(Neighbour._make, neighbours)),
            fdb_entries=frozenset(map(FdbEntry._make, permanent)),
            learned=frozenset(map(FdbEntry._make, learned)),
        )

    def endpoints(self, overlay: str) -> OverlayEndpoints:
        """Use the full id once it is known: for a prefix, a manager has to query the leader."""
        network_id = self._network_ids.get(overlay) or overlay.partition("-")[2]
        with _host_errors("ask the Docker Engine about", overlay):
            with self._engine.client(TIMEOUT_S) as client:
                network = client.inspect_network(network_id, verbose=True)
            self._network_ids[overlay] = network["Id"]
            return parse_endpoints(network)

    def write(self, overlay: str, entry: FdbEntry) -> None:
        with _host_errors("write an FDB entry of", overlay), _open_netlink_in(overlay) as kernel:
            _request(
                kernel,
                RTM_NEWNEIGH,
                NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE,
                _pack_fdb_entry(entry),
            )

    def remove(self, overlay: str, entry: FdbEntry) -> None:
        with _host_errors("remove an FDB entry of", overlay), _open_netlink_in(overlay) as kernel:
            _request(kernel, RTM_DELNEIGH, NLM_F_ACK, _pack_fdb_entry(entry))

    def wait(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        has_changed = False
        while time.monotonic() < deadline:
            left_s = 0 if has_changed else max(deadline - time.monotonic(), 0)
            if not select.select([self._events], [], [], left_s)[0]:
                break
            has_changed |= self._receive_overlay_event()
        return has_changed

    def _receive_overlay_event(self) -> bool:
        """Receive pending events, and return whether one may concern an overlay's tables.

        Most events are about what containers learn by ARP, or about broadcast packets.
        """
        try:
            data = self._events.recv(MAX_BYTES)
        except OSError as error:
            if error.errno == errno.ENOBUFS:  # events were lost
                return True
            raise HostError("watch", "the kernel's neighbours", error.strerror) from error
        for kind, body in _split_messages(data):
            if kind in (RTM_NEWNEIGH, RTM_DELNEIGH):
                entry = _parse_entry(body)
                is_fdb_entry = entry.family == socket.AF_BRIDGE and entry.flags & NTF_SELF
                is_gone = entry.family == socket.AF_INET and kind == RTM_DELNEIGH
                if is_fdb_entry or is_gone or entry.state & NUD_PERMANENT:
                    return True
        return False


@contextlib.contextmanager
def _host_errors(operation: str, target: str) -> Iterator[None]:
    try:
        yield
    except (*REQUEST_ERRORS, KeyError) as error:
        raise HostError(operation, target, error) from error


def _open_netlink() -> socket.socket:
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    kernel.settimeout(TIMEOUT_S)
    return kernel


def _open_netlink_in(overlay: str) -> socket.socket:
    """Open a netlink socket in an overlay's namespace; this thread returns to its own."""
    with open("/proc/thread-self/ns/net", "rb") as own, open(NAMESPACES / overlay, "rb") as other:
        _enter_namespace(other.fileno())
        try:
            return _open_netlink()
        finally:
            _enter_namespace(own.fileno())


def _enter_namespace(descriptor: int) -> None:
    if _libc.setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "its network namespace cannot be entered")


def _dump_table(kernel: socket.socket, family: int) -> tuple[list[_Addresses], list[_Addresses]]:
    """Return the permanent entries and the others, of those that have both addresses."""
    permanent: list[_Addresses] = []
    others: list[_Addresses] = []
    for body in _request(kernel, RTM_GETNEIGH, NLM_F_DUMP, NDMSG.pack(family, 0, 0, 0)):
        entry = _parse_entry(body)
        mac = entry.attributes.get(NDA_LLADDR)
        address = entry.attributes.get(NDA_DST)
        if mac and address:
            entries = permanent if entry.state & NUD_PERMANENT else others
            entries.append((entry.device, mac.hex(":"), str(ip_address(address))))
    return permanent, others


def _request(kernel: socket.socket, kind: int, flags: int, request: bytes) -> list[bytes]:
    """Send a request, and return the bodies of the response. Raises OSError if it is refused."""
    length = NLMSGHDR.size + len(request)
    kernel.send(NLMSGHDR.pack(length, kind, NLM_F_REQUEST | flags, 0, 0) + request)
    bodies: list[bytes] = []
    while True:
        for response_kind, body in _split_messages(kernel.recv(MAX_BYTES)):
            if response_kind in (NLMSG_ERROR, NLMSG_DONE):
                code = -struct.unpack_from("=i", body)[0]
                if code:
                    raise OSError(code, os.strerror(code))
                return bodies
            bodies.append(body)


def _split_messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message in a datagram."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = NLMSGHDR.unpack_from(data, offset)
        yield kind, data[offset + NLMSGHDR.size : offset + length]
        offset += _aligned(length)


def _parse_entry(body: bytes) -> _Entry:
    family, device, state, flags = NDMSG.unpack_from(body)
    attributes = {}
    offset = NDMSG.size
    while offset < len(body):
        length, kind = RTATTR.unpack_from(body, offset)
        attributes[kind] = body[offset + RTATTR.size : offset + length]
        offset += _aligned(length)
    return _Entry(family, device, state, flags, attributes)


def _pack_fdb_entry(entry: FdbEntry) -> bytes:
    """Return what `bridge fdb … MAC dev DEVICE dst NODE self permanent` sends."""
    body = NDMSG.pack(socket.AF_BRIDGE, entry.device, NUD_PERMANENT, NTF_SELF)
    mac = bytes.fromhex("".join(entry.mac.split(":")))
    for kind, value in ((NDA_LLADDR, mac), (NDA_DST, ip_address(entry.node).packed)):
        attribute = RTATTR.pack(RTATTR.size + len(value), kind) + value
        body += attribute.ljust(_aligned(len(attribute)), b"\0")
    return body


def _aligned(length: int) -> int:
    return (length + 3) & ~3
