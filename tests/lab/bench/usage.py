"""What the lab's machines use, read on the box: processor time by cgroup, and programs started.

    with measuring(machines) as usage:
        ...
    usage.processor_s["server1", AGENTS], usage.programs

Nothing runs in the machines for that, so it also covers their boots.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from nodeagent.core import paths
from tests.lab.rig import host
from tests.lab.rig.lab import Machine

AGENTS, CONSUL, ENGINES, OTHER = KINDS = ("agents", "Consul", "Engines", "systemd and all else")
#: A unit's time includes the programs that it starts.
KIND_OF_UNIT = {
    paths.AGENT_UNIT: AGENTS,
    paths.CONSUL_UNIT: CONSUL,
    paths.ENGINE_UNIT: ENGINES,
    "containerd.service": ENGINES,
}

# The kernel's process events: linux/connector.h and linux/cn_proc.h.
NETLINK_CONNECTOR = 11
NLMSG_DONE = 3
CN_IDX_PROC = CN_VAL_PROC = PROC_CN_MCAST_LISTEN = 1
PROC_EVENT_FORK, PROC_EVENT_EXEC = 1, 2
SO_RCVBUFFORCE = 33
#: After the headers of netlink and the connector: the kind of event, and four of its numbers.
EVENT = struct.Struct("36xI12x4I")


@dataclass
class Usage:
    """What some machines have used; it is filled when the measurement ends."""

    #: By the machine's name and one of KINDS.
    processor_s: dict[tuple[str, str], float] = field(default_factory=lambda: defaultdict(float))
    programs: Counter[str] = field(default_factory=Counter)  # by the kind that started them

    def total_s(self, kind: str, names_prefix: str = "") -> float:
        """The processor time of one of KINDS, on all machines whose names begin so."""
        return sum(
            seconds
            for (name, its_kind), seconds in self.processor_s.items()
            if its_kind == kind and name.startswith(names_prefix)
        )


@contextlib.contextmanager
def measuring(machines: Sequence[Machine]) -> Iterator[Usage]:
    """Measure these machines while the block lasts. They may boot in it, but not lose power.

    A unit's cgroup ends when the unit stops: what that unit had used then counts as OTHER.
    """
    usage = Usage()
    before = {machine.name: _processor_times(machine) for machine in machines}
    with _counting_programs(machines, usage.programs):
        yield usage
    for machine in machines:
        earlier = before[machine.name]
        for group, seconds in _processor_times(machine).items():
            used_s = seconds - earlier.get(group, 0.0)
            usage.processor_s[machine.name, _kind_of(group)] += used_s
            if group != machine.cgroup:  # the machine's own includes its units
                usage.processor_s[machine.name, OTHER] -= used_s


def _processor_times(machine: Machine) -> dict[str, float]:
    """The seconds that the machine's cgroup has used, and those of its KIND_OF_UNIT."""
    [top] = [top for top, kind in host.cgroup_hierarchies() if kind == "cgroup2"]
    units = (top / machine.cgroup).glob("boot*/payload/system.slice/*.service")
    groups = [str(unit.relative_to(top)) for unit in units if unit.name in KIND_OF_UNIT]
    return {group: host.processor_s(group) for group in (machine.cgroup, *groups)}


def _kind_of(group: str) -> str:
    return KIND_OF_UNIT.get(Path(group).name, OTHER)


@contextlib.contextmanager
def _counting_programs(machines: Sequence[Machine], programs: Counter[str]) -> Iterator[None]:
    """Count each execve(2) in these machines, by the kind of its unit."""
    prefixes = tuple(f"{machine.cgroup}/" for machine in machines)
    stop = threading.Event()

    def count(events: socket.socket) -> None:
        parents: dict[int, int] = {}
        while not stop.is_set():
            with contextlib.suppress(TimeoutError):
                event, first, _, _, child = EVENT.unpack_from(events.recv(1024))
                if event == PROC_EVENT_FORK:
                    parents[child] = first
                elif event == PROC_EVENT_EXEC:
                    group = _cgroup_of(first, parents)
                    if group.startswith(prefixes):
                        programs[_kind_of(group)] += 1

    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_CONNECTOR) as events:
        events.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
        events.settimeout(0.2)
        events.bind((0, CN_IDX_PROC))
        request = struct.pack("4I2HI", CN_IDX_PROC, CN_VAL_PROC, 0, 0, 4, 0, PROC_CN_MCAST_LISTEN)
        events.send(
            struct.pack("I2H2I", 16 + len(request), NLMSG_DONE, 0, 0, os.getpid()) + request
        )
        counter = threading.Thread(target=count, args=(events,))
        counter.start()
        try:
            yield
        finally:
            stop.set()
            counter.join()


def _cgroup_of(pid: int | None, parents: dict[int, int]) -> str:
    """The cgroup (v2) of a process; of its nearest ancestor that is left, if it has ended."""
    while pid is not None:
        with contextlib.suppress(OSError):
            return Path(f"/proc/{pid}/cgroup").read_text("utf-8").rpartition("0::/")[2].strip()
        pid = parents.get(pid)
    return ""
