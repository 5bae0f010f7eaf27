"""Finds why systemd does not start a unit: follows its dependencies, and quotes its last run.

A reason is a `Finding` whose cause completes "the Docker Engine does not start: …". It is
persistent if starting the unit is pointless until its owner has acted. The kinds of dependencies
are those of systemd.unit(5): requirements, ordering, and conflicts.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePath

from nodeagent.agent.converge.units import unmask_command
from nodeagent.agent.features.service_failures.records import excerpt
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import UNITS, UnitProperties
from nodeagent.diagnose.judge import PROGRESS
from nodeagent.diagnose.units.facts import (
    CONFLICTS,
    CONTROL_COMMANDS,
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
from nodeagent.machine.docker import dockerd
from nodeagent.shared.findings import Facts, Finding
from nodeagent.shared.fixes import safe, stops

MAX_RESTARTS = 3  # this many may be a coincidence
# A socket has these results because its service has failed, and not the other way round.
_CONSEQUENT_RESULTS = ("service-start-limit-hit", "trigger-limit-hit")


@frozen_dataclass(kw_only=True)
class InspectedUnit:
    """All that is known about a unit. Facts from older releases have only properties and a log."""

    name: str
    properties: UnitProperties
    settings: Sequence[Setting] = ()
    commands: Sequence[ControlCommand] = ()
    log: Sequence[str] = ()
    unmet: Sequence[str] = ()

    def get(self, name: str) -> str:
        """Return a property; "" if it is not known."""
        return self.properties.get(name, "")


def find_unit(facts: Facts, name: str) -> InspectedUnit:
    """Return everything that the facts contain about a unit."""
    details = (facts.known(UNIT_DETAILS) or {}).get(name, {})
    last_log = (facts.known(UNIT_LOGS) or {}).get(name, [])
    return InspectedUnit(
        name=name,
        # The details are read later, when systemd may have started a failed unit again.
        properties=details.get("properties", {}) | facts[UNITS].get(name, {}),
        settings=details.get("settings", ()),
        commands=details.get("commands", ()),
        log=details.get("log") or last_log,
        unmet=details.get("unmet", ()),
    )


def start_reason(facts: Facts, unit: InspectedUnit, path: Sequence[str] = ()) -> Finding | None:
    """Return why a unit does not start, in the order in which systemd finds out.

    Returns None if neither systemd nor the unit's files show a reason. `path` lists the units whose
    requirements led to this unit.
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


def _setting_about(unit: InspectedUnit, other: InspectedUnit, *names: str) -> Setting | None:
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


def _dependency_evidence(
    unit: InspectedUnit, other: InspectedUnit, kind: str, *more_names: str
) -> str:
    setting = _setting_about(unit, other, kind, *more_names)
    if setting:
        return as_evidence(setting)
    return f"systemctl show {unit.name}: {kind}={other.name}, which is not set in any of its files"


def _requirement_reason(facts: Facts, unit: InspectedUnit, path: Sequence[str]) -> Finding | None:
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
            place = ""  # omitted for a loaded unit, to leave room for its own reason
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
    facts: Facts, unit: InspectedUnit, other: InspectedUnit, kind: str, path: Sequence[str]
) -> Finding | None:
    """Return how `other`, which is down, stops `unit`, to follow "which"; None if it does not."""
    name = other.name
    load = other.get("LoadState")
    start = (safe(shell_command("systemctl", "start", name)),) if kind == "Requisite" else ()
    if load == "masked":
        unmask = safe(unmask_command(name, other.get("UnitFileState")))
        return Finding(cause="is masked", fix=(unmask, *start), is_persistent=True)
    if load == "not-found":
        return Finding(
            cause="does not exist", look=(_show_files_command(unit),), is_persistent=True
        )
    is_ordered = other.name in listed(unit.properties, "After")
    if load == "loaded" and kind == "Requires" and not is_ordered:
        return None  # the two start side by side, and the other unit's failure stops nothing
    if other.name.endswith(".device"):
        return Finding(
            cause="is a device that is not there", look=("lsblk --fs",), is_persistent=True
        )
    is_skipped = _condition_reason(other, "Condition") is not None
    if (is_skipped and kind == "Requires") or other.get("Result") in _CONSEQUENT_RESULTS:
        return None
    reason = start_reason(facts, other, path)
    if reason is None and other.get("Result") not in ("", "success"):
        reason = exit_reason_of(other)
    if reason is None:
        return Finding(cause="is stopped", fix=start) if start else None
    fix = (
        (*reason.fix, safe(shell_command("systemctl", "reset-failed", name)), *start)
        if reason.fix
        else ()
    )
    evidence = reason.evidence
    if other.get("SourcePath"):
        source = f"{other.get('SourcePath')}: {other.get('What')} {other.get('Where')}"
        evidence = (source.strip(), *evidence)
    return replace(
        reason,
        cause=f"does not start: {reason.cause}",
        evidence=evidence,
        fix=fix,
        is_persistent=reason.is_persistent or is_failing(facts, other),
    )


