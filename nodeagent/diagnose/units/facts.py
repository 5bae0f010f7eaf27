"""The facts about systemd's units: their properties, dependencies, journals and processes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import (
    SLOW_TIMEOUT_S,
    Context,
    FactSource,
    UnitProperties,
    map_concurrently,
    since_boot_s,
)
from nodeagent.machine.systemd import parse_show

# -- Units that do not start

RECENT_CHANGE_S = 60.0  # a unit that has run for longer has stopped failing
MAX_UNITS = 40  # where the search along dependencies ends
LOG_LINES = 400  # Consul follows an error in its flags with more than 200 lines of help
MAX_TEXT_LENGTH = 60  # characters: enough to recognise a line
# No check explains why these do not run, and a healthy node does not need them.
UNEXPLAINED_UNITS = (paths.SHUTDOWN_DRAIN_UNIT, "systemd-timesyncd.service", "chrony.service")
REQUIREMENTS = ("Requires", "Requisite", "BindsTo")
CONFLICTS = ("Conflicts", "ConflictedBy")
CONTROL_COMMANDS = ("ExecCondition", "ExecStartPre", "ExecStartPost")
PROPERTIES = (
    *("Id", "Names", "LoadState", "LoadError", "UnitFileState", "FragmentPath", "DropInPaths"),
    *("SourcePath", "ActiveState", "SubState", "Result", "NRestarts", "ExecMainStatus", "Job"),
    *("ConditionResult", "ConditionTimestampMonotonic", "AssertResult", "AssertTimestampMonotonic"),
    *("After", "Where", "What", "TimeoutStartUSec"),
    *REQUIREMENTS,
    *CONFLICTS,
    *CONTROL_COMMANDS,
)
# Values of these may be passwords, so only the names of the flags in them are kept.
PRIVATE_SETTINGS = ("Environment", "SetCredential", "SetCredentialEncrypted", "StandardInputText")

# Messages of systemd: src/shared/conf-parser.c, src/core/service.c and src/core/transaction.c.
LOAD_ERROR = re.compile(r"^(/[^:]+):(\d+): (?!.*[Ii]gnoring)(.*)|^\S+: (.*?)\.? Refusing\.$")
ORDERING_CYCLE = re.compile(r"Found (ordering cycle|dependency on)|to break ordering cycle")


class Setting(TypedDict):
    """One assignment in a unit's file, in a drop-in, or in an EnvironmentFile."""

    file: str
    line: int  # from 1
    last_line: int  # a later one if backslashes continue it
    name: str  # `Environment` in an EnvironmentFile
    value: str
    text: str  # how its first line begins


class ControlCommand(TypedDict):
    """One of a unit's CONTROL_COMMANDS whose failure counts."""

    name: str
    position: int  # among the commands of that name, from 0
    state: str  # running | failed; "" if it has succeeded, or has not run since the last reload


class UnitDetails(TypedDict, total=False):
    """What is read of a unit that is down or restarting, and of the units that block it."""

    properties: UnitProperties  # PROPERTIES, without CONTROL_COMMANDS
    commands: list[ControlCommand]
    settings: list[Setting]  # in the order in which systemd reads them
    log: list[str]  # oldest first
    unmet: list[str]  # conditions and assertions, such as `ConditionPathExists=/srv`


def listed(properties: Mapping[str, str], *names: str) -> list[str]:
    """Return the words of properties that are lists. systemctl quotes those with a backslash."""
    words = []
    for name in names:
        for word in re.findall(r'"(?:\\.|[^"\\])*"|\S+', properties.get(name, "")):
            is_quoted = len(word) > 1 and word[0] == word[-1] == '"'
            words.append(re.sub(r"\\(.)", r"\1", word[1:-1]) if is_quoted else word)
    return words


def has_unmet(properties: Mapping[str, str], kind: str) -> bool:
    """Whether a `Condition` or an `Assert` has failed. The result is also `no` before any start."""
    was_tested = properties.get(f"{kind}TimestampMonotonic", "0") != "0"
    return was_tested and properties.get(f"{kind}Result") == "no"


