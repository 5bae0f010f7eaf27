"""Finds why systemd does not start a unit's program, in that unit's own files and journal.

A reason is a `Finding` whose cause completes "the Docker Engine does not start: …". It is
persistent if starting the unit is of no use until its owner has acted.

dependencies.py has the reasons that lie in other units, and daemon_exit_log_patterns.py those that
only the program knows. Where no other source is named, the messages are of systemd's
src/core/service.c, socket.c, unit.c and execute.c.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.diagnose.units.details_facts import LOAD_ERROR, Setting, has_unmet
from nodeagent.diagnose.units.exit_statuses import STEP_BY_STATUS, SetupStep
from nodeagent.diagnose.units.unit_file_settings import (
    Unit,
    as_evidence,
    describe,
    in_force,
    is_owners,
    location,
)
from nodeagent.shared.findings import Finding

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


def show_files_command(unit: Unit) -> str:
    return f"systemctl cat {shlex.quote(unit.name)}"


def load_reason(unit: Unit) -> Finding:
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
        look=(show_files_command(unit),),
        is_persistent=True,
    )


def _locate_load_error(unit: Unit, error: re.Match[str]) -> tuple[str, str, list[Setting]]:
    """Return the place of a LOAD_ERROR, its message, and the setting there if there is one."""
    file, line, message, refusal = error.groups()
    if not file:
        settings = _last_setting_named_in(unit, refusal)
        return location(settings[0]) if settings else unit.name, refusal, settings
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


def condition_reason(unit: Unit, kind: str) -> Finding | None:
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


def run_reason(unit: Unit) -> Finding | None:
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
        text += f" (one of {', '.join(map(location, settings))})"
    return Finding(
        cause=text,
        evidence=(*map(as_evidence, settings[:5]), *evidence),
        look=(show_files_command(unit),),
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
                cause=f"it refuses the flag {written[0]} in {location(setting)}",
                evidence=(match.string.strip(),),
                look=(show_files_command(unit),),
                is_persistent=is_owners(setting),
            )
    return Finding(
        cause=f"it refuses the flag {match[1]}",
        evidence=(match.string.strip(),),
        look=(show_files_command(unit),),
    )


def _environment(unit: Unit) -> list[Setting]:
    """Return the assignments to variables, of which only the flags are known."""
    return [each for each in unit.settings if each["name"] == "Environment"]
