"""What the Engine is told: daemon.json, its unit's flags, its program, what the agent applied.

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

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source, since_boot_s
from nodeagent.errors import HostError
from nodeagent.machine import dockerd_flags, json_text
from nodeagent.machine.adapters import systemd
from nodeagent.machine.adapters.dockerd import Dockerd
from nodeagent.machine.dockerd_flags import VALIDATE_SINCE, version_of
from nodeagent.machine.model import JsonObject, Word
from nodeagent.spec import engine_options
from nodeagent.spec.engine_options import DEFAULT_DATA_ROOT, Options
from nodeagent.steps.swarm.mode import SWARM_STATE

# Keys whose texts may be secret: proxies are given with passwords, some log drivers with tokens.
SECRET = re.compile(r"(?i)token|secret|passw|credential|api-?key|proxy")

# Options whose value is a file that has to be there.
FILE_OPTIONS = ("tlscacert", "tlscert", "tlskey", "init-path", "userland-proxy-path")

CLOCK_TOLERANCE_S = 1.0  # between a file's time and systemd's, which come from two clocks
MAX_CHARACTERS = 400  # of the Engine's words on its file


# -- daemon.json


class JsonProblem(TypedDict):
    """Where a text ends to be JSON."""

    kind: str  # empty | html | encoding | comma | syntax
    words: str  # complete "daemon.json …"
    line: int  # from 1 on; 0 where the decoder does not say
    column: int


class OptionsFile(TypedDict, total=False):
    """daemon.json. One that cannot be read has a `state`, and little else."""

    state: str  # absent | dangling (a link to nothing) | directory | unreadable | file
    why: str  # it is unreadable
    mtime_s: float
    options: Any  # without secrets; an object, if all is well
    problem: JsonProblem | None
    twice: list[str]  # names that are given more than once
    has_mark: bool  # of its byte order
    missing: list[str]  # `OPTION PATH`, where no file is


def _file(context: Context) -> OptionsFile:
    path = str(paths.DAEMON_JSON)
    stat = context.probes.stat(path)
    if stat is None:
        is_link = bool(context.probes.glob(path))
        return {"state": "dangling" if is_link else "absent"}
    if stat.is_directory:
        return {"state": "directory"}
    try:
        file = decoded(context.text(path))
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


def _missing_files(context: Context, options: Options) -> list[str]:
    missing = []
    for key in FILE_OPTIONS:
        path = options.get(key)
        if not isinstance(path, str) or not path.startswith("/"):
            continue
        if not context.has(path):
            missing.append(f"{key} {path}")
    return missing


def decoded(text: str) -> OptionsFile:
    """Return the options in a text, without secrets, and what is wrong with it as JSON.

    Unlike `engine_options.parse`, which refuses a file, this reads all that some Engine takes.
    """
    without_mark = text.removeprefix("\ufeff")
    file = OptionsFile(has_mark=without_mark != text, twice=[], problem=None, options={})

    def note_repeated(pairs: list[tuple[str, Any]]) -> JsonObject:
        counts = Counter(name for name, _ in pairs)
        file["twice"] += [name for name in sorted(counts) if counts[name] > 1]
        return dict(pairs)

    try:
        file["options"] = masked(json_text.parse(without_mark, note_repeated))
    except json.JSONDecodeError as error:
        file["problem"] = _syntax_error(without_mark, error)
    except ValueError as error:
        file["problem"] = JsonProblem(kind="syntax", words=f"holds {error}", line=0, column=0)
    return file


def _syntax_error(text: str, error: json.JSONDecodeError) -> JsonProblem:
    """Return what is wrong in the decoder's words, but where these mislead."""
    up_to_comma = text[: error.pos + 1].rstrip("]}").rstrip()
    comma_at = len(up_to_comma) - 1
    if not text.strip():
        kind, words = "empty", "is empty"
    elif text.lstrip().startswith("<"):
        kind, words = "html", "holds HTML or XML (it begins with <), not JSON"
    elif text.startswith(("\ufffd", "\0"), error.pos):
        kind, words = "encoding", "is not UTF-8 text"
    elif re.match(r",\s*[]}]", text[comma_at:]):
        kind, words = "comma", "has a trailing comma"
        error = json.JSONDecodeError(words, text, comma_at)  # some Pythons stop at the bracket
    else:
        found = repr(text[error.pos]) if error.pos < len(text) else "its end"
        kind, words = "syntax", f"is not JSON: {error.msg.removesuffix(' at')} at {found}"
    return JsonProblem(kind=kind, words=words, line=error.lineno, column=error.colno)


