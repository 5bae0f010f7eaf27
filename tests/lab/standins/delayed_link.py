"""A link with a delay between the laptop and the lab's bridge, for kernels that have no netem.

As a program, this module relays Ethernet frames between two TAP devices, and holds each for half
of the round trip. One device is a port of the bridge. The other is the only interface of a new
network namespace, which ends with the relay. The machines reach each other and the lab's servers
without a delay.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from tests.lab.rig.host import run
from tests.lab.rig.lab import BRIDGE, PREFIX_BITS, Lab

LAPTOP_ADDRESS = "10.10.0.2"
BRIDGE_PORT, LAPTOP_INTERFACE = "to-laptop", "to-lab"
PROJECT = Path(__file__).parents[3]
# From linux/if_tun.h and linux/sched.h.
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
CLONE_NEWNET = 0x40000000
MAX_FRAME_BYTES = 2048
QUEUE_FRAMES = 20_000  # so that the kernel drops none while the relay waits for a processor


@contextlib.contextmanager
def laptop_network(lab: Lab, round_trip_ms: int) -> Iterator[Path]:
    """Yield the file of a network namespace from which the machines are that far away."""
    if not round_trip_ms:
        yield lab.netns_path
        return
    process = Path()

    def has_route(pid: int) -> bool:
        nonlocal process
        process = Path(f"/proc/{pid}")
        return LAPTOP_INTERFACE in (process / "net/route").read_text("ascii")

    relay = ("env", f"--chdir={PROJECT}", sys.executable, "-m", __name__, str(round_trip_ms))
    lab.start("link", *relay, listens=has_route)
    try:
        yield process / "ns/net"
    finally:
        lab.stop("link")


def _open_tap(name: str, *link_settings: str) -> int:
    """Make a TAP device that is up, and return its file descriptor."""
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    run("ip", "link", "set", name, *link_settings, "txqueuelen", str(QUEUE_FRAMES), "up")
    return tap


def _relay(first: int, second: int, delay_s: float) -> None:
    """Write each frame of one device to the other after the delay, for ever."""
    other = {first: second, second: first}
    held: deque[tuple[float, int, bytes]] = deque()  # when each frame is due, and where
    while True:
        timeout_s = max(held[0][0] - time.monotonic(), 0) if held else None
        readable, _, _ = select.select([first, second], [], [], timeout_s)
        for tap in readable:
            held.append((time.monotonic() + delay_s, other[tap], os.read(tap, MAX_FRAME_BYTES)))
        while held and held[0][0] <= time.monotonic():
            _, tap, frame = held.popleft()
            with contextlib.suppress(OSError):  # a device is down while it moves to a machine
                os.write(tap, frame)


def main(round_trip_ms: int) -> None:
    bridge_port = _open_tap(BRIDGE_PORT, "master", BRIDGE)
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare")
    run("ip", "link", "set", "lo", "up")
    laptop_interface = _open_tap(LAPTOP_INTERFACE)
    run("ip", "address", "add", f"{LAPTOP_ADDRESS}/{PREFIX_BITS}", "dev", LAPTOP_INTERFACE)
    _relay(bridge_port, laptop_interface, round_trip_ms / 2 / 1000)


if __name__ == "__main__":
    main(int(sys.argv[1]))