def cycle_members(log: list[str]) -> list[str]:
    """Return the units of an ordering cycle that systemd has found since the unit last started."""
    members: list[str] = []
    for line in log:
        if ORDERING_CYCLE.search(line):
            members += re.findall(r"(\S+)/(?:start|restart|verify-active)\b", line)
        elif line.startswith(("Starting ", "Started ", "Listening on ")):
            members = []
    return list(dict.fromkeys(members))


def parse_settings(file: str, content: str) -> list[Setting]:
    """Return the assignments of a file in the syntax of systemd.syntax(7)."""
    settings = []
    for first, last, lines in _logical_lines(content):
        name, equals, value = " ".join(lines).partition("=")
        name = name.strip()
        text = shorten(lines[0], MAX_TEXT_LENGTH)
        if not equals:
            continue
        if name in PRIVATE_SETTINGS:
            value = _flag_names(value)
            text = name
        settings.append(
            Setting(
                file=file, line=first, last_line=last, name=name, value=value.strip(), text=text
            )
        )
    return settings


def _logical_lines(content: str) -> Iterator[tuple[int, int, list[str]]]:
    """Yield the numbers of each assignment's first and last line, and its lines."""
    first = 0
    lines: list[str] = []
    all_lines = [*content.split("\n"), ""]  # the last line may end with a backslash
    for number, raw_line in enumerate(all_lines, 1):
        line = raw_line.strip()
        if line.startswith(("#", ";")):
            continue
        if not lines:
            first = number
        lines.append(line.removesuffix("\\").strip())
        if not line.endswith("\\"):
            yield first, number, lines
            lines = []


def _flag_names(value: str) -> str:
    return " ".join(re.findall(r"""(?:^|(?<=[\s"'=]))--?[a-zA-Z][\w-]*""", value))


def _read_settings(context: Context, properties: UnitProperties) -> list[Setting]:
    """Return the settings of a unit's file and drop-ins, and then the flags in its environment."""
    settings = []
    for file in (properties.get("FragmentPath", ""), *listed(properties, "DropInPaths")):
        settings += parse_settings(file, _read_if_possible(context, file))
    environment_files = [each["value"] for each in settings if each["name"] == "EnvironmentFile"]
    for value in environment_files:
        file = value.removeprefix("-")
        for variable in parse_settings(file, _read_if_possible(context, file)):
            flags = _flag_names(variable["value"])
            if flags:
                settings.append(variable | {"name": "Environment", "value": flags, "text": ""})
    return settings


def _read_if_possible(context: Context, file: str) -> str:
    with contextlib.suppress(HostError, PermissionError):
        return context.read_text(file) if file.startswith("/") else ""
    return ""


def _show(context: Context, units: list[str]) -> dict[str, UnitDetails]:
    """Return the properties and control commands of units, with one call of systemctl."""
    output = context.probes.run("systemctl", "show", "-p", ",".join(PROPERTIES), "--", *units)
    details: dict[str, UnitDetails] = {}
    for unit in parse_show(output):
        properties: UnitProperties = {}
        commands: list[ControlCommand] = []
        counts = dict.fromkeys(CONTROL_COMMANDS, 0)
        for name, value in unit:
            if name in counts:
                if "; ignore_errors=no ;" in value:
                    commands.append(
                        ControlCommand(name=name, position=counts[name], state=_state_of(value))
                    )
                counts[name] += 1
            elif name in PROPERTIES:
                properties[name] = value
        if properties.get("Id"):
            details[properties["Id"]] = {"properties": properties, "commands": commands}
    return details


def _state_of(command: str) -> str:
    """Return the `state` of a ControlCommand, from its line in `systemctl show`."""
    if re.search(r"; code=(exited|killed|dumped) ; status=[1-9]", command):
        return "failed"
    return "running" if re.search(r"; pid=[1-9]\d* ; code=\(null\)", command) else ""


