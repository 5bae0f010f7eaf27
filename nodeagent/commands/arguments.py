"""Options that several commands share, and the checks for root, Linux and an installed node."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import sys
import time
from pathlib import Path

from nodeagent.commands.command_table import COMMANDS
from nodeagent.core import paths
from nodeagent.core.advice import Advice, advise
from nodeagent.core.errors import Exit, NotRootError, UsageError
from nodeagent.core.quantities import duration_s

#: Scripts can rely on these exit codes, which the commands have always had without an installation.
_NOT_INSTALLED_EXIT_CODES = {
    "status": Exit.WAITING,
    "diagnose": Exit.BLOCKED,
    "backup": Exit.BAD_SPEC,
    "validate": Exit.BAD_SPEC,
}

PLAN_HELP = "show what would be done, without changing anything"


# -- Shared options


def add_spec_option(parser: argparse.ArgumentParser) -> None:
    """Add `--spec`, for commands that read this node's spec."""
    parser.add_argument(
        "--spec",
        type=Path,
        metavar="FILE",
        default=paths.SPEC,
        help=f"path of the spec (default: {paths.SPEC})",
    )


def seconds(text: str) -> float:
    """Parse a number of seconds, or a duration, for argparse; it must be finite and above 0."""
    with contextlib.suppress(ValueError):
        value = _span_s(text) or float(text)
        if 0 < value < float("inf"):
            return value
    raise argparse.ArgumentTypeError(
        f"{text!r}: a number of seconds above 0 is needed, or a duration such as 90s, 5m or 1h30m"
    )


def _span_s(text: str) -> int | None:
    """Return a duration such as `5m` or `1h30m` in seconds; None for any other text."""
    part = r"(\d{1,6}) ?([smhdw])"
    if not re.fullmatch(f"({part})+", text):
        return None
    return sum(duration_s(number + unit) for number, unit in re.findall(part, text))


def parse_time(text: str) -> float:
    """Parse `3d`, `2026-12-24`, `2026-12-24 18:00` (in UTC) or `@SECONDS` into a Unix time."""
    from datetime import datetime, timezone  # most commands do not need it

    if (span_s := _span_s(text)) is not None:
        return max(time.time() - span_s, 1.0)
    if re.fullmatch(r"@\d{1,11}", text):
        return float(text[1:])
    try:
        moment = datetime.fromisoformat(text.removesuffix("Z").removesuffix(" UTC"))
    except ValueError:
        forms = "a span such as 30s, 90m, 2h or 3d, or a time such as '2026-12-24 18:00', is needed"
        raise argparse.ArgumentTypeError(f"{text!r}: {forms}") from None
    return max(moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp(), 1.0)


def require_spec_file(arguments: argparse.Namespace) -> None:
    """Raise UsageError if the spec is to come from standard input."""
    from nodeagent.machine.input_file import STANDARD_INPUT

    if arguments.spec == STANDARD_INPUT:
        raise UsageError("--spec needs a file here, because every round reads it again")


# -- Preconditions


def require_root(command: str) -> None:
    """Raise NotRootError, with the command to use instead, unless this process is root.

    Raises UsageError on a system other than Linux, where sudo would not help.
    """
    require_linux(command)
    if os.geteuid() == 0:
        require_node(command)
        return
    if _takes_cluster(command) and _has_no_spec():
        raise NotRootError(_not_a_node_message(command))
    raise NotRootError(f"{command} needs root: sudo nodeagent {command}")


def require_node(command: str) -> None:
    """Raise UsageError if the command needs a node, and nodeagent is not installed here."""
    require_linux(command)
    entry = COMMANDS.get(command.split()[0])
    if entry and entry.needs_node:
        require_installation(command)


def require_installation(command: str) -> None:
    """Raise UsageError if this machine has neither a spec nor an installed program."""
    if _has_no_spec() and not paths.LAUNCHER.exists():
        error = UsageError(_not_a_node_message(command))
        error.exit_code = _NOT_INSTALLED_EXIT_CODES.get(command.split()[0], Exit.USAGE)
        raise error


def require_linux(command: str) -> None:
    """Raise UsageError on a system that cannot be a node, such as macOS."""
    if sys.platform != "linux":
        raise UsageError(_not_a_node_message(command))


def _not_a_node_message(command: str) -> Advice:
    advice = advise("run the command on a node, or see", f"nodeagent {command} --help")
    if command == "validate":
        advice = advise(
            "specify a file or the cluster directory, as in", "nodeagent validate CLUSTER"
        )
    elif _takes_cluster(command):
        advice = advise("specify the cluster directory, as in", f"nodeagent {command} CLUSTER")
    return advice.after("this machine is not a node: ")


def _takes_cluster(command: str) -> bool:
    entry = COMMANDS.get(command.split()[0])
    return entry is not None and entry.takes_cluster


def _has_no_spec() -> bool:
    """Whether the spec is missing. If its directory is not readable, assume that it exists."""
    try:
        paths.SPEC.stat()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False
