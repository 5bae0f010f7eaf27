"""The flags that several verbs have: --spec, --plan, and the values of --timeout and --since."""

from __future__ import annotations

import argparse
import contextlib
import re
import time
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import UsageError
from nodeagent.core.quantities import duration_s

PLAN_HELP = "show what would be done; change nothing"


def add_spec_option(parser: argparse.ArgumentParser) -> None:
    """Add `--spec`, for verbs that work on this node by its spec."""
    parser.add_argument(
        "--spec",
        type=Path,
        metavar="FILE",
        default=paths.SPEC,
        help=f"the spec; default {paths.SPEC}",
    )


def seconds(text: str) -> float:
    """Read a time from the command line: finite and above 0, or argparse reports a mistake."""
    with contextlib.suppress(ValueError):
        value = float(text)
        if 0 < value < float("inf"):
            return value
    raise argparse.ArgumentTypeError(f"{text!r}: a number of seconds above 0 is needed")


def parse_time(text: str) -> float:
    """Read `3d`, `2026-12-24`, `2026-12-24 18:00` (in UTC) or `@SECONDS`, as s since 1970."""
    from datetime import datetime, timezone  # most verbs do not need it

    span = re.fullmatch(r"(\d{1,6}) ?([mhdw])", text)
    if span:
        return max(time.time() - duration_s(span[1] + span[2]), 1.0)
    if re.fullmatch(r"@\d{1,11}", text):
        return float(text[1:])
    try:
        moment = datetime.fromisoformat(text.removesuffix("Z").removesuffix(" UTC"))
    except ValueError:
        forms = "a span such as 90m, 2h, 3d or 1w, or a time such as '2026-12-24 18:00', is needed"
        raise argparse.ArgumentTypeError(f"{text!r}: {forms}") from None
    return max(moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp(), 1.0)


def require_spec_file(arguments: argparse.Namespace) -> None:
    """Raise UsageError if the spec is to come from standard input."""
    from nodeagent.machine.input_file import STANDARD_INPUT

    if arguments.spec == STANDARD_INPUT:
        raise UsageError("--spec needs a file here, because every round reads it again")
