"""What an agent costs its machine and asks of others, measured from outside the machine.

Its memory and processor time come from /proc. Its requests are counted only after `count`, which
has it run by the module request_counter.py.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from nodeagent.agent import start
from tests.lab.clusters import cluster
from tests.lab.in_machine.request_counter import ASKED
from tests.lab.rig.lab import Machine

COUNTER = "/srv/request_counter"
SETTLE_S = 40  # longer than an agent's longest pause: nothing is left of its start
#: A node's first snapshot of its configuration is the last work that follows its first boot.
SETTLE_AFTER_BOOT_S = start.READY_S + SETTLE_S


@dataclass(frozen=True)
class Used:
    """What an agent has used since its start."""

    memory_bytes: int  # resident, now
    cpu_s: float  # with the programs it started


def count(machines: Iterable[Machine]) -> None:
    """Have the requests of these machines' agents counted, from the agents' next start on."""
    for machine in machines:
        cluster.drive(machine, COUNTER)


def asked(machine: Machine) -> list[str]:
    """A line for each request, program and sleep of an agent, as request_counter.py writes it.

    Empty if they are not counted.
    """
    path = cluster.inside(machine, str(ASKED))
    return path.read_text("utf-8").splitlines() if path.exists() else []


def processor_s(machine: Machine, pid: int) -> float:
    """What a process has used of the processor so far, with the programs that it started.

    `pid` is as the machine counts.
    """
    text = cluster.inside(machine, f"/proc/{pid}/stat").read_text("ascii")
    fields = text.rpartition(")")[2].split()
    # proc_pid_stat(5): utime, stime, cutime and cstime are fields 14 to 17.
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def memory_parts(machine: Machine) -> dict[str, float]:
    """What the agent and Consul have in memory, in MB.

    Pages that several processes share count in parts (Pss).
    """
    pids = {"the agent": cluster.status(machine)["pid"], "Consul": cluster.consul_pid(machine)}
    parts = {}
    for part, pid in pids.items():
        text = cluster.inside(machine, f"/proc/{pid}/smaps_rollup").read_text("ascii")
        share = re.search(r"^Pss:\s+(\d+) kB", text, re.MULTILINE)
        assert share is not None
        parts[part] = int(share[1]) * 1024 / 1e6
    return parts


def used(machine: Machine) -> Used:
    """What the machine's agent has used so far; it has to be running."""
    pid = cluster.status(machine)["pid"]
    process = cluster.inside(machine, f"/proc/{pid}")
    memory = re.search(r"VmRSS:\s+(\d+) kB", (process / "status").read_text("utf-8"))
    assert memory is not None
    return Used(memory_bytes=int(memory[1]) * 1024, cpu_s=processor_s(machine, pid))


def at_rest(machines: Sequence[Machine], seconds: float) -> dict[str, list[float]]:
    """What each agent uses while nothing happens, watched for so many seconds.

    The keys name quantities and their units; each has a value for every machine.
    """
    before = [used(machine) for machine in machines]
    began = time.monotonic()
    time.sleep(seconds)  # it is the measurement
    after = [used(machine) for machine in machines]
    elapsed_s = time.monotonic() - began
    pairs = zip(before, after, strict=True)
    return {
        "memory, MB": [end.memory_bytes / 1e6 for end in after],
        "processor, % of one": [
            100 * (end.cpu_s - start.cpu_s) / elapsed_s for start, end in pairs
        ],
    }
