"""What systemd knows of a machine's daemons: their processes, and how often they have started."""

from __future__ import annotations

from collections.abc import Iterable

from tests.lab.rig.lab import Machine


def engine_pid(machine: Machine) -> str:
    return machine.run("systemctl", "show", "-P", "MainPID", "docker.service").stdout.strip()


def restarts_of(machine: Machine, unit: str = "docker.service") -> int:
    """How often a unit was stopped since boot, by the journal."""
    return machine.run("journalctl", "-b", "-u", unit).stdout.count(f"Stopping {unit}")


def restarts(machines: Iterable[Machine]) -> dict[str, str]:
    show = "systemctl show -P NRestarts nodeagent docker nodeagent-consul | xargs"
    return {machine.name: machine.sh(show) for machine in machines}


def invocation(machine: Machine, unit: str) -> str:
    return machine.sh(f"systemctl show --value --property InvocationID {unit}")
