"""The facts about the Docker Engine: its unit, its API, its journal, its program and daemon.json.

It also defines the fixes and the lists of dependent checks that findings about the Engine share.
The checks are in the other modules of this folder.

Facts go into bundles that people send to others. Values that may be secret are therefore masked
here, and all checks work without them.
"""

from __future__ import annotations

import contextlib
import json
import re
import urllib.parse
from collections import Counter
from pathlib import Path
from typing import Any, TypedDict

from nodeagent.agent.features.service_failures.records import excerpt, printable
from nodeagent.agent.steps.engine_state import ROUTINE_LOG_LINE, STARTUP_LINE
from nodeagent.core import file_limits, paths
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.core.redaction import redact_options, shorten
from nodeagent.diagnose.collect import CLOCK, SPEC, UNITS, Context, FactSource, since_boot_s
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.machine.model import CommandWord, JsonObject, effective_options
from nodeagent.machine.systemd import PROPERTIES, parse_exec_start, parse_properties
from nodeagent.shared.engine_upgrade import upgrade_fixes
from nodeagent.shared.findings import Facts
from nodeagent.shared.fixes import Fixes, restarts, restarts_engine, safe
from nodeagent.spec import daemon_json, document
from nodeagent.spec.daemon_json import EngineOptionsRecord, Options

SOCKET = f"unix:{paths.ENGINE_SOCKET}:"
DAEMON_JSON = str(paths.DAEMON_JSON)
CLOCK_TOLERANCE_S = 1.0  # between a file's time and systemd's, which come from two clocks

# -- The systemd unit


class DockerdFlagFacts(TypedDict):
    """An option on the Engine's command line."""

    values: list[str]
    place: str  # the file that sets it


class EngineService(TypedDict):
    """How systemd starts the Engine."""

    flags: dict[str, DockerdFlagFacts]  # by their names in daemon.json
    drop_ins: list[str]
    environment_files: list[str]
    containerd: str  # the socket that it is configured to use; "" for none
    has_containerd: bool


def _show_unit(context: Context) -> tuple[tuple[CommandWord, ...], list[str], list[str]]:
    """Return the command of docker.service, its drop-ins, and its environment files.

    The variables of these files are substituted into the command.
    """
    properties = ",".join(PROPERTIES)
    output = context.output("systemctl", "show", "--property", properties, "--", paths.ENGINE_UNIT)
    values, environment_files = parse_properties(output)
    drop_ins = values["DropInPaths"].split()
    texts = {file: context.read_text(file) for file in (*drop_ins, *environment_files)}
    return parse_exec_start(values, texts), drop_ins, environment_files


