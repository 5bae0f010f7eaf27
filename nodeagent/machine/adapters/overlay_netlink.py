"""The tables of overlay networks, by rtnetlink(7) in the Engine's network namespaces.

No namespace is kept open: it would outlive its network, with the VXLAN id that the next one needs.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import http.client
import os
import select
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.adapters.engine_client import EngineClient, EngineRefusedError
from nodeagent.machine.adapters.files import LocalFiles
from nodeagent.machine.overlay_fdb import Endpoints, Neighbour, Row, Tables, parse_endpoints

SPACES = Path("/run/docker/netns")  # an overlay network's is NUMBER-BEGINNING_OF_ITS_ID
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

_Line = tuple[int, str, str]  # an interface, a MAC address and an IP address
_libc = ctypes.CDLL(None, use_errno=True)


class _Entry(NamedTuple):
    """A neighbour or a row, as the kernel has both."""

    family: int
    device: int
    state: int
    flags: int
    attributes: Mapping[int, bytes]


class KernelOverlays:
    """This node's overlay networks. It takes CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_BROADCAST."""

    def __init__(self) -> None:
        self._engine = EngineClient(paths.ENGINE_SOCKET, TIMEOUT_S)
        self._ids: dict[str, str] = {}
        with _errors("watch", "the kernel's neighbours"):
            # It hears of each namespace that has got an interface from this one.
            self._news = _netlink()
            self._news.setsockopt(SOL_NETLINK, NETLINK_LISTEN_ALL_NSID, 1)
            self._news.bind((0, RTMGRP_NEIGH))

    def names(self) -> list[str]:
        names = [name for name in LocalFiles().names(SPACES) if "-" in name]
        self._ids = {name: id_ for name, id_ in self._ids.items() if name in names}
        return names

    def tables(self, overlay: str) -> Tables:
        with _errors("read the tables of", overlay), _netlink_in(overlay) as kernel:
            neighbours, _ = _table(kernel, socket.AF_INET)
            rows, learned = _table(kernel, socket.AF_BRIDGE)
        return Tables(
            neighbours=frozenset(map(Neighbour._make, neighbours)),
            rows=frozenset(map(Row._make, rows)),
            learned=frozenset(map(Row._make, learned)),
        )

    def endpoints(self, overlay: str) -> Endpoints:
        """By the whole id the Engine answers alone; by its beginning a manager asks the leader."""
        network_id = self._ids.get(overlay) or overlay.partition("-")[2]
        with _errors("ask the Docker Engine about", overlay):
            network = self._engine.get(f"networks/{network_id}", verbose="true")
            self._ids[overlay] = network["Id"]
            return parse_endpoints(network)

    def write(self, overlay: str, row: Row) -> None:
        with _errors("write a row of", overlay), _netlink_in(overlay) as kernel:
            _ask(kernel, RTM_NEWNEIGH, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, _packed(row))

    def remove(self, overlay: str, row: Row) -> None:
        with _errors("remove a row of", overlay), _netlink_in(overlay) as kernel:
            _ask(kernel, RTM_DELNEIGH, NLM_F_ACK, _packed(row))

    def wait(self, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        has_changed = False
        while time.monotonic() < deadline:
            left_s = 0 if has_changed else max(deadline - time.monotonic(), 0)
            if not select.select([self._news], [], [], left_s)[0]:
                break
            has_changed |= self._is_next_news_of_overlay()
        return has_changed

    def _is_next_news_of_overlay(self) -> bool:
        """Most is of what containers learn by ARP, or of packets that are sent to all."""
        try:
            data = self._news.recv(MAX_BYTES)
        except OSError as error:
            if error.errno == errno.ENOBUFS:  # some was lost
                return True
            raise HostError("watch", "the kernel's neighbours", error.strerror) from error
        for kind, body in _messages(data):
            if kind in (RTM_NEWNEIGH, RTM_DELNEIGH):
                entry = _entry(body)
                is_row = entry.family == socket.AF_BRIDGE and entry.flags & NTF_SELF
                is_gone = entry.family == socket.AF_INET and kind == RTM_DELNEIGH
                if is_row or is_gone or entry.state & NUD_PERMANENT:
                    return True
        return False


@contextlib.contextmanager
def _errors(operation: str, target: str) -> Iterator[None]:
    try:
        yield
    except (OSError, http.client.HTTPException, EngineRefusedError, ValueError, KeyError) as error:
        raise HostError(operation, target, error) from error


def _netlink() -> socket.socket:
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    kernel.settimeout(TIMEOUT_S)
    return kernel


def _netlink_in(overlay: str) -> socket.socket:
    """Return a socket of that namespace; this thread is back in its own by then."""
    with open("/proc/thread-self/ns/net", "rb") as own, open(SPACES / overlay, "rb") as other:
        _enter(other.fileno())
        try:
            return _netlink()
        finally:
            _enter(own.fileno())


def _enter(space: int) -> None:
    if _libc.setns(space, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "its network namespace cannot be entered")


def _table(kernel: socket.socket, family: int) -> tuple[list[_Line], list[_Line]]:
    """Return the permanent entries and the others, of those that have both addresses."""
    permanent: list[_Line] = []
    others: list[_Line] = []
    for body in _ask(kernel, RTM_GETNEIGH, NLM_F_DUMP, NDMSG.pack(family, 0, 0, 0)):
        entry = _entry(body)
        mac = entry.attributes.get(NDA_LLADDR)
        address = entry.attributes.get(NDA_DST)
        if mac and address:
            lines = permanent if entry.state & NUD_PERMANENT else others
            lines.append((entry.device, mac.hex(":"), str(ip_address(address))))
    return permanent, others


def _ask(kernel: socket.socket, kind: int, flags: int, request: bytes) -> list[bytes]:
    """Return the messages of the answer. Raises OSError where the kernel refuses."""
    length = NLMSGHDR.size + len(request)
    kernel.send(NLMSGHDR.pack(length, kind, NLM_F_REQUEST | flags, 0, 0) + request)
    bodies: list[bytes] = []
    while True:
        for answer_kind, body in _messages(kernel.recv(MAX_BYTES)):
            if answer_kind in (NLMSG_ERROR, NLMSG_DONE):
                code = -struct.unpack_from("=i", body)[0]
                if code:
                    raise OSError(code, os.strerror(code))
                return bodies
            bodies.append(body)


def _messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each."""
    at = 0
    while at < len(data):
        length, kind, *_ = NLMSGHDR.unpack_from(data, at)
        yield kind, data[at + NLMSGHDR.size : at + length]
        at += _aligned(length)


def _entry(body: bytes) -> _Entry:
    family, device, state, flags = NDMSG.unpack_from(body)
    attributes = {}
    at = NDMSG.size
    while at < len(body):
        length, kind = RTATTR.unpack_from(body, at)
        attributes[kind] = body[at + RTATTR.size : at + length]
        at += _aligned(length)
    return _Entry(family, device, state, flags, attributes)


def _packed(row: Row) -> bytes:
    """Return what `bridge fdb … MAC dev DEVICE dst NODE self permanent` sends."""
    body = NDMSG.pack(socket.AF_BRIDGE, row.device, NUD_PERMANENT, NTF_SELF)
    mac = bytes.fromhex("".join(row.mac.split(":")))
    for kind, value in ((NDA_LLADDR, mac), (NDA_DST, ip_address(row.node).packed)):
        attribute = RTATTR.pack(RTATTR.size + len(value), kind) + value
        body += attribute.ljust(_aligned(len(attribute)), b"\0")
    return body


def _aligned(length: int) -> int:
    return (length + 3) & ~3