def _output_ignoring_status(context: Context, *command: str) -> str:
    """Return a command's output, whatever its exit status; "" if it cannot be run."""
    try:
        return context.probes.run(*command)
    except CommandFailed as error:
        return error.output
    except HostError:
        return ""


def _read_files_and_log(context: Context, unit: str, properties: UnitProperties) -> UnitDetails:
    details: UnitDetails = {"settings": _read_settings(context, properties)}
    log: list[str] = []
    # `journalctl -u` misses the errors of a process that has ended before it was executed.
    matches = (f"_SYSTEMD_UNIT={unit}", "+", f"UNIT={unit}", "_UID=0")
    with contextlib.suppress(HostError):
        log = context.journal(*matches, lines=LOG_LINES)
    is_refused = properties.get("LoadState") in ("bad-setting", "error")
    if is_refused and not any(LOAD_ERROR.search(line) for line in log):
        verify = ("systemd-analyze", "verify", "--man=no", "--", unit)
        log += _output_ignoring_status(context, *verify).splitlines()
    details["log"] = log
    if has_unmet(properties, "Condition") or has_unmet(properties, "Assert"):
        # `systemctl show` cannot print them. The text is from src/systemctl/systemctl-show.c.
        status = _output_ignoring_status(context, "systemctl", "status", "-ln0", "--", unit)
        details["unmet"] = re.findall(r"((?:Condition|Assert)\w+=.*) was not met", status)
    return details


def _units_to_explain(context: Context) -> list[str]:
    """Return the units that this node needs, and that are down, restarting or misconfigured."""
    spec = context.spec
    is_in_engine = spec is not None and spec.consul.runtime == "container"
    consul_unit = paths.SYSTEM_ENGINE_UNIT if is_in_engine else paths.CONSUL_UNIT
    needed = {paths.AGENT_UNIT, paths.ENGINE_UNIT, consul_unit}
    if "containerd.sock" in context.unit(paths.ENGINE_UNIT).get("ExecStart", ""):
        needed.add(paths.CONTAINERD_UNIT)
    if context.unit("systemd-resolved.service").get("UnitFileState") == "enabled":
        needed.add("systemd-resolved.service")
    uptime_s = context.probes.clock()["uptime_s"]
    units = []
    for unit, properties in context.units.items():
        if unit in UNEXPLAINED_UNITS:
            continue
        load = properties.get("LoadState")
        state = properties.get("ActiveState")
        is_recent = uptime_s - since_boot_s(properties, "ExecMainStart") < RECENT_CHANGE_S
        is_restarting = is_recent and properties.get("NRestarts", "0") not in ("", "0")
        is_down = state != "active" if unit in needed else state in ("failed", "activating")
        if load in ("bad-setting", "error") or (load == "loaded" and (is_down or is_restarting)):
            units.append(unit)
    return units


def _related_units(context: Context, properties: UnitProperties) -> list[str]:
    """Return the units that can keep this one from starting."""
    related = listed(properties, *REQUIREMENTS, *CONFLICTS)
    if properties.get("Job"):
        with_jobs = context.cached(_pending_jobs)
        related += [unit for unit in listed(properties, "After") if unit in with_jobs]
    return [unit for unit in related if unit not in ("shutdown.target", "umount.target")]


def _pending_jobs(context: Context) -> list[str]:
    """Return the units for which systemd still has a job to do."""
    output = context.probes.run("systemctl", "list-jobs", "--plain", "--no-legend", "--no-pager")
    units = []
    for line in output.splitlines():
        columns = line.split()  # id, unit, type, state
        if len(columns) > 2:
            units.append(columns[1])
    return sorted(units)