def _engine_service(context: Context) -> EngineService:
    command, drop_ins, environment_files = _show_unit(context)
    flags = {}
    for key, flag in daemon_json.parse_flags(command).items():
        flags[key] = DockerdFlagFacts(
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


def dockerd_flags_by_name(facts: Facts) -> dict[str, DockerdFlagFacts]:
    """Return the options on the Engine's command line; {} where they are not known."""
    service = facts.known(ENGINE_SERVICE)
    return service["flags"] if service else {}


def flag_value(facts: Facts, name: str, default: str = "") -> str:
    """Return the value of a flag of dockerd. If it is repeated, the Engine takes the last."""
    option = dockerd_flags_by_name(facts).get(name)
    return option["values"][-1] if option else default


# -- `docker info`

PROXY_PORTS = {"https": 443, "socks5": 1080}  # by the scheme of a URL without a port


class EngineInfoFacts(TypedDict, total=False):
    """The needed parts of GET /info and GET /version; empty while the Engine is down."""

    version: str
    api: list[str]  # the oldest and the newest API version that it supports
    options: Options
    driver: str
    root: str
    warnings: list[str]
    firewall: str
    proxies: dict[str, str]


def read_engine_info(context: Context) -> EngineInfoFacts:
    """Query the Engine. That makes it run several programs, so use `Context.cached`."""
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    info = query_engine(context, "/info")
    version = query_engine(context, "/version")
    firewall = nested_object(info, "FirewallBackend")
    warnings = info.get("Warnings") or []
    return {
        "version": info.get("ServerVersion", ""),
        "api": [version.get("MinAPIVersion", ""), version.get("ApiVersion", "")],
        "options": effective_options(info),
        "driver": info.get("Driver", ""),
        "root": info.get("DockerRootDir", ""),
        "warnings": [str(warning) for warning in warnings],
        "firewall": firewall.get("Driver", ""),
        "proxies": _probe_proxies(context, info),
    }


def _probe_proxies(context: Context, info: JsonObject) -> dict[str, str]:
    """Return the result of connecting to each of the Engine's proxies, by `HOST:PORT`."""
    answers = {}
    for key in ("HttpProxy", "HttpsProxy"):
        url = urllib.parse.urlsplit(info.get(key, ""))
        if url.hostname:
            port = url.port or PROXY_PORTS.get(url.scheme, 80)
            answers[f"{url.hostname}:{port}"] = context.probes.connect(url.hostname, port)
    return answers


INFO = FactSource("engine.info", lambda context: context.cached(read_engine_info))


def running_info(facts: Facts) -> EngineInfoFacts:
    """Return the running Engine's answer to GET /info; {} if it is not known."""
    return facts.known(INFO) or {}


def running_options(facts: Facts) -> Options:
    """Return the options that the running Engine shows in GET /info; {} if they are not known."""
    return running_info(facts).get("options") or {}


# -- API queries

CALL_TIMEOUT_S = 0.6
BUSY_ENGINE_TIMEOUT_S = 3.0  # for an Engine that has just answered another query
# A worker's Engine refuses these, and logs an error each time.
MANAGER_PATHS = ("/nodes", "/services", "/tasks")
# Several sources need these, and each costs the Engine much: /info and /version start programs.
SHARED_PATHS = ("/info", "/version", "/services?status=true", *MANAGER_PATHS)
# A large Swarm needs seconds for these lists. Without a leader, the nodes are not listed either.
_LONG_LIST = re.compile(r"/(services|tasks)(\?|$)")
LONG_LIST_TIMEOUT_S = 8.0


def query_engine(context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Return the body of the Engine's answer; raises HostError for any status but 200.

    It also raises, without connecting, while the Engine's unit is inactive: a connection would make
    systemd start the Engine.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        raise HostError("ask", "the Docker Engine", "it does not run")
    if path.startswith(MANAGER_PATHS) and context.spec and not context.spec.is_server:
        raise HostError("ask the Engine for", path, "this node is a worker")
    if _LONG_LIST.match(path) and try_engine_query(context, "/nodes"):
        timeout_s = LONG_LIST_TIMEOUT_S
    if path in SHARED_PATHS:
        answer = context.response(f"{SOCKET}{path}", timeout_s)
    else:
        answer = context.probes.get(f"{SOCKET}{path}", timeout_s=timeout_s)
    if answer.status != 200:
        cause = f"status {answer.status}: {answer.body}"
        raise HostError("ask the Engine for", path, shorten(cause, 200))
    return answer.body


def try_engine_query(
    context: Context, path: str, timeout_s: float = CALL_TIMEOUT_S, **filters: list[str]
) -> Any:
    """Return the body of the Engine's answer; None on any failure.

    Use it only for details. For the subject of a check, use `query_engine_if_up`.
    """
    with contextlib.suppress(HostError):
        return query_engine(context, _with_filters(path, filters), timeout_s)
    return None


def query_engine_if_up(context: Context, path: str, **filters: list[str]) -> Any:
    """Return the body of the Engine's answer; raises HostError if only this query fails.

    Returns None if the Engine does not answer at all, which other checks report. For the Swarm's
    objects, it also returns None on a worker, and without a leader.
    """
    simplest_path = "/nodes" if path.startswith(MANAGER_PATHS) else "/version"
    if try_engine_query(context, simplest_path) is None:
        return None
    return query_engine(context, _with_filters(path, filters), BUSY_ENGINE_TIMEOUT_S)


def _with_filters(path: str, filters: dict[str, list[str]]) -> str:
    return f"{path}?filters={urllib.parse.quote(json.dumps(filters))}" if filters else path


# -- The Engine's journal

JOURNAL_LINES = 200
MAX_LINES = 60  # of the Engine's log
MAX_CHARACTERS = 400  # of each of these lines
STARTING_LINES = ("Starting docker.service", "Starting Docker ")  # as systemd logs it
FAILED_LINE = "docker.service: Failed with result"


def log_line_time(line: str) -> float:
    """Return when dockerd wrote a line, in s since 1970; 0 if it has no timestamp."""
    time = re.match(r'time="(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d[.\d]*(?:Z|[+-]\d\d:\d\d))"', line)
    return parse_timestamp(time[1]) if time else 0.0


class EngineLog(TypedDict):
    lines: list[str]
    reloaded_s: float  # since 1970; 0 if it was not reloaded


def _read_log(context: Context) -> EngineLog:
    """Return the Engine's errors and warnings since its last start, and when it was reloaded.

    Its other lines are left out: some show keys of the Swarm.
    """
    lines = context.journal("-u", paths.ENGINE_UNIT, lines=JOURNAL_LINES)
    if context.unit(paths.ENGINE_UNIT).get("Result", "success") != "success":
        lines = _until_last_failure(lines)
    problems: list[str] = []
    reloaded_s = 0.0
    for line in lines:
        if STARTUP_LINE in line or line.startswith(STARTING_LINES):
            problems = []  # those were from an earlier run
            reloaded_s = 0.0
        if "Got signal to reload" in line:
            reloaded_s = max(reloaded_s, log_line_time(line))
        if not ROUTINE_LOG_LINE.search(line):
            problems.append(shorten(line, MAX_CHARACTERS))
    return {"lines": problems[-MAX_LINES:], "reloaded_s": reloaded_s}


def _until_last_failure(lines: list[str]) -> list[str]:
    """Cut off a start that systemd has begun since the unit was seen to have failed."""
    ends = [number for number, line in enumerate(lines, 1) if FAILED_LINE in line]
    return lines[: ends[-1]] if ends else lines


LOG = FactSource("engine.log", _read_log)


def engine_log(facts: Facts) -> EngineLog:
    """Return the Engine's log since its last start; an empty one where it is not known."""
    return facts.known(LOG) or EngineLog(lines=[], reloaded_s=0.0)


def search_exit_log(facts: Facts, pattern: str) -> re.Match[str] | None:
    """Return the last match of a pattern in the log of an Engine that does not start.

    Return None while it runs, and if daemon.json was changed after its last start, because the log
    is then about another version of the file.
    """
    if is_engine_running(facts):
        return None
    file = facts.known(OPTIONS_FILE)
    if file and file.get("mtime_s", 0.0) > unit_event_time(facts) + CLOCK_TOLERANCE_S:
        return None
    for line in reversed(engine_log(facts)["lines"]):
        match = re.search(pattern, line)
        if match:
            return match
    return None


# -- The dockerd binary

# dpkg has this file while the package is installed. Its list of files outlasts a removal.
DOCKER_CE_CHECKSUMS = "/var/lib/dpkg/info/docker-ce.md5sums"


class DockerdProgram(TypedDict):
    """The installed dockerd, which may be newer than the one that runs."""

    version: str  # "" if there is none
    # Whether it supports Consul as its cluster-store. Finding out means searching the whole binary,
    # so this is None if it does not matter, or if the Engine runs and has thereby proved it.
    has_consul: bool | None
    refusal: str | None  # of daemon.json: "" if it accepts the file, None if it cannot be asked
    is_from_docker: bool  # rather than from the distribution


def _dockerd_program(context: Context) -> DockerdProgram:
    program = next(filter(context.exists, dockerd.PROGRAMS), None)
    if program is None:
        return {"version": "", "has_consul": None, "refusal": None, "is_from_docker": False}
    version = _version_if_running(context, program)
    if not version:
        version = dockerd.parse_version_output(context.probes.version_output(str(program)))
    has_consul = None
    names_store = daemon_json.has_cluster_store(context.read_text(paths.DAEMON_JSON))
    if names_store and not context.is_active(paths.ENGINE_UNIT):
        has_consul = dockerd.Dockerd().has_consul()
    refusal = _validation_error(context, program, version)
    return {
        "version": version,
        "has_consul": has_consul,
        "refusal": refusal,
        "is_from_docker": context.exists(DOCKER_CE_CHECKSUMS),
    }


def _version_if_running(context: Context, program: Path) -> str:
    """Return the Engine's version if it runs this very file, and else "". Starting it is slow."""
    with contextlib.suppress(HostError, PermissionError):
        installed = context.probes.stat(str(program))
        running = context.probes.stat(f"/proc/{context.unit(paths.ENGINE_UNIT).get('MainPID')}/exe")
        if installed and running and installed.is_same_file(running):
            return str(query_engine(context, "/version").get("Version", ""))
    return ""


def _validation_error(context: Context, program: Path, version: str) -> str | None:
    """Return dockerd's error about daemon.json; "" if it accepts it, None if it cannot be asked.

    An Engine before 23.0 can validate only with the help of another file, and diagnose writes none.
    Validation also needs root, to read the key files that daemon.json refers to.
    """
    if not context.exists(paths.DAEMON_JSON) or not context.probes.is_root():
        return None
    if not version or dockerd.major_minor(version) < dockerd.VALIDATE_SINCE:
        return None
    if _runs_with_current_file(context):
        return ""
    try:
        command, _, _ = _show_unit(context)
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
    return dockerd.major_minor(installed_version(facts))


def upgrade_engine(facts: Facts, needed: str) -> Fixes:
    """Return the steps to this version. By default, the directory has the cluster's name."""
    directory = facts.known_object(SPEC).get("cluster", "")
    is_from_docker = facts.known_object(PROGRAM).get("is_from_docker", False)
    return upgrade_fixes(directory, needed, has_dockers_packages=is_from_docker)


def validation_error(facts: Facts) -> str | None:
    """Return the error of `dockerd --validate` for daemon.json.

    It is "" if the Engine accepts the file, and None if it could not be validated, as with any
    Engine before 23.0.
    """
    return facts[PROGRAM].get("refusal")


# -- daemon.json

# Options whose value is a file that has to be there.
FILE_OPTIONS = ("tlscacert", "tlscert", "tlskey", "init-path", "userland-proxy-path")


class JsonProblem(TypedDict):
    """Where and why a text is not valid JSON."""

    kind: str  # empty | html | encoding | comma | syntax
    words: str  # a message that completes "daemon.json …"
    line: int  # from 1 on; 0 where the decoder does not say
    column: int


class OptionsFile(TypedDict, total=False):
    """The content of daemon.json. If the file cannot be read, little but `state` is set."""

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
    """Return the options in daemon.json; {} if they cannot be read."""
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

    Unlike `daemon_json.parse`, which refuses a file, this reads whatever any Engine accepts.
    """
    without_bom = text.removeprefix("\ufeff")
    file = OptionsFile(has_mark=without_bom != text, twice=[], problem=None, options={})

    def record_duplicates(pairs: list[tuple[str, Any]]) -> JsonObject:
        counts = Counter(name for name, _ in pairs)
        file["twice"] += [name for name in sorted(counts) if counts[name] > 1]
        return dict(pairs)

    try:
        options = document.load_json(without_bom, file_limits.JSON_FILE, record_duplicates)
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


class AppliedOptions(TypedDict):
    """The options that the agent has written to daemon.json."""

    options: Options  # flat
    since: float  # when it saw the Engine run with them, in s since 1970
    is_busy: bool  # it is about to restart the Engine, or to verify that it runs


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


OPTIONS_FILE = FactSource("engine.file", _options_file)
APPLIED_OPTIONS = FactSource("engine.record", _applied_options)


def is_agent_restarting_engine(facts: Facts) -> bool:
    """Whether the agent is about to restart the Engine, or to verify that it runs after that."""
    applied = facts.known(APPLIED_OPTIONS)
    return applied is not None and applied["is_busy"]


def daemon_json_options(facts: Facts) -> Options:
    """Return the options in daemon.json; {} if they cannot be read."""
    return options_in(facts[OPTIONS_FILE])


def has_started_with_file(facts: Facts) -> bool:
    """Whether the running Engine started with the current daemon.json, which is then valid."""
    changed = facts[OPTIONS_FILE].get("mtime_s", 0.0)
    return is_engine_running(facts) and changed < unit_event_time(facts) - CLOCK_TOLERANCE_S


def short_json(value: Any) -> str:
    """Return an option's value as JSON, short enough for a message."""
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > 40:
        return f"{text[:37]}…"
    return text


# -- Shared fixes and dependencies

RESTART_ENGINE = (restarts_engine("systemctl restart docker.service"),)
# Works even after the unit has hit its start limit.
START_ENGINE = (safe("systemctl reset-failed docker.service"), *RESTART_ENGINE)
# Makes the agent restore its own files.
RESUME_AND_APPLY = (restarts("nodeagent resume"), restarts("nodeagent apply"))
REQUIRES_SOCKET = ("eng.socket",)  # for the checks of a running Engine's answers
REQUIRES_ENGINE = ("unit.docker", "eng.socket")  # for the checks in later layers that query it
# The checks that fail on a node that cannot take part in its Swarm.
BROKEN_WITHOUT_SWARM = ("swarm.*", "ag.status")

# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE = ("unit.docker", "eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")


def with_start_if_down(facts: Facts, commands: Fixes) -> Fixes:
    """Return the commands of a fix, followed by those that start the Engine if it is down.

    A running Engine is left alone, because a restart would take it down if the cause were still
    there. Once the file is valid, eng.cfg.drift advises the restart that the new options need.
    """
    if is_engine_running(facts):
        return commands
    return (*commands, *START_ENGINE)


# -- Unwrapping error messages

# What each layer adds to an error: moby daemon/cluster/executor/container/controller.go and
# daemon/internal/libcontainerd/remote/client.go, containerd's shim, and runc's libcontainer.
_WRAPPERS = re.compile(
    r"(?:starting container failed|failed to create task for container|failed to create shim"
    r"(?: task)?|failed to start task|OCI runtime \w+ failed|runc \w+ failed|exec failed"
    r"|unable to start container process|error during container init|Error response from daemon"
    r"|failed to set up container networking|\w+\.go:\d+|dockerexec): "
    r"|(?:starting container process|container init) caused:? |rpc error: code = \w+ desc = "
    r"|: unknown(?=$|: )| \(via /proc/\S+\)"
)
_ID = re.compile(r"@sha256:[0-9a-f]{64}| ?\(?\b(?:sha256:)?[0-9a-f]{64}\b\)?(?!/)")
_ID_IN_PATH = re.compile(r"\b[0-9a-f]{64}\b")
# Go quotes what it refuses. With a space or `=` in it, that may be a command line or a variable.
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"')


def innermost_error(error: str) -> str:
    """Return an error without wrappers, ids, credentials, arguments and the values of variables."""
    text = _WRAPPERS.sub("", printable(error))
    for quoted in _QUOTED.findall(text):
        first_word = re.split("[ =]", quoted)[0]
        if first_word and first_word != quoted:
            text = text.replace(quoted, f"{first_word} …")  # runc repeats it without quotes
    text = _ID_IN_PATH.sub("…", _ID.sub("", text))
    return excerpt(text.strip(" :."))
