"""Facts about the Engine's configuration: daemon.json, flags, dockerd, what the agent applied.

Facts go into bundles that people send to others, so values that may be secret are masked here, and
all checks work without them. Nothing here touches the Engine's socket, and all of it is known while
the Engine is down.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any, TypedDict

from nodeagent.agent.steps.swarm.native_or_classic import SWARM_STATE
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact_options
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.collect import Context, FactSource, since_boot_s
from nodeagent.machine.docker import dockerd_command_line
from nodeagent.machine.docker.dockerd import Dockerd
from nodeagent.machine.docker.dockerd_command_line import VALIDATE_SINCE, major_minor
from nodeagent.machine.docker.published_ports_from_disk import CONFIG_FILE
from nodeagent.machine.linux.mount_table import mounted_at_boot, parse_mount_table
from nodeagent.machine.model import CommandWord, JsonObject
from nodeagent.machine.probes.protocol import PROBE_LABEL
from nodeagent.machine.systemd import systemctl
from nodeagent.spec import daemon_json_merge, document
from nodeagent.spec.daemon_json_merge import DEFAULT_DATA_ROOT, EngineOptionsRecord, Options

# Options whose value is a file that has to be there.
FILE_OPTIONS = ("tlscacert", "tlscert", "tlskey", "init-path", "userland-proxy-path")

CLOCK_TOLERANCE_S = 1.0  # between a file's time and systemd's, which come from two clocks
MAX_CHARACTERS = 400  # of dockerd's error about daemon.json


# -- daemon.json


class JsonProblem(TypedDict):
    """Where and why a text is not valid JSON."""

    kind: str  # empty | html | encoding | comma | syntax
    words: str  # a message that completes "daemon.json …"
    line: int  # from 1 on; 0 where the decoder does not say
    column: int


class OptionsFile(TypedDict, total=False):
    """daemon.json. One that cannot be read has a `state`, and little else."""

    state: str  # absent | dangling (a link to nothing) | directory | unreadable | file
    why: str  # why it is unreadable
    mtime_s: float
    options: Any  # without secrets; an object, if the file is valid
    problem: JsonProblem | None
    twice: list[str]  # names that are given more than once
    has_mark: bool  # a byte order mark
    missing: list[str]  # `OPTION PATH` for each file that does not exist


def _options_file(context: Context) -> OptionsFile:
    path = str(paths.DAEMON_JSON)
    stat = context.probes.stat(path)
    if stat is None:
        is_link = bool(context.probes.glob(path))
        return {"state": "dangling" if is_link else "absent"}
    if stat.is_directory:
        return {"state": "directory"}
    try:
        file = parse_daemon_json(context.read_text(path))
    except HostError as error:
        if not context.probes.is_root():
            raise
        return {"state": "unreadable", "mtime_s": stat.mtime_s, "why": error.cause}
    missing = _missing_files(context, options_in(file))
    return {**file, "state": "file", "mtime_s": stat.mtime_s, "missing": missing}


def options_in(file: OptionsFile | None) -> Options:
    """Return the options in daemon.json, as far as they can be read."""
    options = file.get("options") if file else None
    return options if isinstance(options, dict) else {}


def daemon_options(context: Context) -> Options:
    """Read daemon.json, and return its options without secrets."""
    return options_in(parse_daemon_json(context.read_text(paths.DAEMON_JSON)))


def _missing_files(context: Context, options: Options) -> list[str]:
    missing = []
    for key in FILE_OPTIONS:
        path = options.get(key)
        if not isinstance(path, str) or not path.startswith("/"):
            continue
        if not context.exists(path):
            missing.append(f"{key} {path}")
    return missing


def parse_daemon_json(text: str) -> OptionsFile:
    """Return the options in a text, without secrets, and what is wrong with it as JSON.

    Unlike `daemon_json_merge.parse`, which refuses a file, this reads whatever any Engine accepts.
    """
    without_bom = text.removeprefix("\ufeff")
    file = OptionsFile(has_mark=without_bom != text, twice=[], problem=None, options={})

    def record_duplicates(pairs: list[tuple[str, Any]]) -> JsonObject:
        counts = Counter(name for name, _ in pairs)
        file["twice"] += [name for name in sorted(counts) if counts[name] > 1]
        return dict(pairs)

    try:
        options = document.load_json(without_bom, document.JSON_FILE, record_duplicates)
        file["options"] = redact_options(options)
    except json.JSONDecodeError as error:
        file["problem"] = _syntax_error(without_bom, error)
    except ValueError as error:
        file["problem"] = JsonProblem(kind="syntax", words=f"holds {error}", line=0, column=0)
    return file


def _syntax_error(text: str, error: json.JSONDecodeError) -> JsonProblem:
    """Describe a syntax error with the decoder's message, except where that would mislead."""
    up_to_comma = text[: error.pos + 1].rstrip("]}").rstrip()
    comma_at = len(up_to_comma) - 1
    if not text.strip():
        kind, message = "empty", "is empty"
    elif text.lstrip().startswith("<"):
        kind, message = "html", "holds HTML or XML (it begins with <), not JSON"
    elif text.startswith(("\ufffd", "\0"), error.pos):
        kind, message = "encoding", "is not UTF-8 text"
    elif re.match(r",\s*[]}]", text[comma_at:]):
        kind, message = "comma", "has a trailing comma"
        error = json.JSONDecodeError(message, text, comma_at)  # some Pythons stop at the bracket
    else:
        found = repr(text[error.pos]) if error.pos < len(text) else "its end"
        kind, message = "syntax", f"is not JSON: {error.msg.removesuffix(' at')} at {found}"
    return JsonProblem(kind=kind, words=message, line=error.lineno, column=error.colno)


