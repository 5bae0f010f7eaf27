"""Finds why systemd does not start a unit: follows its dependencies to the one that has a reason.

The kinds are those of systemd.unit(5): requirements, ordering, and conflicts. failed_start.py says
what a reason is.
"""

from __future__ import annotations

import fnmatch
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import NamedTuple

from nodeagent.agent.converge.units import unmask_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import UNITS, UnitProperties
from nodeagent.diagnose.units.facts import (
    CONFLICTS,
    LOAD_ERROR,
    REQUIREMENTS,
    UNIT_DETAILS,
    UNIT_LOGS,
    ControlCommand,
    Setting,
    cycle_members,
    has_unmet,
    listed,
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
        return _load_reason(unit)
    return (
        _cycle_reason(facts, unit)
        or _requirement_reason(facts, unit, (*path, unit.name))
        or _condition_reason(unit, "Condition")
        or _condition_reason(unit, "Assert")
        or _conflict_reason(facts, unit)
        or _run_reason(unit)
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
                place = f" ({_location(setting)})"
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
        return Finding(
            cause="does not exist", look=(_show_files_command(unit),), is_persistent=True
        )
    is_ordered = other.name in listed(unit.properties, "After")
    if load == "loaded" and kind == "Requires" and not is_ordered:
        return None  # the two start side by side, and the other one's failure stops nothing
    if other.name.endswith(".device"):
        return Finding(
            cause="is a device that is not there", look=("lsblk --fs",), is_persistent=True
        )
    is_skipped = _condition_reason(other, "Condition") is not None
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
        look=(_show_files_command(unit),),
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
        place = f" ({_location(setting)})" if setting else ""
        reason = Finding(
            cause=f"it conflicts with {name}{place}, which runs",
            evidence=(as_evidence(setting),) if setting else (),
        )
        if own and is_owners(own):
            return replace(reason, look=(_show_files_command(unit),), is_persistent=True)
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


# -- Finds why systemd does not start a unit's program, in that unit's own files and journal.
#
# A reason is a `Finding` whose cause completes "the Docker Engine does not start: …". It is
# persistent if starting the unit is of no use until its owner has acted.
#
# The part above has the reasons that lie in other units, and units.py those
# that only the program knows. Where no other source is named, the messages are of systemd's
# src/core/service.c, socket.c, unit.c and execute.c.

_RUN_BEGINS = re.compile(r"^Starting .*\.\.\.$|^Mounting |^Stopped |: Scheduled restart job")
_PROCESS_EXITED = re.compile(r": (Main|Control|Mount) process exited, code=\w+,? status=(\d+)")
_RUN_ENDS = re.compile(r": (Failed with result|Skipped due to|Deactivated successfully|Succeeded)")
_START_LIMIT = "Start request repeated too quickly"
_SKIPPED = "Skipped due to 'exec-condition'"
_REFUSED_FLAG = re.compile(
    r"(?:unknown flag: |unknown shorthand flag: '.' in |flag needs an argument: "  # spf13/pflag
    r'|invalid argument ".*" for "(?:-\w, )?'
    r'|flag provided but not defined: |invalid (?:boolean )?value ".*" for (?:flag )?'  # Go's flag
    r"|unrecognized arguments: )"  # Python's argparse
    r"(--?[a-zA-Z][\w-]*)"
)
# A line of the journal, the reason that it means, and the settings that can cause it.
_SYSTEMD_MESSAGES = (
    (r"Failed to load environment files: (.*)", "its environment file cannot be read: {0}",
     ("EnvironmentFile",)),
    (r"Failed to (?:create listening socket|listen on sockets).*: (.*)", "it cannot listen: {0}",
     ("Listen*",)),
    (r": start operation timed out", "it does not report in time that it has started",
     ("TimeoutStartSec", "TimeoutSec", "Type", "NotifyAccess")),
    (r": Failed with result 'protocol'", "it does not start in the way that its unit expects",
     ("Type", "PIDFile", "NotifyAccess")),
    (r": Main process exited, .* status=31/SYS", "it is killed for a forbidden system call",
     ("SystemCallFilter",)),
)  # fmt: skip


def _show_files_command(unit: Unit) -> str:
    return f"systemctl cat {shlex.quote(unit.name)}"


def _load_reason(unit: Unit) -> Finding:
    """Return why systemd refuses a unit whose LoadState is `bad-setting` or `error`."""
    wrong = f"its unit is wrong ({unit.get('LoadState')})"
    errors = [match for match in map(LOAD_ERROR.search, unit.log) if match]
    if not errors:
        return Finding(
            cause=wrong,
            evidence=(f"systemctl show {unit.name}: LoadError={unit.get('LoadError')}",),
            look=(f"systemd-analyze verify {shlex.quote(unit.name)}",),
            is_persistent=True,
        )
    place, message, settings = _locate_load_error(unit, errors[-1])
    if len(errors) > 1:  # the last error may only follow from a line that systemd has dropped
        earlier_place, earlier_message, _ = _locate_load_error(unit, errors[-2])
        if earlier_place == place and errors[-2][1]:
            message = earlier_message
    evidence = [errors[-1].string, *map(as_evidence, settings)]
    if "more than one ExecStart=" in message:
        message = "a second ExecStart="
        evidence.append("to replace the first command, write an empty ExecStart= above it")
    return Finding(
        cause=f"{wrong}: {place}: {message}",
        evidence=tuple(evidence),
        look=(_show_files_command(unit),),
        is_persistent=True,
    )


def _locate_load_error(unit: Unit, error: re.Match[str]) -> tuple[str, str, list[Setting]]:
    """Return the place of a LOAD_ERROR, its message, and the setting there if there is one."""
    file, line, message, refusal = error.groups()
    if not file:
        settings = _last_setting_named_in(unit, refusal)
        return _location(settings[0]) if settings else unit.name, refusal, settings
    in_file = [each for each in unit.settings if each["file"] == file]
    settings = [each for each in in_file if each["line"] <= int(line) <= each["last_line"]]
    return f"{file}:{line}", message.rstrip("."), settings


def _last_setting_named_in(unit: Unit, message: str) -> list[Setting]:
    """Return the last assignment of a setting that a message names, the owner's if there is one."""
    found = []
    for name in re.findall(r"\b([A-Z]\w+)=", message):
        found += [each for each in unit.settings if each["name"] == name][-1:]
    owners = [each for each in found if is_owners(each)]
    return (owners or found)[:1]


def _condition_reason(unit: Unit, kind: str) -> Finding | None:
    """Return the `Condition` or `Assert` that was not met at the last start; None if all were."""
    if not has_unmet(unit.properties, kind):
        return None
    candidates = in_force(unit.settings, f"{kind}*")
    if unit.settings and not candidates:
        return None  # it has been removed since
    named = [each for each in candidates if f"{each['name']}={each['value']}" in unit.unmet]
    settings = named or candidates
    text = "a condition is not met" if kind == "Condition" else "an assertion fails"
    mount_points = [each for each in named if each["name"].endswith("PathIsMountPoint")]
    if mount_points and mount_points[0]["value"].startswith("/"):
        # Without the disk, the unit would write to the directory below the mount point.
        return Finding(
            cause=f"{text}: nothing is mounted for {describe(mount_points[0])}",
            evidence=(as_evidence(mount_points[0]),),
            fix=(f"mount {shlex.quote(mount_points[0]['value'])}",),
        )
    return _blame(unit, text, settings, () if named else unit.unmet)


def last_run(unit: Unit) -> list[str]:
    """Return the journal of a unit's last run that has ended.

    A start that the start limit has refused is no run: the failure is in the one before it.
    """
    runs: list[list[str]] = [[]]
    for line in unit.log:
        if _RUN_BEGINS.search(line) or _START_LIMIT in line:
            runs.append([])
        runs[-1].append(line)
    for run in reversed(runs):
        has_ended = any(_RUN_ENDS.search(line) for line in run)
        if has_ended and _START_LIMIT not in run[0]:
            return run
    return list(unit.log)


def has_hit_start_limit(unit: Unit) -> bool:
    is_logged = any(_START_LIMIT in line for line in unit.log[-4:])
    return unit.get("ActiveState") == "failed" and is_logged


def program_lines(unit: str, lines: Sequence[str]) -> list[str]:
    """Return what a unit's program has written, without systemd's lines about the unit."""
    systemd_prefixes = (
        *(f"{unit}: ", "Starting ", "Started ", "Stopping ", "Stopped ", "Mounting "),
        *("Failed to start ", "Failed to mount ", "Failed to listen ", "Dependency failed for "),
    )
    return [line for line in lines if line.strip() and not line.startswith(systemd_prefixes)]


def _run_reason(unit: Unit) -> Finding | None:
    """Return why a unit's last run failed, if its files explain that; else None."""
    run = last_run(unit)
    is_retried = unit.get("ActiveState") != "inactive" and unit.get("NRestarts") not in ("", "0")
    if any(_SKIPPED in line for line in run):
        return _control_command_reason(unit, run, "fails", ("ExecCondition",))
    if unit.get("Result") in ("", "success") and not is_retried:
        return None
    step = _failed_step(unit, run)
    has_control_failed = _find(r": Control process exited", run) is not None
    timeout = _find(r": (condition|start-pre|start-post) operation timed out", run)
    if step and not (step.name == "EXEC" and has_control_failed):
        return _setup_reason(unit, run, step)
    if timeout:
        return _control_command_reason(unit, run, "does not end in time")
    for pattern, meaning, names in _SYSTEMD_MESSAGES:
        match = _find(pattern, run)
        if match:
            settings = _narrow(in_force(unit.settings, *names), [match.string])
            return _blame(unit, meaning.format(*match.groups()), settings, [match.string])
    if has_control_failed and _has_failed_before_stop(run):
        return _control_command_reason(unit, run, "fails")
    return _flag_reason(unit, run)


def _find(pattern: str | re.Pattern[str], lines: Sequence[str]) -> re.Match[str] | None:
    """Return the first match in any of the lines."""
    for line in lines:
        match = re.search(pattern, line)
        if match:
            return match
    return None


def _has_failed_before_stop(run: Sequence[str]) -> bool:
    """Whether a control process failed first, and is no ExecStop= or ExecReload=."""
    first_exit = _find(_PROCESS_EXITED, run)
    has_started = _find(r"^(Started|Stopping) ", run) is not None
    return first_exit is not None and first_exit[1] == "Control" and not has_started


def _failed_step(unit: Unit, run: Sequence[str]) -> SetupStep | None:
    """Return the step at which systemd could not set up the process; None if it could.

    A command with `-` may fail at a step without harm, so the exit status decides.
    """
    exited = _find(_PROCESS_EXITED, run)
    status = exited[2] if exited else unit.get("ExecMainStatus")
    return STEP_BY_STATUS.get(int(status)) if status.isdecimal() else None


def _setup_reason(unit: Unit, run: Sequence[str], step: SetupStep) -> Finding:
    """Return the setting for which systemd could not set up the process."""
    errors = [
        line for line in run if re.search(r"(Failed|Unable) (to|at) (?!start |listen )", line)
    ]
    errors = list(dict.fromkeys(errors))[-2:]
    text = f"systemd cannot {step.action}"
    error = _find(r"Failed at step \w+ spawning [^:]+: (.*)", errors)
    if error and step.name not in ("USER", "GROUP"):  # for these it says "No such process"
        text += f": {error[1]}"
    # The program's path is in every `Failed at step` line, whatever the step.
    details = [line for line in errors if "Failed at step" not in line]
    settings = _narrow(in_force(unit.settings, *step.settings.split()), details)
    evidence = [*errors, f"systemd.exec(5): exit status {step.name}"]
    reason = _blame(unit, text, settings, evidence)
    if len(settings) != 1:
        return reason
    [setting] = settings
    if setting["name"] == "SocketGroup" and step.name == "GROUP" and not is_owners(setting):
        add_group = f"groupadd --force --system {shlex.quote(setting['value'])}"
        return replace(reason, fix=(add_group,), look=())
    if step.name == "EXEC" and _is_original_program(unit, setting):
        look = f"ls -lL {shlex.quote(_program(setting))}"
        return replace(reason, look=(look,), is_persistent=False)
    return reason


def _program(setting: Setting) -> str:
    return setting["value"].partition(" ")[0].lstrip("@-:+!")


def _is_original_program(unit: Unit, setting: Setting) -> bool:
    """Whether a command runs the same program as the unit's own file, so that no edit helps."""
    commands = [each for each in unit.settings if each["name"] == "ExecStart"]
    return _program(commands[0]) == _program(setting)


def _narrow(settings: list[Setting], errors: Sequence[str]) -> list[Setting]:
    """Return those of the settings that the errors point to; else the owner's; else all.

    A value that begins with `-` may be missing, so it is never the cause.
    """
    text = " ".join(errors)
    candidates = [each for each in settings if not each["value"].startswith("-/")]
    named = []
    for setting in candidates:
        words = [word for word in re.split(r"[\s:]", setting["value"]) if len(word) > 3]
        words.append(setting["name"].replace("Limit", "RLIMIT_"))
        if any(re.search(rf"{re.escape(word)}(?![\w/.-])", text) for word in words):
            named.append(setting)
    candidates = named or candidates
    return [each for each in candidates if is_owners(each)] or candidates


def _blame(unit: Unit, text: str, settings: Sequence[Setting], evidence: Sequence[str]) -> Finding:
    """Return a reason that names the settings which can cause it."""
    if len(settings) == 1:
        text += f" ({describe(settings[0])})"
    elif settings and all(map(is_owners, settings)):
        text += f" (one of {', '.join(map(_location, settings))})"
    return Finding(
        cause=text,
        evidence=(*map(as_evidence, settings[:5]), *evidence),
        look=(_show_files_command(unit),),
        is_persistent=any(map(is_owners, settings)),
        confidence="proved" if len(settings) == 1 else "likely",
    )


def control_settings(unit: Unit, state: str) -> list[Setting]:
    """Return the settings of the control commands that are `running`, or have `failed`."""
    found: list[Setting] = []
    for command in unit.commands:
        if command["state"] == state:
            position = command["position"]
            found += in_force(unit.settings, command["name"])[position : position + 1]
    return found


def _control_command_reason(
    unit: Unit,
    run: Sequence[str],
    outcome: str,
    names: Sequence[str] = ("ExecCondition", "ExecStartPre", "ExecStartPost"),
) -> Finding:
    """Return the command beside the unit's program that has failed, with its last output."""
    settings = control_settings(unit, "failed")[:1]
    if not settings:  # systemd forgets their statuses at each reload and at each start
        commands = in_force(unit.settings, *names)
        counting = [each for each in commands if not re.match(r"[@:+!]*-", each["value"])]
        settings = _narrow(counting, [line for line in run if "Failed at step" in line])
    text = f"a command of its unit {outcome}"
    exited = _find(_PROCESS_EXITED, run)
    if exited and outcome == "fails":
        step = STEP_BY_STATUS.get(int(exited[2]))
        text += f" with status {exited[2]}"
        if step:
            text = "a command of its unit cannot be executed"
    output = program_lines(unit.name, run)[-3:]
    if any(re.search(r"\b(mountpoint|findmnt|mount)\b", each["value"]) for each in settings):
        output.append("the command is about a mount, so do not remove it: mount the disk first")
    return _blame(unit, text, settings, output)


def _flag_reason(unit: Unit, run: Sequence[str]) -> Finding | None:
    """Return the flag that the program has refused, and where it is set; None if there is none."""
    match = _find(_REFUSED_FLAG, program_lines(unit.name, run))
    if match is None:
        return None
    name = match[1].lstrip("-")
    for setting in reversed(in_force(unit.settings, "ExecStart") + _environment(unit)):
        # Go's package flag reports one dash, however many were given.
        written = re.search(rf"(?<![\w-])--?{name}(?![\w-])", setting["value"])
        if written:
            return Finding(
                cause=f"it refuses the flag {written[0]} in {_location(setting)}",
                evidence=(match.string.strip(),),
                look=(_show_files_command(unit),),
                is_persistent=is_owners(setting),
            )
    return Finding(
        cause=f"it refuses the flag {match[1]}",
        evidence=(match.string.strip(),),
        look=(_show_files_command(unit),),
    )


def _environment(unit: Unit) -> list[Setting]:
    """Return the assignments to variables, of which only the flags are known."""
    return [each for each in unit.settings if each["name"] == "Environment"]


# -- The statuses with which systemd exits when it cannot set up a process, and the settings for
# each.
#
# They are those of "Process exit codes" in systemd.exec(5).


class SetupStep(NamedTuple):
    name: str  # as in `Failed at step USER` and in `status=217/USER`
    action: str  # completes "systemd cannot …"
    settings: str = ""  # names, or patterns of names, with spaces between them


_NAMESPACE_SETTINGS = (
    "*Paths *Directories TemporaryFileSystem Protect* Private* ProcSubset Mount* RootDirectory "
    "RootImage Extension* IPCNamespacePath WorkingDirectory"
)
STEP_BY_STATUS = {
    200: SetupStep("CHDIR", "enter its working directory", "WorkingDirectory"),
    201: SetupStep("NICE", "set its nice level", "Nice"),
    202: SetupStep("FDS", "pass it its file descriptors", "OpenFile Sockets"),
    203: SetupStep("EXEC", "execute its program", "ExecStart"),
    204: SetupStep("MEMORY", "get memory for it", "MemoryMax LimitAS LimitDATA"),
    205: SetupStep("LIMITS", "set its resource limits", "Limit* CoredumpFilter"),
    206: SetupStep("OOM_ADJUST", "adjust its OOM score", "OOMScoreAdjust"),
    207: SetupStep("SIGNAL_MASK", "set its signal mask"),
    208: SetupStep("STDIN", "open its standard input", "StandardInput TTYPath"),
    209: SetupStep("STDOUT", "open its standard output", "StandardOutput"),
    210: SetupStep("CHROOT", "change its root directory", "RootDirectory RootImage"),
    211: SetupStep("IOPRIO", "set its I/O priority", "IOScheduling*"),
    212: SetupStep("TIMERSLACK", "set its timer slack", "TimerSlackNSec"),
    213: SetupStep("SECUREBITS", "set its secure bits", "SecureBits"),
    214: SetupStep("SETSCHEDULER", "set its CPU scheduling", "CPUScheduling*"),
    215: SetupStep("CPUAFFINITY", "set its CPU affinity", "CPUAffinity"),
    216: SetupStep("GROUP", "find or set its group", "Group SupplementaryGroups SocketGroup"),
    217: SetupStep("USER", "find or set its user", "User DynamicUser PrivateUsers SocketUser"),
    218: SetupStep("CAPABILITIES", "set its capabilities", "*Capabilit*"),
    219: SetupStep("CGROUP", "set up its control group", "Slice Delegate*"),
    220: SetupStep("SETSID", "create a session for it"),
    221: SetupStep("CONFIRM", "get the confirmation that systemd.confirm_spawn asks for"),
    222: SetupStep("STDERR", "open its standard error", "StandardError"),
    224: SetupStep("PAM", "open its PAM session", "PAMName"),
    225: SetupStep("NETWORK", "set up its network namespace", "PrivateNetwork NetworkNamespace*"),
    226: SetupStep("NAMESPACE", "set up its namespaces", _NAMESPACE_SETTINGS),
    227: SetupStep("NO_NEW_PRIVILEGES", "deny it new privileges", "NoNewPrivileges"),
    228: SetupStep("SECCOMP", "filter its system calls", "SystemCall* Restrict* LockPersonality"),
    229: SetupStep("SELINUX_CONTEXT", "set its SELinux context", "SELinuxContext"),
    230: SetupStep("PERSONALITY", "set its execution domain", "Personality"),
    231: SetupStep("APPARMOR", "set its AppArmor profile", "AppArmorProfile"),
    232: SetupStep("ADDRESS_FAMILIES", "restrict its address families", "RestrictAddressFamilies"),
    233: SetupStep("RUNTIME_DIRECTORY", "set up its runtime directory", "RuntimeDirectory"),
    235: SetupStep("CHOWN", "set its socket's owner", "SocketUser SocketGroup"),
    236: SetupStep("SMACK_PROCESS_LABEL", "set its SMACK label", "SmackProcessLabel"),
    237: SetupStep("KEYRING", "set up its kernel keyring", "KeyringMode"),
    238: SetupStep("STATE_DIRECTORY", "set up its state directory", "StateDirectory"),
    239: SetupStep("CACHE_DIRECTORY", "set up its cache directory", "CacheDirectory"),
    240: SetupStep("LOGS_DIRECTORY", "set up its logs directory", "LogsDirectory"),
    241: SetupStep(
        "CONFIGURATION_DIRECTORY", "set up its configuration directory", "ConfigurationDirectory"
    ),
    242: SetupStep("NUMA_POLICY", "set its NUMA policy", "NUMAPolicy NUMAMask"),
    243: SetupStep("CREDENTIALS", "set up its credentials", "*Credential*"),
    245: SetupStep("BPF", "restrict its file systems", "RestrictFileSystems"),
}


# -- Finds the settings that are in force in a unit's files, and says where each is written.

# Settings whose assignments add up, until an empty one resets them. Of others the last one counts.
_LIST_SETTING = re.compile(
    r"Exec(Start|Condition)|Condition|Assert|Environment|Listen|\w+Paths$|\w+Credential"
    r"|(Runtime|State|Cache|Logs|Configuration)Directory$|SupplementaryGroups|SystemCallFilter"
    r"|TemporaryFileSystem|\w*Capabilit"
)


@frozen_dataclass(kw_only=True)
class Unit:
    """A unit as far as it is known. Facts of older releases have only properties and a log."""

    name: str
    properties: UnitProperties
    settings: Sequence[Setting] = ()
    commands: Sequence[ControlCommand] = ()
    log: Sequence[str] = ()
    unmet: Sequence[str] = ()

    def get(self, name: str) -> str:
        """Return a property; "" if it is not known."""
        return self.properties.get(name, "")


def in_force(settings: Sequence[Setting], *names: str) -> list[Setting]:
    """Return the settings that no later one overrides, of these names or patterns of names."""
    found: list[Setting] = []
    for setting in settings:
        name = setting["name"]
        if not any(fnmatch.fnmatchcase(name, pattern) for pattern in names):
            continue
        if not setting["value"] or not _LIST_SETTING.match(name):
            found = [each for each in found if each["name"] != name]
        if setting["value"]:
            found.append(setting)
    return found


def _location(setting: Setting) -> str:
    return f"{setting['file']}:{setting['line']}"


def describe(setting: Setting) -> str:
    """Return `User=app in FILE:3`. Of a value with several words, only the first is given."""
    words = setting["value"].split()
    value = f"{words[0]} …" if len(words) > 1 else setting["value"]
    return f"{setting['name']}={value} in {_location(setting)}"


def as_evidence(setting: Setting) -> str:
    return f"{_location(setting)}: {setting['name']}={setting['value']}"


def is_owners(setting: Setting) -> bool:
    """Whether the machine's owner wrote it, and not a package, a generator or nodeagent."""
    file = PurePath(setting["file"])
    is_local = setting["file"].startswith(("/etc/", "/run/systemd/system"))
    return is_local and not file.name.startswith("nodeagent")
