"""Reads daemon.json, and what the agent has applied to it.

Facts go into bundles that people send to others, so values that may be secret are masked here, and
all checks work without them.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import Any, TypedDict

from nodeagent.core import file_limits, paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact_options
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.read_unit import is_engine_running, unit_event_time
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts
from nodeagent.spec import document
from nodeagent.spec.daemon_json import EngineOptionsRecord, Options

# Options whose value is a file that has to be there.
FILE_OPTIONS = ("tlscacert", "tlscert", "tlskey", "init-path", "userland-proxy-path")

CLOCK_TOLERANCE_S = 1.0  # between a file's time and systemd's, which come from two clocks

DAEMON_JSON = str(paths.DAEMON_JSON)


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


OPTIONS_FILE = FactSource("engine.file", _options_file)
APPLIED_OPTIONS = FactSource("engine.record", _applied_options)


def is_agent_restarting_engine(facts: Facts) -> bool:
    """Whether the agent is about to restart the Engine, or to verify that it runs after that."""
    applied = facts.known(APPLIED_OPTIONS)
    return applied is not None and applied["is_busy"]


def daemon_json_options(facts: Facts) -> Options:
    """Return the options in daemon.json, as far as they can be read."""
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