def is_failing(facts: Facts, unit: InspectedUnit) -> bool:
    """Whether systemd has given up on a unit that is down, or has restarted it again and again.

    That does not count while apt installs the Engine, whose units exist before their group does.
    """
    if facts.known_object(PROGRESS).get("is_installing"):
        return False
    has_given_up = unit.get("ActiveState") == "failed" and not unit.get("Job")
    return has_given_up or int(unit.get("NRestarts") or 0) > MAX_RESTARTS


def _cycle_reason(facts: Facts, unit: InspectedUnit) -> Finding | None:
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


def _is_after_any(unit: InspectedUnit, others: Sequence[InspectedUnit]) -> bool:
    after = listed(unit.properties, "After")
    return any(other.name in after for other in others)


def _conflict_reason(facts: Facts, unit: InspectedUnit) -> Finding | None:
    """Return the running unit whose start has stopped this unit."""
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
        return replace(reason, fix=(stops(shell_command("systemctl", "stop", name)),))
    return None


def waiting_reason(facts: Facts, unit: InspectedUnit) -> Finding | None:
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
        look=(shell_command("systemctl", "status", last.name),),
    )


def _earlier_job(facts: Facts, chain: Sequence[InspectedUnit]) -> InspectedUnit | None:
    """Return a unit that has a job, and that the last of the chain is ordered after."""
    if chain[-1].get("ActiveState") in ("activating", "deactivating"):
        return None  # its job runs
    seen = [unit.name for unit in chain]
    for name in listed(chain[-1].properties, "After"):
        other = find_unit(facts, name)
        if other.get("Job") and name not in seen:
            return other
    return None


# -- The last run

MAX_SETTINGS = 5  # in the evidence
MAX_QUOTE_LENGTH = 130  # characters, in a cause
# The messages are from systemd's src/core/service.c, socket.c, unit.c and execute.c.
_RUN_BEGINS = re.compile(r"^Starting .*\.\.\.$|^Mounting |^Stopped |: Scheduled restart job")
_RUN_ENDS = re.compile(r": (Failed with result|Skipped due to|Deactivated successfully|Succeeded)")
_START_LIMIT = "Start request repeated too quickly"
_SKIPPED = "Skipped due to 'exec-condition'"
# The first such line of a run shows what ended it. The group matches if the program itself has
# exited. The statuses from 200 on are systemd's, and 31 is SIGSYS: systemd.exec(5).
_RUN_FAILS = re.compile(
    r": (?:((?:Main|Mount) process exited(?!.* status=(?:2[0-4]\d|31)/))|\w+ process exited"
    r"|\S+ operation timed out|Skipped due to|Failed with result '(?:resources|protocol)')"
)
_HELP = re.compile(r"\s*(Usage|See '|Run ')")  # follows the error about a command line
_LOGRUS_TEXT = re.compile(r' (?:msg|error)="((?:[^"\\]|\\.)*)"')  # of dockerd and containerd
_CRASH = re.compile("|".join(dockerd.CRASH_PATTERNS))


def _show_files_command(unit: InspectedUnit) -> str:
    return shell_command("systemctl", "cat", unit.name)


def _load_reason(unit: InspectedUnit) -> Finding:
    """Return why systemd refuses a unit whose LoadState is `bad-setting` or `error`."""
    # The last error may only follow from a line that systemd has dropped.
    errors = list(dict.fromkeys(line for line in unit.log if LOAD_ERROR.search(line)))[-2:]
    errors = [line.removeprefix(f"{unit.name}: ") for line in errors]
    if not errors:
        errors = [f"its unit is wrong ({unit.get('LoadState')}) {unit.get('LoadError')}".strip()]
    settings = _mentioned(unit, errors[:1])[-1:]
    if "more than one ExecStart=" in errors[-1]:
        errors[-1] = errors[-1].partition(",")[0]
        errors.append("to replace the first command, write an empty ExecStart= above it")
    reason = _with_correction(_blame(unit, errors[0], settings, errors[1:]), settings)
    return replace(reason, is_persistent=True)