# -- the unit and the program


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


def _show_unit(context: Context) -> tuple[tuple[CommandWord, ...], list[str], list[str]]:
    """Return the command of docker.service, its drop-ins, and its environment files.

    The variables of these files are put into the command.
    """
    properties = ",".join(systemctl.PROPERTIES)
    output = context.output("systemctl", "show", "--property", properties, "--", paths.ENGINE_UNIT)
    values, environment_files = systemctl.parse_properties(output)
    drop_ins = values["DropInPaths"].split()
    texts = {file: context.read_text(file) for file in (*drop_ins, *environment_files)}
    return systemctl.parse_exec_start(values, texts), drop_ins, environment_files


def _engine_service(context: Context) -> EngineService:
    command, drop_ins, environment_files = _show_unit(context)
    flags = {}
    for key, flag in daemon_json_merge.parse_flags(command).items():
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


class DockerdProgram(TypedDict):
    """The installed dockerd, which may be newer than the one that runs."""

    version: str  # "" if there is none
    # Whether it supports Consul as its cluster-store. None if that does not matter, or the Engine
    # runs and so has proved it: finding out means searching the whole binary.
    has_consul: bool | None
    refusal: str | None  # of daemon.json: "" if it accepts the file, None if it cannot be asked


def _dockerd_program(context: Context) -> DockerdProgram:
    program = next(filter(context.exists, dockerd_command_line.PROGRAMS), None)
    if program is None:
        return {"version": "", "has_consul": None, "refusal": None}
    output = context.probes.version_output(str(program))
    version = dockerd_command_line.parse_version_output(output)
    has_consul = None
    names_store = daemon_json_merge.has_cluster_store(context.read_text(paths.DAEMON_JSON))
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
        command, _, _ = _show_unit(context)
        validation = dockerd_command_line.validate_command(program, command, paths.DAEMON_JSON)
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


# -- what the agent applied


class AppliedOptions(TypedDict):
    """What the agent has put into daemon.json."""

    options: Options  # flat
    since: float  # when it saw the Engine run with them, in s since 1970
    is_busy: bool  # it is about to restart the Engine, or to see whether it runs as it should


def _applied_options(context: Context) -> AppliedOptions:
    try:
        record = EngineOptionsRecord.parse(context.probes.read(str(paths.ENGINE_RECORD)))
    except ValueError:  # the step `engine` reports it
        return {"options": {}, "since": 0.0, "is_busy": False}
    is_busy = bool(record.unconfirmed_digest) or context.exists(paths.ENGINE_RESTART_PENDING)
    return {
        "options": redact_options(record.options),
        "since": record.confirmed_at,
        "is_busy": is_busy,
    }


