"""Reads how systemd starts docker.service: the flags of dockerd, its drop-ins, and its state."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.redaction import redact_options
from nodeagent.diagnose.collect import Context, FactSource, since_boot_s
from nodeagent.diagnose.common_facts import CLOCK, UNITS
from nodeagent.machine.model import CommandWord
from nodeagent.machine.systemd import PROPERTIES, parse_exec_start, parse_properties
from nodeagent.shared.findings import Facts
from nodeagent.spec import daemon_json


class DockerdFlag(TypedDict):
    """An option on the Engine's command line."""

    values: list[str]
    place: str  # the file that sets it


class EngineService(TypedDict):
    """How systemd starts the Engine."""

    flags: dict[str, DockerdFlag]  # by their names in daemon.json
    drop_ins: list[str]
    environment_files: list[str]
    containerd: str  # the socket that it is configured to use; "" for none
    has_containerd: bool


def show_unit(context: Context) -> tuple[tuple[CommandWord, ...], list[str], list[str]]:
    """Return the command of docker.service, its drop-ins, and its environment files.

    The variables of these files are put into the command.
    """
    properties = ",".join(PROPERTIES)
    output = context.output("systemctl", "show", "--property", properties, "--", paths.ENGINE_UNIT)
    values, environment_files = parse_properties(output)
    drop_ins = values["DropInPaths"].split()
    texts = {file: context.read_text(file) for file in (*drop_ins, *environment_files)}
    return parse_exec_start(values, texts), drop_ins, environment_files


def _engine_service(context: Context) -> EngineService:
    command, drop_ins, environment_files = show_unit(context)
    flags = {}
    for key, flag in daemon_json.parse_flags(command).items():
        flags[key] = DockerdFlag(
            values=redact_options(list(flag.values), key), place=flag.source_file
        )
    containerd = ""
    has_containerd = True
    if "containerd" in flags:
        containerd = flags["containerd"]["values"][-1]
        socket = context.probes.stat(containerd)
        has_containerd = socket is not None and not socket.is_directory
    return {
        "flags": flags,
        "drop_ins": drop_ins,
        "environment_files": environment_files,
        "containerd": containerd,
        "has_containerd": has_containerd,
    }


ENGINE_SERVICE = FactSource("engine.unit", _engine_service)


def is_engine_running(facts: Facts) -> bool:
    """Whether docker.service is active; assumed to be if systemd did not answer."""
    state = _unit_properties(facts).get("ActiveState", "active")
    return bool(state == "active")


def _unit_properties(facts: Facts) -> dict[str, str]:
    """Return the systemd properties of docker.service; {} if systemd did not answer."""
    units = facts.known_object(UNITS)
    return units.get(paths.ENGINE_UNIT) or {}


def unit_event_time(facts: Facts, event: str = "ExecMainStart") -> float:
    """Return the Unix time of the last such event of docker.service; 0 if none since boot.

    `event` is one for which systemd shows a timestamp: ExecMainStart, StateChange.
    """
    event_s = since_boot_s(_unit_properties(facts), event)
    clock = facts[CLOCK]
    if not event_s:
        return 0.0
    booted = clock["now"] - clock["uptime_s"]
    return float(booted + event_s)


def dockerd_flags_by_name(facts: Facts) -> dict[str, DockerdFlag]:
    """Return the options on the Engine's command line; {} where they are not known."""
    service = facts.known(ENGINE_SERVICE)
    return service["flags"] if service else {}


def flag_value(facts: Facts, name: str, default: str = "") -> str:
    """Return the value of a flag of dockerd. If it is repeated, the Engine takes the last."""
    option = dockerd_flags_by_name(facts).get(name)
    return option["values"][-1] if option else default
