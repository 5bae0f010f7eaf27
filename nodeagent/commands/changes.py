"""The verb `changes`: what is different on this node from when it was last well."""

from __future__ import annotations

import argparse
import json
import re
import textwrap
import time
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import add_verb
from nodeagent.commands.common import need_root
from nodeagent.commands.record_baseline import keep, make_context
from nodeagent.errors import Exit, HostError, UsageError

if TYPE_CHECKING:
    from nodeagent.diagnose.baseline.peer_baseline import Sketch
    from nodeagent.diagnose.facts import Context
    from nodeagent.machine.model import JsonObject

SPANS_S = {"m": 60, "h": 3600, "d": 86400, "w": 604800}
NO_PICTURE = (
    "the agent takes the first picture when the node has been ready for two minutes; "
    "`nodeagent changes --remember` takes one now"
)


def add_to(verbs: Any) -> None:
    verb = add_verb(verbs, "changes", run, example="sudo nodeagent changes --since 3d")
    verb.add_argument(
        "--since", type=point_in_time, metavar="TIME", help="a span such as 2h or 3d, or a date"
    )
    verb.add_argument("--json", action="store_true", help="as JSON")
    verb.usage = "%(prog)s [-h] [--since TIME] [--json] [one other option]"
    instead = verb.add_mutually_exclusive_group()
    instead.add_argument(
        "--cluster", action="store_true", help="the last changes of every node; on a server"
    )
    add_like_option(instead)
    instead.add_argument("--sketch", action="store_true", help="print what --like takes")
    instead.add_argument(
        "--remember", action="store_true", help="the node is as it should be: compare with this"
    )
    instead.add_argument(
        "--take-back", type=Path, metavar="FILE", help="make a file below /etc as it was"
    )


def add_like_option(parser: Any) -> None:
    """Add `--like`, for verbs that compare."""
    parser.add_argument(
        "--like",
        type=Path,
        metavar="FILE",
        help="compare with the node on which `changes --sketch` wrote this; - for stdin",
    )


def point_in_time(text: str) -> float:
    """Read `3d`, `2026-12-24`, `2026-12-24 18:00` (in UTC) or `@SECONDS`, as s since 1970."""
    span = re.fullmatch(r"(\d{1,6}) ?([mhdw])", text)
    if span:
        return max(time.time() - int(span[1]) * SPANS_S[span[2]], 1.0)
    if re.fullmatch(r"@\d{1,11}", text):
        return float(text[1:])
    try:
        moment = datetime.fromisoformat(text.removesuffix("Z").removesuffix(" UTC"))
    except ValueError:
        forms = "a span such as 90m, 2h, 3d or 1w, or a time such as '2026-12-24 18:00', is needed"
        raise argparse.ArgumentTypeError(f"{text!r}: {forms}") from None
    return max(moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp(), 1.0)


def read_sketch(path: Path) -> Sketch:
    """Return what `--sketch` printed; raises UsageError when the file is none."""
    from nodeagent.diagnose.baseline.peer_baseline import Sketch
    from nodeagent.machine.adapters import input_file

    try:
        sketch = Sketch.parse(input_file.decode(input_file.read(path)))
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise UsageError(f"{input_file.name_of(path)}: {reason}") from error
    if sketch is None:
        raise UsageError(f"{input_file.name_of(path)}: is not what `changes --sketch` prints")
    return sketch


def run(arguments: argparse.Namespace) -> int:
    """Return 0, whatever has changed; with `--remember`, 3 where the node is not well.

    Raises HostError where there is nothing to compare with.
    """
    need_root("changes")
    if arguments.remember:
        return _remember_as_meant()
    context = make_context(sibling=read_sketch(arguments.like) if arguments.like else None)
    if arguments.sketch:
        print(_own_sketch(context))
    elif arguments.take_back:
        print(_take_back(context, arguments.take_back.absolute(), arguments.since))
    else:
        _show(context, arguments)
    return Exit.OK


def _remember_as_meant() -> int:
    from nodeagent.diagnose import diagnose

    verdict = keep(is_meant=True)
    if verdict is not None:
        print(f"this node is not well: {diagnose.message(verdict)}")
        return Exit.BLOCKED
    print("diagnose compares with this node as it is now")
    return Exit.OK


def _own_sketch(context: Context) -> str:
    from nodeagent.diagnose.baseline.peer_baseline import Sketch
    from nodeagent.diagnose.facts import baseline_diff

    well = context.once(baseline_diff.well)
    if not well.at or well.sibling:
        raise HostError("find", "a picture of this node while it was well", NO_PICTURE)
    return Sketch(context.probes.hostname(), well.at, well.picture, well.worked).dump()


def _take_back(context: Context, path: Path, since: float | None) -> str:
    from nodeagent.diagnose.baseline.revert_file import put_back
    from nodeagent.diagnose.facts import baseline_diff
    from nodeagent.machine.adapters.local_host import local_host

    album = context.once(baseline_diff.kept_album)
    at = since or album.well_at
    if not at or not album.latest:
        raise HostError("find", "a picture of this node while it was well", NO_PICTURE)
    return put_back(local_host(), path, album.as_of(at), context.once(baseline_diff.picture_now))


def _show(context: Context, arguments: argparse.Namespace) -> None:
    from nodeagent.agent.status import columns
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.redaction import Redactor
    from nodeagent.operations import change_list

    if arguments.cluster:
        nodes = change_list.of_cluster(context, local_host(), arguments.since)
    else:
        nodes = [change_list.of_this_node(context, arguments.since)]
        if not nodes[0]["since"]:
            raise HostError("find", "a picture to compare with", NO_PICTURE)
    listed: JsonObject = Redactor().value({"schema_version": 1, "nodes": nodes})
    if arguments.json:
        print(json.dumps(listed, indent=2))
        return
    width = max(columns(), 40)
    indent = " " * change_list.TIME_COLUMNS
    for line in change_list.lines(listed["nodes"]):
        print(textwrap.fill(line, width, subsequent_indent=indent, break_on_hyphens=False))