def masked(value: Any, key: str = "") -> Any:
    """Return a value, at any depth, without texts that may be secret by the names of their keys."""
    if isinstance(value, dict):
        return {name: masked(inner, name) for name, inner in value.items()}
    if isinstance(value, list):
        return [masked(entry, key) for entry in value]
    if isinstance(value, str) and SECRET.search(key):
        return "[redacted]"
    return value


# -- the unit and the program


class Flag(TypedDict):
    """An option on the Engine's command line."""

    values: list[str]
    place: str  # the file that gives it


class EngineService(TypedDict):
    """How systemd starts the Engine."""

    flags: dict[str, Flag]  # by their names in daemon.json
    drop_ins: list[str]
    environment_files: list[str]
    containerd: str  # the socket that it is told to use; "" for none
    has_containerd: bool


def _show_unit(context: Context) -> tuple[tuple[Word, ...], list[str], list[str]]:
    """Return the command of docker.service, its drop-ins, and its files of environment.

    The variables of these files are put into the command.
    """
    properties = ",".join(systemd.PROPERTIES)
    output = context.probes.run(
        "systemctl", "show", "--property", properties, "--", paths.ENGINE_UNIT
    )
    values, environment_files = systemd.properties(output)
    drop_ins = values["DropInPaths"].split()
    texts = {file: context.text(file) for file in (*drop_ins, *environment_files)}
    return systemd.command(values, texts), drop_ins, environment_files


def _unit(context: Context) -> EngineService:
    command, drop_ins, environment_files = _show_unit(context)
    flags = {}
    for key, flag in engine_options.flags(command).items():
        flags[key] = Flag(values=masked(list(flag.values), key), place=flag.place)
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


class Program(TypedDict):
    """The installed dockerd, which may be newer than the one that runs."""

    version: str  # "" if there is none
    # None where it does not matter, or the Engine runs and so has shown it: to find it out takes a
    # search through the whole program.
    has_consul: bool | None
    refusal: str | None  # of daemon.json: "" if it takes the file, None if it cannot be asked


def _program(context: Context) -> Program:
    program = next(filter(context.has, dockerd_flags.PROGRAMS), None)
    if program is None:
        return {"version": "", "has_consul": None, "refusal": None}
    output = context.probes.version_output(str(program))
    version = dockerd_flags.version_printed(output)
    has_consul = None
    names_store = engine_options.names_store(context.text(paths.DAEMON_JSON))
    if names_store and not context.is_active(paths.ENGINE_UNIT):
        has_consul = Dockerd().has_consul()
    refusal = _refusal(context, program, version)
    return {"version": version, "has_consul": has_consul, "refusal": refusal}


def _refusal(context: Context, program: Path, version: str) -> str | None:
    """Return what the Engine's program says against daemon.json; None if it cannot be asked.

    One before 23.0 cannot without a file of ours beside it, and diagnose writes none. Only root can
    have it read the keys that daemon.json names.
    """
    if not context.has(paths.DAEMON_JSON) or not context.probes.is_root():
        return None
    if not version or version_of(version) < VALIDATE_SINCE:
        return None
    if _works_with_file(context):
        return ""
    try:
        command, _, _ = _show_unit(context)
        validation = dockerd_flags.validation(program, command, paths.DAEMON_JSON)
        context.probes.run(*validation)
    except HostError as error:
        if error.__cause__:  # it could not be run, or did not answer in time
            return None
        return error.cause[:MAX_CHARACTERS]
    return ""


def _works_with_file(context: Context) -> bool:
    """Whether the installed program runs, and has taken daemon.json as it is now.

    The Engine has read the file at its start, or the agent has seen it work since.
    """
    file = context.probes.stat(str(paths.DAEMON_JSON))
    clock = context.probes.clock()
    try:
        unit = context.unit(paths.ENGINE_UNIT)
        running_program = context.probes.stat(f"/proc/{unit.get('MainPID')}/exe")
        record = engine_options.Record.parse(context.probes.read(str(paths.ENGINE_RECORD)))
    except (HostError, PermissionError, ValueError):
        return False
    if file is None or running_program is None or running_program.link.endswith(" (deleted)"):
        return False
    started_at = clock["now"] - clock["uptime_s"] + since_boot_s(unit, "ExecMainStart")
    return bool(file.mtime_s < max(started_at - CLOCK_TOLERANCE_S, record.since))