def _condition_reason(unit: InspectedUnit, kind: str) -> Finding | None:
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
            fix=(safe(shell_command("mount", mount_points[0]["value"])),),
        )
    return _blame(unit, text, settings, () if named else unit.unmet)


def last_run(unit: InspectedUnit) -> list[str]:
    """Return the journal of a unit's last run that has ended.

    A start that the start limit refused does not count as a run: the failure is in the run before.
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


def has_hit_start_limit(unit: InspectedUnit) -> bool:
    is_logged = any(_START_LIMIT in line for line in unit.log[-4:])
    return unit.get("ActiveState") == "failed" and is_logged


def program_lines(unit: str, lines: Sequence[str]) -> list[str]:
    """Return what a unit's program has written, without systemd's lines about the unit."""
    systemd_prefixes = (
        *(f"{unit}: ", "Starting ", "Started ", "Stopping ", "Stopped ", "Mounting "),
        *("Failed to start ", "Failed to mount ", "Failed to listen ", "Dependency failed for "),
    )
    return [line for line in lines if line.strip() and not line.startswith(systemd_prefixes)]


def _last_words(unit: InspectedUnit) -> tuple[str, bool]:
    """Return the last line that a unit's program wrote, and whether its usage text follows."""
    last = ""
    for line in program_lines(unit.name, last_run(unit)):
        if _CRASH.search(line):  # its call stack follows
            return line.strip(), False
        if _HELP.match(line):
            return last, True
        if not line[0].isspace():  # mount(8) follows each error with an indented hint at dmesg
            last = line.strip()
    return last, False


def exit_reason_of(unit: InspectedUnit) -> Finding:
    """Return the last line of a unit's program, with the owner's settings that it mentions."""
    line, has_refused_command = _last_words(unit)
    text = excerpt(": ".join(_LOGRUS_TEXT.findall(line)) or line, MAX_QUOTE_LENGTH)
    evidence = [f"journalctl -u {unit.name}: {line if text != line else 'its last line'}"]
    if not line:
        text = f"result {unit.get('Result')}, exit status {unit.get('ExecMainStatus') or 0}"
        evidence = [shell_command("systemctl", "show", unit.name)]
    command = list(filter(is_owners, in_force(unit.settings, "ExecStart")))
    settings = list(filter(is_owners, _with_value_in(unit, [line])))
    if has_refused_command:
        settings = settings or command
    evidence += [as_evidence(each) for each in command if each not in settings]
    reason = _blame(unit, text, settings, evidence)
    look = shell_command("journalctl", "-b", "-n", "50", "-u", unit.name)
    if has_refused_command and settings:
        return _with_correction(reason, settings)
    # A path in the error may be configured correctly, and be broken for another reason.
    return replace(reason, look=(look,), is_persistent=False)


def _run_reason(unit: InspectedUnit) -> Finding | None:
    """Return why a unit's last run has failed, if systemd or its command line explains that."""
    run = last_run(unit)
    is_retried = unit.get("ActiveState") != "inactive" and unit.get("NRestarts") not in ("", "0")
    is_skipped = any(_SKIPPED in line for line in run)
    if unit.get("Result") in ("", "success") and not is_retried and not is_skipped:
        return None
    failure = next(filter(None, map(_RUN_FAILS.search, run)), None)
    if failure is None or failure[1]:
        _, has_refused_command = _last_words(unit)
        return exit_reason_of(unit) if has_refused_command else None
    before = run[: run.index(failure.string)]
    if "Control" in failure[0] and any(
        line.startswith(("Started ", "Stopping ")) for line in before
    ):
        return None  # that is an ExecStop= or an ExecReload=
    errors = [line for line in before if re.match(r"\S+: (Failed|Unable|Changing) ", line)]
    errors = [line.partition(": ")[2] for line in (*errors[-3:], failure.string)]
    errors = list(dict.fromkeys(errors))
    evidence = [*errors[1:-1], *program_lines(unit.name, before)[-3:]]
    if settings := _mentioned(unit, errors):
        return _with_correction(_blame(unit, errors[0], settings, evidence), settings)
    if re.search("Control|Skipped|start-p|condition", failure[0]):
        commands = in_force(unit.settings, *CONTROL_COMMANDS)
        counting = [each for each in commands if not re.match(r"[@:+!]*-", each["value"])]
        # systemd forgets their statuses at each reload and at each start.
        settings = control_settings(unit, "failed")[:1] or _owners_or_all(counting)
    if any(re.search(r"\b(mountpoint|findmnt|mount)\b", each["value"]) for each in settings):
        evidence.append("the command is about a mount, so do not remove it: mount the disk first")
    settings = settings or list(filter(is_owners, in_force(unit.settings, "*")))
    return _blame(unit, errors[0], settings, evidence)


