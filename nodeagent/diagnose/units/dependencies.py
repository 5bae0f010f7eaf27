"""Finds why systemd does not start a unit: follows its dependencies to the one that has a reason.

The kinds are those of systemd.unit(5): requirements, ordering, and conflicts. failed_start.py says
what a reason is.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePath

from nodeagent.agent.converge.units import unmask_command
from nodeagent.diagnose.common_facts import UNITS
from nodeagent.diagnose.units.details_facts import (
    CONFLICTS,
    REQUIREMENTS,
    UNIT_DETAILS,
    Setting,
    cycle_members,
    listed,
)
from nodeagent.diagnose.units.failed_start import (
    condition_reason,
    control_settings,
    last_run,
    load_reason,
    program_lines,
    run_reason,
    show_files_command,
)
from nodeagent.diagnose.units.journal_and_process_facts import UNIT_LOGS
from nodeagent.diagnose.units.unit_file_settings import (
    Unit,
    as_evidence,
    describe,
    is_owners,
    location,
)
from nodeagent.shared.findings import Facts, Finding

# A socket has these results because its service has failed, and not the other way round.
_CONSEQUENT_RESULTS = ("service-start-limit-hit", "trigger-limit-hit")


def find_unit(facts: Facts, name: str) -> Unit:
    """Return all that the facts have of a unit."""
    details = (facts.known(UNIT_DETAILS) or {}).get(name, {})
    last_log = (facts.known(UNIT_LOGS) or {}).get(name, [])
    return Unit(
        name=name,
        # The details are read later, when systemd may have started a failed unit again.
        properties=details.get("properties", {}) | facts[UNITS].get(name, {}),
        settings=details.get("settings", ()),
        commands=details.get("commands", ()),
        log=details.get("log") or last_log,
        unmet=details.get("unmet", ()),
    )


def start_reason(facts: Facts, unit: Unit, path: Sequence[str] = ()) -> Finding | None:
    """Return why a unit does not start, in the order in which systemd finds out.

    Returns None if neither systemd nor the unit's files know. `path` has the units that led here.
    """
    if unit.get("LoadState") in ("bad-setting", "error"):
        return load_reason(unit)
    return (
        _cycle_reason(facts, unit)
        or _requirement_reason(facts, unit, (*path, unit.name))
        or condition_reason(unit, "Condition")
        or condition_reason(unit, "Assert")
        or _conflict_reason(facts, unit)
        or run_reason(unit)
    )


def _setting_about(unit: Unit, other: Unit, *names: str) -> Setting | None:
    """Return a unit's last setting of one of these names that refers to `other`."""
    aliases = (other.name, *listed(other.properties, "Names"))
    mount_point = other.get("Where")
    for setting in reversed(unit.settings):
        if setting["name"] not in names:
            continue
        for word in setting["value"].split():
            is_on_mount = bool(mount_point) and PurePath(word).is_relative_to(mount_point)
            if word in aliases or is_on_mount:
                return setting
    return None


def _dependency_evidence(unit: Unit, other: Unit, kind: str, *more_names: str) -> str:
    setting = _setting_about(unit, other, kind, *more_names)
    if setting:
        return as_evidence(setting)
    return f"systemctl show {unit.name}: {kind}={other.name}, which no line of its files says"


def _requirement_reason(facts: Facts, unit: Unit, path: Sequence[str]) -> Finding | None:
    """Return the first required unit that cannot be started, with its own reason."""
    for kind in REQUIREMENTS:
        for name in listed(unit.properties, kind):
            other = find_unit(facts, name)
            if name in path or other.get("ActiveState") in ("", "active", "reloading"):
                continue
            reason = _required_unit_reason(facts, unit, other, kind, path)
            if reason is None:
                continue
            setting = _setting_about(unit, other, kind, "RequiresMountsFor")
            place = ""  # of a unit that is loaded, its own reason needs the room
            if setting and is_owners(setting) and other.get("LoadState") != "loaded":
                place = f" ({location(setting)})"
            line = _dependency_evidence(unit, other, kind, "RequiresMountsFor")
            return replace(
                reason,
                cause=f"it requires {name}{place}, which {reason.cause}",
                evidence=(line, *reason.evidence),
            )
    return None


def _required_unit_reason(
    facts: Facts, unit: Unit, other: Unit, kind: str, path: Sequence[str]
) -> Finding | None:
    """Return how `other`, which is down, stops `unit`, to follow "which"; None if it does not."""
    name = shlex.quote(other.name)
    load = other.get("LoadState")
    start = (f"systemctl start {name}",) if kind == "Requisite" else ()
    if load == "masked":
        unmask = unmask_command(name, other.get("UnitFileState"))
        return Finding(cause="is masked", fix=(unmask, *start))
    if load == "not-found":
        return Finding(cause="does not exist", look=(show_files_command(unit),), is_persistent=True)
    is_ordered = other.name in listed(unit.properties, "After")
    if load == "loaded" and kind == "Requires" and not is_ordered:
        return None  # the two start side by side, and the other one's failure stops nothing
    if other.name.endswith(".device"):
        return Finding(
            cause="is a device that is not there", look=("lsblk --fs",), is_persistent=True
        )
    is_skipped = condition_reason(other, "Condition") is not None
    if (is_skipped and kind == "Requires") or other.get("Result") in _CONSEQUENT_RESULTS:
        return None
    reason = start_reason(facts, other, path)
    if reason is None and other.get("Result") not in ("", "success"):
        reason = _exit_reason(other)
    if reason is None:
        return Finding(cause="is stopped", fix=start) if start else None
    fix = (*reason.fix, *start)
    if other.get("ActiveState") == "failed":
        fix = (*reason.fix, f"systemctl reset-failed {name}", *start)
    evidence = reason.evidence
    if other.get("SourcePath"):
        source = f"{other.get('SourcePath')}: {other.get('What')} {other.get('Where')}"
        evidence = (source.strip(), *evidence)
    return replace(reason, cause=f"does not start: {reason.cause}", evidence=evidence, fix=fix)