# -- what the agent applied


class Applied(TypedDict):
    """What the agent has put into daemon.json."""

    options: Options  # flat
    since: float  # when it saw the Engine run with them, in s since 1970
    is_busy: bool  # it is about to restart the Engine, or to see whether it runs as it should


def _record(context: Context) -> Applied:
    try:
        record = engine_options.Record.parse(context.probes.read(str(paths.ENGINE_RECORD)))
    except ValueError:  # the step `engine` says so
        return {"options": {}, "since": 0.0, "is_busy": False}
    is_busy = bool(record.trial) or context.has(paths.ENGINE_RESTART_PENDING)
    return {"options": masked(record.options), "since": record.since, "is_busy": is_busy}


# -- the data-root


def data_root(context: Context) -> str:
    """Return where the Engine keeps its data, by its flags and its file.

    Several sources ask, so this goes by what they all have of the unit. It misses a flag that
    stands in a variable, such as $DOCKER_OPTS of /etc/default/docker.
    """
    start = ""
    with contextlib.suppress(HostError):  # a full disk may be why systemd does not answer
        unit = context.units.get(paths.ENGINE_UNIT, {})
        start = unit.get("ExecStart", "")
    command = [Word(word.rstrip(";"), place="") for word in start.split()]
    daemon_json = context.text(paths.DAEMON_JSON)
    root = engine_options.data_root(daemon_json, command)
    return str(root)


class DataRoot(TypedDict):
    """The Engine's directory of data, as far as it is known from outside."""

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
    default_images: dict[str, int]  # what is left in the usual place, if this is another one
    default_containers: int


def _root(context: Context) -> DataRoot:
    root = data_root(context)
    stat = context.probes.stat(root)
    is_there = bool(context.probes.glob(root))
    link = stat.link if stat else ""
    if is_there and stat is None:
        link = context.probes.run("readlink", "-m", root).strip()
    default_images: dict[str, int] = {}
    default_containers = 0
    if root != str(DEFAULT_DATA_ROOT):
        default_images = _images(context, str(DEFAULT_DATA_ROOT))
        default_containers = len(context.probes.glob(f"{DEFAULT_DATA_ROOT}/containers/*"))
    return {
        "path": root,
        "is_there": is_there,
        "is_directory": bool(stat and stat.is_directory),
        "link": link,
        "uid": stat.uid if stat else 0,
        "not_mounted": _not_mounted(context, root),
        "entries": len(context.probes.glob(f"{root}/*")),
        "has_swarm": context.has(f"{root}/{SWARM_STATE}"),
        "images": _images(context, root),
        "containers": len(context.probes.glob(f"{root}/containers/*")),
        "default_images": default_images,
        "default_containers": default_containers,
    }


def _images(context: Context, root: str) -> dict[str, int]:
    """Return how many images each storage driver has kept there."""
    images: Counter[str] = Counter()
    for path in context.probes.glob(f"{root}/image/*/imagedb/content/sha256/*"):
        path_in_folder = path.removeprefix(f"{root}/image/")
        driver, _, _ = path_in_folder.partition("/")
        images[driver] += 1
    return images


def _not_mounted(context: Context, root: str) -> str:
    """Return the place at or above a directory that fstab(5) has a disk for, and that has none."""
    mount_points: list[str] = []
    for line in context.text("/proc/mounts").splitlines():
        _, mount_point, *_ = line.split()
        mount_points.append(mount_point)
    for line in context.text("/etc/fstab").splitlines():
        fields = line.split()
        if len(fields) < 4:
            continue
        device, place, _, options, *_ = fields
        if device.startswith("#") or "noauto" in options:
            continue
        path = place.rstrip("/")
        if not path or path in mount_points:
            continue
        if f"{root}/".startswith(f"{path}/"):
            return place
    return ""


OPTIONS_FILE = Source("engine.file", _file)
ENGINE_SERVICE = Source("engine.unit", _unit)
PROGRAM = Source("engine.program", _program)
APPLIED = Source("engine.record", _record)
DATA_ROOT = Source("engine.root", _root)
SOURCES = (OPTIONS_FILE, ENGINE_SERVICE, PROGRAM, APPLIED, DATA_ROOT)