def _unit_details(context: Context) -> dict[str, UnitDetails]:
    """Return the details of each unit to explain, and of the units that it depends on, by name.

    On a healthy node nothing is read.
    """
    first_units = _units_to_explain(context)
    details: dict[str, UnitDetails] = {}
    to_read = []
    asked = set(first_units)
    names = first_units
    while names and len(details) < MAX_UNITS:
        related = []
        for unit, shown in _show(context, names).items():
            details[unit] = shown
            properties = shown["properties"]
            if unit in first_units or properties.get("ActiveState") != "active":
                to_read.append(unit)
                related += _related_units(context, properties)
        names = sorted(set(related) - asked)
        asked.update(names)

    def read(unit: str) -> UnitDetails:
        return _read_files_and_log(context, unit, details[unit]["properties"])

    members = set()
    for unit, more in map_concurrently(read, to_read, SLOW_TIMEOUT_S).items():
        details[unit].update(more)
        members.update(cycle_members(more["log"]))
    if members - set(details):
        details.update(_show(context, sorted(members - set(details))))
    for each in details.values():
        if "settings" not in each:  # a unit that runs can have the Conflicts= or the Before=
            each["settings"] = _read_settings(context, each["properties"])
    return details


UNIT_DETAILS = FactSource("units.details", _unit_details)


# -- Journals, processes and jobs

# The units whose last log lines are read, but only while they are not running.
LOGGED_UNITS = (
    paths.AGENT_UNIT,
    paths.DNS_UNIT,
    paths.METADATA_BLOCK_UNIT,
    paths.CONSUL_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.ENGINE_UNIT,
    paths.CONTAINERD_UNIT,
    "systemd-resolved.service",
)
JOURNAL_LINES = 120  # the call stack of a panic may have half of them
JOBS = FactSource("units.jobs", lambda context: context.cached(_pending_jobs))


class ProcessFacts(TypedDict, total=False):
    """A process, as far as it is known; empty for none."""

    pid: int
    program: str
    command: str
    state: str  # R, S, D (it waits for a disk), T (a signal has stopped it) or Z; "": it is gone
    ticks: int  # the CPU time that it has used, in hundredths of a second
    busy_percent: int  # of one CPU


def read_process(context: Context, pid: int) -> ProcessFacts:
    """Return a process's `pid`, `state` and `ticks`, as proc_pid_stat(5) has them."""
    stat = context.read_text(f"/proc/{pid}/stat")
    fields = stat.rpartition(")")[2].split()  # the name before it may have spaces and brackets
    if not fields:
        return {"pid": pid, "state": "", "ticks": 0}
    ticks = fields[11:13]  # user time and system time
    return {"pid": pid, "state": fields[0], "ticks": sum(map(int, ticks))}


def _inactive_unit_logs(context: Context) -> dict[str, list[str]]:
    """Return the last lines of each unit that is installed and does not run."""
    logs = {}
    for unit in LOGGED_UNITS:
        properties = context.unit(unit)
        is_installed = properties.get("LoadState") == "loaded"
        if is_installed and properties.get("ActiveState") != "active":
            logs[unit] = _last_run_log(context, unit, properties)
    return logs


def _last_run_log(context: Context, unit: str, properties: UnitProperties) -> list[str]:
    """Return the last journal lines of a unit's latest run, systemd's included; [] if it never ran.

    Errors of earlier runs do not explain why this one ended, unless systemd keeps restarting the
    unit: then this run may not have reached its error yet.
    """
    if properties.get("NRestarts") not in ("", "0", None):
        return context.journal("-u", unit, lines=JOURNAL_LINES)
    invocation = properties.get("InvocationID")
    if not invocation:
        return []
    own = f"_SYSTEMD_INVOCATION_ID={invocation}"
    return context.journal(own, "+", f"INVOCATION_ID={invocation}", lines=JOURNAL_LINES)


def _process_states(context: Context) -> dict[str, str]:
    """Return the state of each unit's main process. systemd shows a stopped process as active."""
    states = {}
    for unit, properties in context.units.items():
        pid = int(properties.get("MainPID") or 0)
        if pid:
            states[unit] = read_process(context, pid)["state"]
    return states


UNIT_LOGS = FactSource("units.logs", _inactive_unit_logs)
PROCESS_STATES = FactSource("units.processes", _process_states)
