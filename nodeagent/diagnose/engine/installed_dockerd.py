"""Asks the installed dockerd for its version, and has it validate daemon.json."""

from __future__ import annotations

from pathlib import Path
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import Context, FactSource, since_boot_s
from nodeagent.diagnose.engine.daemon_json.read_file import CLOCK_TOLERANCE_S
from nodeagent.diagnose.engine.read_unit import show_unit
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.dockerd import VALIDATE_SINCE, Dockerd, major_minor
from nodeagent.shared.findings import Facts
from nodeagent.spec import daemon_json
from nodeagent.spec.daemon_json import EngineOptionsRecord

MAX_CHARACTERS = 400  # of dockerd's error about daemon.json


class DockerdProgram(TypedDict):
    """The installed dockerd, which may be newer than the one that runs."""

    version: str  # "" if there is none
    # Whether it supports Consul as its cluster-store. None if that does not matter, or the Engine
    # runs and so has proved it: finding out means searching the whole binary.
    has_consul: bool | None
    refusal: str | None  # of daemon.json: "" if it accepts the file, None if it cannot be asked


def _dockerd_program(context: Context) -> DockerdProgram:
    program = next(filter(context.exists, dockerd.PROGRAMS), None)
    if program is None:
        return {"version": "", "has_consul": None, "refusal": None}
    output = context.probes.version_output(str(program))
    version = dockerd.parse_version_output(output)
    has_consul = None
    names_store = daemon_json.has_cluster_store(context.read_text(paths.DAEMON_JSON))
    if names_store and not context.is_active(paths.ENGINE_UNIT):
        has_consul = Dockerd().has_consul()
    refusal = _validation_error(context, program, version)
    return {"version": version, "has_consul": has_consul, "refusal": refusal}


def _validation_error(context: Context, program: Path, version: str) -> str | None:
    """Return dockerd's error about daemon.json; "" if it accepts it, None if it cannot be asked.

    An Engine before 23.0 can validate only with the help of another file, and diagnose writes none.
    Only root can have it read the keys that daemon.json names.
    """
    if not context.exists(paths.DAEMON_JSON) or not context.probes.is_root():
        return None
    if not version or major_minor(version) < VALIDATE_SINCE:
        return None
    if _runs_with_current_file(context):
        return ""
    try:
        command, _, _ = show_unit(context)
        validation = dockerd.validate_command(program, command, paths.DAEMON_JSON)
        context.probes.run(*validation)
    except HostError as error:
        if error.__cause__:  # it could not be run, or did not answer in time
            return None
        return shorten(error.cause, MAX_CHARACTERS)
    return ""


def _runs_with_current_file(context: Context) -> bool:
    """Whether the installed program runs, and has accepted the present daemon.json.

    The Engine has read the file at its start, or the agent has seen it work since.
    """
    file = context.probes.stat(str(paths.DAEMON_JSON))
    clock = context.probes.clock()
    try:
        unit = context.unit(paths.ENGINE_UNIT)
        running_program = context.probes.stat(f"/proc/{unit.get('MainPID')}/exe")
        record = EngineOptionsRecord.parse(context.probes.read(str(paths.ENGINE_RECORD)))
    except (HostError, PermissionError, ValueError):
        return False
    if file is None or running_program is None or running_program.link.endswith(" (deleted)"):
        return False
    started_at = clock["now"] - clock["uptime_s"] + since_boot_s(unit, "ExecMainStart")
    return bool(file.mtime_s < max(started_at - CLOCK_TOLERANCE_S, record.confirmed_at))


PROGRAM = FactSource("engine.program", _dockerd_program)


def installed_version(facts: Facts) -> str:
    """Return the version of the installed program, which may be newer than the running one."""
    return facts[PROGRAM]["version"]


def installed_version_number(facts: Facts) -> tuple[int, ...]:
    """Return (major, minor) of the installed program."""
    return major_minor(installed_version(facts))


def validation_error(facts: Facts) -> str | None:
    """Return the error of `dockerd --validate` for daemon.json.

    It is "" if the Engine accepts the file, and None if it could not be validated, as with any
    Engine before 23.0.
    """
    return facts[PROGRAM].get("refusal")
