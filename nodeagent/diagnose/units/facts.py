"""Facts about a node's systemd units, about cloud-init, and about the agent's files.

The properties of all units are the source `units` in common_facts.py. This module has what needs
a separate read: the last lines of the journal, process states and file modes. The keys are part of
the format of bundles (`diagnose --bundle`), which other releases read: add some, and rename none.
"""

from __future__ import annotations

from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import (
    Context,
    FactSource,
    UnitProperties,
    parse_json_object,
    parse_json_or_none,
)
from nodeagent.diagnose.units.details_facts import UNIT_DETAILS, pending_jobs
from nodeagent.machine.model import JsonObject

# Units whose last lines say why they do not run. Of a unit that runs, nothing is read.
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
LOG_LINES = 120  # the call stack of a panic may have half of them

# Files with keys or tokens. cloud-init keeps copies of the user-data, in which there are some, too.
PRIVATE_FILES = (
    paths.SPEC.parent,
    paths.SECRETS,
    paths.NODE_TOKEN,
    paths.CONSUL_TOKENS,
    paths.CONSUL_KEYS,
    paths.CONSUL_CERTIFICATE,
    paths.CONSUL_KEYRING,
    paths.ENGINE_CERTIFICATE,
    paths.ENGINE_ENVIRONMENT,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
)
# What root's programs read or run, and only root may change: files, and all files in directories.
ROOT_OWNED_FILES = (
    "/etc/hosts",
    f"{paths.MACHINE_ID}",
    f"{paths.SPEC.parent}/*",
    f"{paths.DAEMON_JSON.parent}/*",
    f"{paths.UNITS}/nodeagent*",
    f"{paths.UNITS}/*.service.d/*",
    "/etc/systemd/resolved.conf.d/*",
    f"{paths.LAUNCHER}",
    f"{paths.STATE}/*",
    f"{paths.IMAGES}/*",
    f"{paths.CONSUL}/*",
    f"{paths.CONSUL_BINARY.parent}/*",
    f"{paths.CONSUL_CONFIG.parent}/*",
    f"{paths.CONSUL_CONFIG.parent}/*/*",
)
WRITABLE_BITS = 0o022  # mode bits: by the group, by others
USER_DATA = "/var/lib/cloud/instances/*/user-data.txt*"

RESOLVED_DROP_IN = "/etc/systemd/resolved.conf.d/nodeagent.conf"  # exists if we need resolved


class ProcessFacts(TypedDict, total=False):
    """A process, as far as it is known; empty for none."""

    pid: int
    program: str
    command: str
    state: str  # R, S, D (it waits for a disk), T (a signal has stopped it) or Z; "": it is gone
    ticks: int  # the CPU time that it has used, in hundredths of a second
    busy_percent: int  # of one CPU


class CloudInit(TypedDict, total=False):
    is_installed: bool
    is_disabled: bool
    is_over: bool
    stage: str | None  # the one that runs now; None between and after them
    datasource: str
    errors: list[str]  # each `STAGE: ERROR`
    is_userdata_refused: bool
    instance: str  # the provider's name of this machine


class AgentFiles(TypedDict, total=False):
    is_paused: bool
    has_program: bool
    is_executable: bool
    installed: float  # when the program was written, in s since 1970
    uses_resolved: bool
    lock_holder: ProcessFacts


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
        return context.journal("-u", unit, lines=LOG_LINES)
    invocation = properties.get("InvocationID")
    if not invocation:
        return []
    own = f"_SYSTEMD_INVOCATION_ID={invocation}"
    return context.journal(own, "+", f"INVOCATION_ID={invocation}", lines=LOG_LINES)


def _process_states(context: Context) -> dict[str, str]:
    """Return the state of each unit's main process: systemd calls a stopped one active."""
    states = {}
    for unit, properties in context.units.items():
        pid = int(properties.get("MainPID") or 0)
        if pid:
            states[unit] = read_process(context, pid)["state"]
    return states


