"""Checks that daemon.json can be read, and is JSON that this Engine accepts."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.engine.daemon_json.read_file import (
    DAEMON_JSON,
    OPTIONS_FILE,
    JsonProblem,
    OptionsFile,
    short_json,
)
from nodeagent.diagnose.engine.daemon_json.start_failure import start_failure_finding
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.engine.installed_dockerd import installed_version, installed_version_number
from nodeagent.diagnose.safe_advice import move_away_command
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.spec import daemon_json

REFUSES_EMPTY_BEFORE = (23, 0)  # and a byte-order mark; newer Engines accept both


def _check_parse(facts: Facts) -> Iterator[Finding]:
    """Find a daemon.json that cannot be read, or that the Engine does not accept as JSON.

    The agent changes nothing in such a file, and the Engine does not start with it.
    """
    file = facts[OPTIONS_FILE]
    if file["state"] == "directory":
        fix = (move_away_command(facts, DAEMON_JSON),)
        yield start_failure_finding(facts, f"{DAEMON_JSON} is a directory", fix=fix)
    elif file["state"] == "unreadable":
        cause = f"{DAEMON_JSON} cannot be read: {file.get('why')}"
        yield start_failure_finding(facts, cause, fix=_replace_file_commands(facts))
    elif file["state"] == "file":
        yield from _check_syntax(facts, file)


def _check_syntax(facts: Facts, file: OptionsFile) -> Iterator[Finding]:
    """Find errors in the file's text. A repeated key is a warning: the Engine takes the last."""
    problem = file.get("problem")
    if problem and problem["kind"] == "empty":
        if _refuses_empty_file(facts):
            version = installed_version(facts)
            cause = f"{DAEMON_JSON} is empty, and Engine {version} needs at least {{}} in it"
            yield start_failure_finding(facts, cause, fix=(f"echo '{{}}' >{DAEMON_JSON}",))
    elif problem:
        yield _syntax_error_finding(facts, problem)
    elif not isinstance(file.get("options"), dict):
        cause = f"{DAEMON_JSON} holds no JSON object but {short_json(file.get('options'))}"
        yield start_failure_finding(facts, cause)
    if file.get("has_mark") and not problem and _refuses_empty_file(facts):
        version = installed_version(facts)
        cause = f"{DAEMON_JSON} begins with a byte-order mark, which Engine {version} refuses"
        remove_bom = rf"sed -i '1s/^\xEF\xBB\xBF//' {DAEMON_JSON}"
        yield start_failure_finding(facts, cause, fix=(remove_bom,))
    repeated_keys = file.get("twice") or []
    if repeated_keys:
        key = repeated_keys[0]
        yield warning(
            cause=f"{DAEMON_JSON} gives {key} twice: the Engine takes the last, "
            "and the agent neither",
            fix=(f"sudoedit {DAEMON_JSON}",),
            explains=("ag.status",),
        )


def _refuses_empty_file(facts: Facts) -> bool:
    """Whether this Engine refuses an empty daemon.json, and a byte-order mark.

    Call it only where that matters: it raises NotKnownError if dockerd did not print its version in
    time.
    """
    return installed_version_number(facts) < REFUSES_EMPTY_BEFORE


def _syntax_error_finding(facts: Facts, problem: JsonProblem) -> Finding:
    kind = problem["kind"]
    line = problem.get("line", 0)
    column = problem.get("column", 0)
    position = f" (line {line}, column {column})" if line else ""
    fix: Commands = (f"sudoedit +{line} {DAEMON_JSON}",)
    if kind in ("html", "encoding"):  # nothing in it is worth keeping
        fix = _replace_file_commands(facts)
    cause = f"{DAEMON_JSON} {problem['words']}{position}"
    return start_failure_finding(facts, cause, f"{DAEMON_JSON}:{line}:{column}: {kind}", fix=fix)


def _replace_file_commands(facts: Facts) -> Commands:
    """Return commands that move an unusable daemon.json away and open a new one in an editor.

    The comment reminds the user of data-root, without which the Engine starts afresh in an empty
    directory.
    """
    edit = f'sudoedit {DAEMON_JSON}  # {{}}, or {{"data-root": …}} if its data is not in '
    return (move_away_command(facts, DAEMON_JSON), f"{edit}{daemon_json.DEFAULT_DATA_ROOT}")


CHECKS = (
    Check("eng.cfg.parse", "engine", "daemon.json is JSON that the Engine can read", _check_parse),
)
