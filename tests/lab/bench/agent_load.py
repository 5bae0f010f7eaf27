"""What an agent costs its machine and asks of others, measured from outside the machine.

Its memory and processor time come from /proc. Its requests are counted only after `count`, which
has it run by the module request_counter.py.
"""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from nodeagent.agent import baseline_timer
from nodeagent.core import paths
from nodeagent.diagnose.baseline.record_baseline import MAX_AGE_S
from tests.lab.clusters import cluster
from tests.lab.in_machine.request_counter import ASKED
from tests.lab.rig.lab import Machine

COUNTER = "/srv/request_counter"
SETTLE_S = 40  # longer than an agent's longest pause: nothing is left of its start
#: A node's first snapshot of its configuration is the last work that follows its first boot.
SETTLE_AFTER_BOOT_S = baseline_timer.READY_S + SETTLE_S


@dataclass(frozen=True)
class Used:
    """What an agent has used since its start."""

    memory_bytes: int  # resident, now
    cpu_s: float  # with the programs it started
    wakeups: int  # voluntary context switches of all its threads
    asked: Counter[
        str
    ]  # lines of request_counter.py by their first word: consul, engine, program, …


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


def snapshots_percent(machine: Machine) -> float:
    """What snapshots take of one processor in a day in which nothing changes."""

    def processor_time_s(verb: str) -> float:
        timed = f"TIMEFORMAT='%U %S'; time nodeagent {verb}"
        return sum(map(float, machine.run("bash", "-c", timed, timeout_s=120).stderr.split()))

    with_checks_s = processor_time_s("changes --record-baseline")
    without_s = processor_time_s("record-baseline")
    return (
        100
        * (with_checks_s + (MAX_AGE_S / baseline_timer.MAX_INTERVAL_S - 1) * without_s)
        / MAX_AGE_S
    )


def memory_parts(machine: Machine) -> dict[str, float]:
    """What each program of a node has in memory, in MB; its own Engine and containerd do not count.

    Pages that several processes share count in parts (Pss). The machine has no container but
    Consul's, if that is one.
    """
    parts = dict.fromkeys(
        ("the agent", "Consul", "a second Docker daemon", "a container's shim"), 0
    )
    agent_pid = str(cluster.status(machine)["pid"])
    for process in cluster.inside(machine, "/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_text("utf-8").replace("\0", " ")
            program = (process / "comm").read_text("utf-8").strip()
        except OSError:
            continue  # it has ended
        if process.name == agent_pid:
            part = "the agent"
        elif program == "consul":
            part = "Consul"
        elif program == "dockerd" and str(paths.SYSTEM_ENGINE_SOCKET) in command:
            part = "a second Docker daemon"
        elif program.startswith("containerd-shim"):
            part = "a container's shim"
        else:
            continue
        share = re.search(r"^Pss:\s+(\d+) kB", (process / "smaps_rollup").read_text(), re.MULTILINE)
        assert share is not None
        parts[part] += int(share[1]) * 1024
    return {part: size / 1e6 for part, size in parts.items()}


def used(machine: Machine) -> Used:
    """What the machine's agent has used so far; it has to be running."""
    pid = cluster.status(machine)["pid"]
    process = cluster.inside(machine, f"/proc/{pid}")
    memory = re.search(r"VmRSS:\s+(\d+) kB", (process / "status").read_text("utf-8"))
    assert memory is not None
    wakeups = 0
    for thread in process.glob("task/*/status"):
        for switches in re.findall(
            r"^voluntary_ctxt_switches:\s+(\d+)", thread.read_text("utf-8"), re.MULTILINE
        ):
            wakeups += int(switches)
    return Used(
        memory_bytes=int(memory[1]) * 1024,
        cpu_s=processor_s(machine, pid),
        wakeups=wakeups,
        asked=Counter(line.split()[0] for line in asked(machine)),
    )


def at_rest(machines: Sequence[Machine], seconds: float) -> dict[str, list[float]]:
    """What each agent uses while nothing happens, watched for so many seconds.

    The keys name quantities and their units; each has a value for every machine.
    """
    before = [used(machine) for machine in machines]
    began = time.monotonic()
    time.sleep(seconds)  # it is the measurement
    after = [used(machine) for machine in machines]
    minutes = (time.monotonic() - began) / 60
    pairs = list(zip(before, after, strict=True))

    def per_minute(*kinds: str) -> list[float]:
        """How many lines of request_counter.py of these kinds each agent has added in a minute."""
        rates = []
        for start, end in pairs:
            added = end.asked - start.asked
            rates.append(sum(added[kind] for kind in kinds) / minutes)
        return rates

    return {
        "memory, MB": [end.memory_bytes / 1e6 for end in after],
        "processor, % of one": [
            100 * (end.cpu_s - start.cpu_s) / (60 * minutes) for start, end in pairs
        ],
        "wake-ups a minute": [(end.wakeups - start.wakeups) / minutes for start, end in pairs],
        "requests to Consul a minute": per_minute("consul"),
        "requests to both Engines a minute": per_minute("engine", "system-engine"),
        "programs started a minute": per_minute("program"),
    }