def _cloud_init_status(context: Context) -> CloudInit:
    """Read cloud-init's own files: `cloud-init status` would take a second."""
    status_text = context.read_text("/run/cloud-init/status.json")
    status = parse_json_object(status_text).get("v1", {})
    stages = {name: stage for name, stage in status.items() if isinstance(stage, dict)}
    errors = []
    for name, stage in sorted(stages.items()):
        errors += [f"{name}: {error}" for error in stage.get("errors", [])]
    # The warning about unrecognised user-data quotes that data, so it is not returned.
    warnings = [str(stage.get("recoverable_errors")) for stage in stages.values()]
    return {
        "is_installed": bool(context.probes.glob("/usr/bin/cloud-init")),
        "is_disabled": not context.exists(paths.CLOUD_INIT_ENABLED),
        "is_over": context.exists(paths.CLOUD_INIT_RESULT),
        "stage": status.get("stage"),
        "datasource": status.get("datasource") or "",
        "errors": errors,
        "is_userdata_refused": any("Unhandled non-multipart" in text for text in warnings),
        "instance": context.read_text(paths.INSTANCE_ID).strip(),
    }


def _identity_record(context: Context) -> JsonObject:
    """Return what this node recorded of the machine that it is on; {} before the first time."""
    text = context.probes.read(str(paths.IDENTITY))
    if not text:
        return {}
    record = parse_json_or_none(text)
    if not isinstance(record, dict):
        raise HostError("read", paths.IDENTITY, "no JSON object")
    return record


def _private_file_modes(context: Context) -> dict[str, list[int]]:
    """Return mode and owner's uid of each file that is for root alone, as far as it is there."""
    modes = {}
    names = [str(path) for path in PRIVATE_FILES]
    names += context.probes.glob(USER_DATA)
    for path in sorted(names):
        file = context.probes.stat(path)
        if file is not None:
            modes[path] = [file.mode, file.uid]
    return modes


def _files_writable_by_others(context: Context) -> dict[str, list[int]]:
    """Return mode and owner's uid of each of our files that others than root can change."""
    return {
        path: [file.mode, file.uid]
        for path, file in context.files(*ROOT_OWNED_FILES).items()
        if not file.is_directory and (file.uid != 0 or file.mode & WRITABLE_BITS)
    }


def _agent_files(context: Context) -> AgentFiles:
    program = context.probes.stat(str(paths.LAUNCHER))
    return {
        "is_paused": context.exists(paths.PAUSED),
        "has_program": program is not None,
        "is_executable": program is not None and program.mode & 0o100 != 0,
        "installed": program.mtime_s if program else 0.0,
        "uses_resolved": context.exists(RESOLVED_DROP_IN),
        "lock_holder": _lock_holder(context, str(paths.LOCK)),
    }


def _lock_holder(context: Context, path: str) -> ProcessFacts:
    """Return pid and command of the process that holds the lock on a file; {} for none.

    /proc/locks names files by their inodes, and processes that wait for a lock after `->`:
    proc_locks(5).
    """
    if not context.exists(path):
        return {}
    inode = context.probes.run("stat", "-c", "%i", path).strip()
    for line in context.read_text("/proc/locks").splitlines():
        fields = line.split()
        if len(fields) <= 5 or fields[1] == "->":
            continue
        pid = fields[4]
        locked_inode = fields[5].rpartition(":")[2]
        if locked_inode == inode:
            command = context.read_text(f"/proc/{pid}/cmdline")  # a zero byte ends each word
            return {"pid": int(pid), "command": command.replace("\0", " ").strip()}
    return {}


UNIT_LOGS = FactSource("units.logs", _inactive_unit_logs)
PROCESS_STATES = FactSource("units.processes", _process_states)
JOBS = FactSource("units.jobs", lambda context: context.cached(pending_jobs))
CLOUD_INIT = FactSource("cloud-init", _cloud_init_status)
IDENTITY = FactSource("identity", _identity_record)
PRIVATE_FILE_MODES = FactSource("private", _private_file_modes)
WRITABLE_BY_OTHERS = FactSource("changeable", _files_writable_by_others)
AGENT = FactSource("agent", _agent_files)
SOURCES = (
    UNIT_LOGS,
    UNIT_DETAILS,
    PROCESS_STATES,
    JOBS,
    CLOUD_INIT,
    IDENTITY,
    PRIVATE_FILE_MODES,
    WRITABLE_BY_OTHERS,
    AGENT,
)
