"""Plans that several steps share to get a unit running.

A step calls `observe_unit` in its `observe`, and begins its `diff` with `ensure_running`. That
returns the plan for the first thing that is missing, or None when the unit runs and the step's own
work can begin. The plans block if only an operator can help: on a unit that is masked, missing or
failing.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import (
    EnableUnit,
    StartUnit,
)
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.core.control_characters import shell_command
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import read_only, restarts, safe


def observe_unit(name: str, host: Host) -> tuple[Unit, tuple[str, ...]]:
    """Return the unit and, if it has failed, the last lines of its journal."""
    unit = host.systemd.unit(name)
    if unit.has_failed:
        return unit, host.systemd.last_lines(name, 5)
    return unit, ()


def ensure_running(
    name: str, unit: Unit, journal: tuple[str, ...], *, at_boot: bool = True
) -> Plan | None:
    """Return the next plan towards a running unit; None if it runs.

    `journal` contains the lines that `observe_unit` returned. With `at_boot` the unit is also
    enabled.
    """
    missing = block_if_unavailable(name, unit)
    if missing:
        return missing
    if at_boot and unit.enabled == "disabled":  # first, so that any reboot from now on starts it
        return change(EnableUnit(name))
    failure = block_if_failed(name, unit, journal)
    if failure:
        return failure
    if unit.active == "inactive":
        return change(StartUnit(name))
    if not unit.is_active:
        return wait(f"{name} to start")
    return None


def block_if_unavailable(name: str, unit: Unit) -> Plan | None:
    """Return a block if the unit is missing or masked; otherwise None."""
    if unit.load == "masked":
        return block(f"{name} is masked", fix=safe(unmask_command(name, unit.enabled)))
    if not unit.exists:
        return block(f"{name} is not installed", fix=restarts("nodeagent install"))
    return None


def unmask_command(name: str, file_state: str) -> str:
    """Return the command that unmasks a unit, given its UnitFileState.

    A runtime mask, which lasts until the next boot, is not removed by a plain `systemctl unmask`.
    """
    options = ["--runtime"] if file_state == "masked-runtime" else []
    return shell_command("systemctl", "unmask", *options, name)


def block_if_failed(name: str, unit: Unit, journal: tuple[str, ...]) -> Plan | None:
    """Return a block that quotes a failed unit's last journal line; None if it has not failed."""
    if not unit.has_failed:
        return None
    last_line = f": {journal[-1]}" if journal else ""
    return block(f"{name} fails{last_line}", fix=read_only(shell_command("journalctl", "-u", name)))