def _exit_reason(unit: Unit) -> Finding:
    """Return how another program's unit has failed, in that program's last words."""
    output = program_lines(unit.name, last_run(unit))[-3:]
    text = f"it has failed with result {unit.get('Result')}"
    if unit.get("ExecMainStatus") not in ("", "0"):
        text = f"it has exited with status {unit.get('ExecMainStatus')}"
    # mount(8) follows each error with an indented hint at dmesg.
    messages = [line for line in output if not line.startswith((" ", "\t"))]
    if messages:
        text += f": {messages[-1].rstrip('.')}"
    return Finding(
        cause=text,
        evidence=(*output, f"if {unit.name} fails again, its own cause has to be removed first"),
        look=(f"journalctl -b -n 50 -u {shlex.quote(unit.name)}",),
    )


def _cycle_reason(facts: Facts, unit: Unit) -> Finding | None:
    """Return the ordering cycle for which systemd has dropped the unit's start, with its lines."""
    members = [find_unit(facts, name) for name in cycle_members(list(unit.log))]
    if not members or not all(_is_after_any(member, members) for member in members):
        return None  # there was none, or it has been removed since
    orderings: list[Setting] = []
    for member in sorted(members, key=lambda each: each.name != unit.name):
        settings = (_setting_about(member, other, "After", "Before") for other in members)
        orderings += filter(None, settings)
    owners = [setting for setting in orderings if is_owners(setting)]
    text = f"it is in an ordering cycle of {', '.join(member.name for member in members)}"
    if owners:
        text += f" ({describe(owners[0])})"
    return Finding(
        cause=text,
        evidence=tuple(dict.fromkeys(map(as_evidence, (*owners, *orderings)))),
        look=(show_files_command(unit),),
        is_persistent=bool(owners),
    )


def _is_after_any(unit: Unit, others: Sequence[Unit]) -> bool:
    after = listed(unit.properties, "After")
    return any(other.name in after for other in others)


def _conflict_reason(facts: Facts, unit: Unit) -> Finding | None:
    """Return the running unit whose start has stopped this one."""
    for name in listed(unit.properties, *CONFLICTS):
        other = find_unit(facts, name)
        if other.get("ActiveState") not in ("active", "activating"):
            continue
        own = _setting_about(unit, other, "Conflicts")
        setting = own or _setting_about(other, unit, "Conflicts")
        place = f" ({location(setting)})" if setting else ""
        reason = Finding(
            cause=f"it conflicts with {name}{place}, which runs",
            evidence=(as_evidence(setting),) if setting else (),
        )
        if own and is_owners(own):
            return replace(reason, look=(show_files_command(unit),), is_persistent=True)
        return replace(reason, fix=(f"systemctl stop {shlex.quote(name)}",))
    return None


def waiting_reason(facts: Facts, unit: Unit) -> Finding | None:
    """Return the job that a unit's start waits for, at the end of the queue; None if not known."""
    chain = [unit]
    evidence = []
    while (earlier := _earlier_job(facts, chain)) is not None:
        evidence.append(_dependency_evidence(chain[-1], earlier, "After", "RequiresMountsFor"))
        chain.append(earlier)
    if len(chain) == 1:
        return None
    last = chain[-1]
    state = f"is {last.get('ActiveState')} ({last.get('SubState')})"
    running = control_settings(last, "running")
    if last.name.endswith(".device"):
        state = "is a device that is not there"
    elif running:
        state = f"still runs {describe(running[0])}"
    if last.get("TimeoutStartUSec"):
        evidence.append(f"{last.name}: TimeoutStartSec={last.get('TimeoutStartUSec')}")
    names = ", which waits for ".join(each.name for each in chain[1:])
    return Finding(
        cause=f"it waits for {names}, which {state}",
        evidence=tuple(evidence),
        look=(f"systemctl status {shlex.quote(last.name)}",),
    )


def _earlier_job(facts: Facts, chain: Sequence[Unit]) -> Unit | None:
    """Return a unit that has a job, and that the last of the chain is ordered after."""
    if chain[-1].get("ActiveState") in ("activating", "deactivating"):
        return None  # its job runs
    seen = [unit.name for unit in chain]
    for name in listed(chain[-1].properties, "After"):
        other = find_unit(facts, name)
        if other.get("Job") and name not in seen:
            return other
    return None