# -- the data-root


def data_root(context: Context) -> str:
    """Return where the Engine keeps its data, by its flags and its file.

    Several sources call this, so it uses only the unit properties that they share. It misses a flag
    that is set in a variable, such as $DOCKER_OPTS of /etc/default/docker.
    """
    start = ""
    with contextlib.suppress(HostError):  # a full disk may be why systemd does not answer
        unit = context.units.get(paths.ENGINE_UNIT, {})
        start = unit.get("ExecStart", "")
    command = [CommandWord(word.rstrip(";"), source_file="") for word in start.split()]
    daemon_json = context.read_text(paths.DAEMON_JSON)
    root = daemon_json_merge.data_root(daemon_json, command)
    return str(root)


class DataRoot(TypedDict):
    """The Engine's data-root, as far as it can be inspected without the Engine."""

    path: str
    is_there: bool  # also true for a link to nothing
    is_directory: bool
    link: str
    uid: int
    not_mounted: str
    entries: int
    has_swarm: bool
    images: dict[str, int]  # their number, by the storage driver that keeps them
    containers: int
    default_images: dict[str, int]  # those left in the default data-root, if this is another one
    default_containers: int


def _inspect_data_root(context: Context) -> DataRoot:
    root = data_root(context)
    stat = context.probes.stat(root)
    is_there = bool(context.probes.glob(root))
    link = stat.link if stat else ""
    if is_there and stat is None:
        link = context.probes.run("readlink", "-m", root).strip()
    default_images: dict[str, int] = {}
    default_containers = 0
    if root != str(DEFAULT_DATA_ROOT):
        default_images = _count_images(context, str(DEFAULT_DATA_ROOT))
        default_containers = len(context.probes.glob(f"{DEFAULT_DATA_ROOT}/containers/*"))
    return {
        "path": root,
        "is_there": is_there,
        "is_directory": bool(stat and stat.is_directory),
        "link": link,
        "uid": stat.uid if stat else 0,
        "not_mounted": _missing_mount(context, root),
        "entries": len(context.probes.glob(f"{root}/*")),
        "has_swarm": context.exists(f"{root}/{SWARM_STATE}"),
        "images": _count_images(context, root),
        "containers": _count_containers(context, root),
        "default_images": default_images,
        "default_containers": default_containers,
    }


def _count_containers(context: Context, root: str) -> int:
    """Return how many containers there are, without the one that `diagnose` starts."""
    directories = context.probes.glob(f"{root}/containers/*")
    files = (context.read_text(f"{path}/{CONFIG_FILE}") for path in directories)
    return sum(PROBE_LABEL not in text for text in files)


def _count_images(context: Context, root: str) -> dict[str, int]:
    """Return how many images each storage driver has kept there."""
    images: Counter[str] = Counter()
    for path in context.probes.glob(f"{root}/image/*/imagedb/content/sha256/*"):
        path_in_folder = path.removeprefix(f"{root}/image/")
        driver, _, _ = path_in_folder.partition("/")
        images[driver] += 1
    return images


def _missing_mount(context: Context, root: str) -> str:
    """Return an fstab(5) mount point at or above `root` that is not mounted, or ""."""
    mounted = {mount.mount_point for mount in parse_mount_table(context.read_text("/proc/mounts"))}
    for mount_point in mounted_at_boot(context.read_text("/etc/fstab")):
        path = mount_point.rstrip("/")
        if path and path not in mounted and f"{root}/".startswith(f"{path}/"):
            return mount_point
    return ""


OPTIONS_FILE = FactSource("engine.file", _options_file)
ENGINE_SERVICE = FactSource("engine.unit", _engine_service)
PROGRAM = FactSource("engine.program", _dockerd_program)
APPLIED_OPTIONS = FactSource("engine.record", _applied_options)
DATA_ROOT = FactSource("engine.root", _inspect_data_root)
SOURCES = (OPTIONS_FILE, ENGINE_SERVICE, PROGRAM, APPLIED_OPTIONS, DATA_ROOT)
