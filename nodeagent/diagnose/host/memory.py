"""Checks that the machine has memory available, and that the OOM killer has killed no process."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timezone
from typing import TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import format_size
from nodeagent.diagnose.collect import CLOCK, UNITS, Context, FactSource
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.shared.fixes import safe

# The kernel logs two lines for each kill (mm/oom_kill.c): which limit was reached and by which
# cgroup, and then what was killed. The number is the pid.
OOM_LIMIT = re.compile(r"oom-kill:constraint=(\w+).*task_memcg=([^,]*),.*pid=(\d+)")
OOM_KILL = re.compile(r"Killed process (\d+) \(([^)]*)\)")
RECENT_OOM_KILL_S = 3600.0  # how long an OOM kill stays a warning after everything has recovered


class OomKill(TypedDict):
    """A program that the kernel's OOM killer has killed."""

    at: float  # in s since 1970
    program: str
    unit: str  # "" if it was in no unit
    cgroup: str  # likewise
    is_machine: bool  # False: it reached its container's limit, and the machine had memory left


class Memory(TypedDict):
    total_kib: int
    available_kib: int
    killed: list[OomKill]  # since boot, oldest first


def _memory_facts(context: Context) -> Memory:
    """Return how much memory there is, and which programs were OOM-killed since boot."""
    sizes = dict(re.findall(r"^(\w+):\s+(\d+) kB", context.read_text("/proc/meminfo"), re.M))
    return {
        "total_kib": int(sizes.get("MemTotal", 0)),
        "available_kib": int(sizes.get("MemAvailable", 0)),
        "killed": context.cached(read_oom_kills),
    }


def read_oom_kills(context: Context) -> list[OomKill]:
    """Return the OOM kills since boot, oldest first.

    The kernel counts its kills. The journal, which takes longer, is only read if there are any.
    """
    if not re.search(r"^oom_kill [1-9]", context.read_text("/proc/vmstat"), re.M):
        return []
    pattern = "oom-kill:constraint|Killed process"
    return _parse_oom_kills(context.journal("-k", "-g", pattern, lines=40, form="short-unix"))


def _parse_oom_kills(journal: list[str]) -> list[OomKill]:
    """Return the OOM kills in lines of the kernel's journal."""
    limits = {pid: (kind, cgroup) for kind, cgroup, pid in OOM_LIMIT.findall("\n".join(journal))}
    kills = []
    for line in journal:
        kill = OOM_KILL.search(line)
        if kill is None:
            continue
        pid, program = kill.groups()
        constraint, cgroup = limits.get(pid, ("", ""))
        units = re.findall(r"([^/]+\.service)", cgroup) or [""]
        at = float(line.split()[0])
        is_machine = constraint != "CONSTRAINT_MEMCG"
        kills.append(
            OomKill(at=at, program=program, unit=units[-1], cgroup=cgroup, is_machine=is_machine)
        )
    return kills


MEMORY = FactSource("host.memory", _memory_facts)


def _check_memory(facts: Facts) -> Iterator[Finding]:
    """Report the latest OOM kill that still matters, or else memory that is nearly used up.

    Earlier kills are left out: they have the same cause.
    """
    memory = facts[MEMORY]
    now = facts[CLOCK]["now"]
    for kill in reversed(memory["killed"]):
        finding = _oom_kill_finding(facts, kill, now)
        if finding is not None:
            yield finding
            return
    total_kib = memory["total_kib"]
    if total_kib and memory["available_kib"] < total_kib / 33:
        yield warning(
            cause=f"memory is nearly used up: {_describe_free_memory(memory)}",
            evidence=("/proc/meminfo: MemAvailable",),
            look=("systemd-cgtop -m -n1",),
        )


def _oom_kill_finding(facts: Facts, kill: OomKill, now: float) -> Finding | None:
    """Return the finding for an OOM kill; None if it no longer matters.

    It is a failure if the killed unit is still down. If the unit is running again, or the program
    was in no unit, it is a warning for an hour.
    """
    unit = kill["unit"]
    properties = facts[UNITS].get(unit)
    if properties is None and not kill["is_machine"]:
        return None  # a container that wanted more than its limit
    is_down = properties is not None and properties.get("ActiveState") != "active"
    if not is_down and now - kill["at"] > RECENT_OOM_KILL_S:
        return None
    killed_at = datetime.fromtimestamp(kill["at"], timezone.utc)
    time = killed_at.strftime("%d %b %H:%M UTC")
    program = kill["program"]
    if unit:
        program = f"{program} ({unit})"
    shortage = (
        "the machine ran out of memory" if kill["is_machine"] else "a memory limit was reached"
    )
    finding = warning(
        cause=f"{shortage}: the kernel killed {program} on {time}",
        evidence=("journalctl -k -g 'Killed process'", _describe_free_memory(facts[MEMORY])),
        look=("systemd-cgtop -m -n1",),
    )
    if not is_down:
        return finding
    return replace(
        finding,
        severity="fail",
        fix=(safe(shell_command("systemctl", "start", unit)),),
        explains=("unit.*", *BROKEN_WITHOUT_CLUSTER, "eng.*"),
    )


def _describe_free_memory(memory: Memory) -> str:
    available = format_size(1024 * memory["available_kib"])
    total = format_size(1024 * memory["total_kib"])
    return f"{available} of {total} are available"


CHECKS: tuple[Check, ...] = (
    Check("host.mem.oom", "host", "no process was killed for lack of memory", _check_memory),
)