def _mentioned(unit: InspectedUnit, messages: Sequence[str]) -> list[Setting]:
    """Return the settings that systemd's messages mention: by line, by value, or by name."""
    # Whatever has failed, the path of the program is in the message.
    messages = [re.sub(r" spawning [^:]+", "", message) for message in messages]
    text = " ".join(messages)
    places = re.findall(r"(/[^:\s]+):(\d+): ", text)
    by_line = [
        each
        for each in unit.settings
        if any(
            each["file"] == file and each["line"] <= int(line) <= each["last_line"]
            for file, line in places
        )
    ]
    step = re.search(r"status=2\d\d/([A-Z_]+)", text)
    by_name = []
    for setting in in_force(unit.settings, "*"):
        words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ?", re.escape(setting["name"]))
        is_of_step = step is not None and step[1].replace("_", "") in setting["name"].upper()
        # A path that begins with `-` may be missing, so it is never the cause.
        if (is_of_step or re.search(rf"(?i)\b{words}", text)) and not setting["value"].startswith(
            "-/"
        ):
            by_name.append(setting)
    by_value = _with_value_in(unit, messages)
    by_both = [each for each in by_value if each in by_name]
    return _owners_or_all(by_line or by_both or list(filter(is_owners, by_value)) or by_name)


def _with_value_in(unit: InspectedUnit, messages: Sequence[str]) -> list[Setting]:
    """Return the settings whose path, flag or whole value occurs in the messages."""
    text = " ".join(messages)
    found = []
    for setting in in_force(unit.settings, "*"):
        words = re.findall(r"(?<![\w-])(?:/[^\s:]+|--?[a-zA-Z][\w-]*)", setting["value"])
        # Go's package flag reports one dash, however many were given.
        patterns = [re.sub(r"^(\\-)+", "--?", re.escape(word)) for word in words]
        if len(setting["value"]) > 3:
            patterns.append(re.escape(setting["value"]))
        if any(re.search(rf"(?<![\w/.-]){each}(?![\w/-]|\.\w)", text) for each in patterns):
            found.append(setting)
    return found


def _owners_or_all(settings: list[Setting]) -> list[Setting]:
    return list(filter(is_owners, settings)) or settings


def _blame(
    unit: InspectedUnit, text: str, settings: Sequence[Setting], evidence: Sequence[str]
) -> Finding:
    """Return a reason that names the settings which can cause it."""
    text = text.rstrip(".")
    if len(settings) == 1 and _location(settings[0]) not in text:
        text += f" ({describe(settings[0])})"
    return Finding(
        cause=text,
        evidence=(*map(as_evidence, settings[:MAX_SETTINGS]), *evidence),
        look=(_show_files_command(unit),),
        is_persistent=any(map(is_owners, settings)),
        confidence="likely" if len(settings) > 1 else "proved",
    )


def _with_correction(reason: Finding, settings: Sequence[Setting]) -> Finding:
    """Add the fix for a single wrong setting. Not for failed conditions, which may protect data."""
    if len(settings) != 1:
        return reason
    [setting] = settings
    if is_owners(setting):
        edit = safe(
            shell_command("sudoedit", setting["file"]), comment=f"line {int(setting['line'])}"
        )
        return replace(reason, fix=(edit, safe("systemctl daemon-reload")), look=())
    if setting["name"] == "SocketGroup":  # the package's own, which somebody has removed
        add_group = safe(shell_command("groupadd", "--force", "--system", setting["value"]))
        return replace(reason, fix=(add_group,), look=())
    return reason


def control_settings(unit: InspectedUnit, state: str) -> list[Setting]:
    """Return the settings of the control commands that are `running`, or have `failed`."""
    found: list[Setting] = []
    for command in unit.commands:
        if command["state"] == state:
            position = command["position"]
            found += in_force(unit.settings, command["name"])[position : position + 1]
    return found


# -- Settings in unit files

# Settings whose assignments add up, until an empty one resets them. Otherwise the last one wins.
_LIST_SETTING = re.compile(
    r"Exec(Start|Condition)|Condition|Assert|Environment|Listen|\w+Paths$|\w+Credential"
    r"|(Runtime|State|Cache|Logs|Configuration)Directory$|SupplementaryGroups|SystemCallFilter"
    r"|TemporaryFileSystem|\w*Capabilit"
)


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
