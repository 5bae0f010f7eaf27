"""The command `timeline`: show how long each step took from boot until the node was ready.

The agent records the timeline on the node and in Consul, and `timeline_chart.py` draws it.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.timeline import Boot
from nodeagent.commands.arguments import require_node, require_root
from nodeagent.commands.parser import add_command
from nodeagent.commands.timeline_chart import svg_chart, text_chart
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, UsageError
from nodeagent.core.wrap_text import wrap_paragraph
from nodeagent.shared.records.update_records import UpdateHistoryEntry
from nodeagent.shared.reports.diagnose_report import Paint

MAX_COLUMNS = 80


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "timeline",
        run,
        example="sudo nodeagent timeline --cluster --svg boot.svg",
    )
    shown_boots = parser.add_mutually_exclusive_group()
    shown_boots.add_argument(
        "--cluster", action="store_true", help="on a server: show the last boot of every node"
    )
    shown_boots.add_argument(
        "--boot",
        type=int,
        default=0,
        metavar="N",
        help="show an earlier boot: 1 is the one before the last",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="write an SVG image; - for stdout")


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when there was a boot to show; raises HostError when none is known."""
    require_node("timeline")
    from nodeagent.agent import timeline
    from nodeagent.core import wrap_text
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.terminal import has_colours
    from nodeagent.shared.reports import node_status

    if arguments.json and arguments.svg == Path("-"):
        raise UsageError("--json and --svg - both write to standard output: give --svg a file")
    boots_back = abs(arguments.boot)  # as journalctl takes them: -1 is the boot before the last one
    boots = _boots_of_cluster() if arguments.cluster else _boot_of_this_node(boots_back)
    if not boots:
        raise HostError("find", "the timeline of any boot", node_status.NEVER_RAN)

    updates = () if arguments.cluster else _updates_of_this_node()
    if arguments.json:
        listed = [asdict(update) for update in updates]
        print(json.dumps({**timeline.as_json(boots), "updates": listed}, indent=2))
    if arguments.svg == Path("-"):
        sys.stdout.write(svg_chart(boots))
    elif arguments.svg:
        image = svg_chart(boots)
        LocalFiles().write(arguments.svg, image, 0o644)
    elif not arguments.json:
        paint = Paint(is_on=has_colours())
        columns = min(wrap_text.columns(), MAX_COLUMNS)
        sys.stdout.write(text_chart(boots, columns, paint))
        sys.stdout.write(_updates_text(updates, columns))
    return Exit.OK


def _updates_of_this_node() -> Sequence[UpdateHistoryEntry]:
    """Return this node's recent updates, oldest first."""
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.shared.records.update_records import UpdateJobState

    return UpdateJobState.parse(LocalFiles().read(paths.UPDATES)).history


def _updates_text(updates: Iterable[UpdateHistoryEntry], columns: int) -> str:
    """Return a paragraph for each update of this node; "" if it has had none."""
    lines: list[str] = []
    for update in updates:
        began = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(update.began_at))
        duration = (
            f"{update.ended_at - update.began_at:.0f} s" if update.ended_at else "interrupted"
        )
        message = f"updated {began}, {duration}: {', '.join(update.installed) or 'nothing was due'}"
        if update.error:
            message += f"; it failed: {update.error}"
        lines += wrap_paragraph(message, columns)
    return "".join(f"{line}\n" for line in lines)


def _boots_of_cluster() -> list[Boot]:
    """Return what each node wrote to Consul when it became ready.

    Raises NotRootError, UsageError on a worker that cannot read it, and HostError while Consul has
    no leader.
    """
    require_root("timeline --cluster")
    from nodeagent.agent import timeline
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec import spec
    from nodeagent.spec.value_types import NODE_NAME_PATTERN

    node_spec = spec.load(paths.SPEC, spec.Spec)
    if node_spec.is_secured and not node_spec.is_server:
        raise UsageError("only a server can read other nodes' timelines: run it on one")
    boots = []
    entries = local_host().consul.get(f"{node_spec.key_prefix}nodes/")
    for key, entry in entries.items():
        match = re.search(rf"/({NODE_NAME_PATTERN})/timeline$", key)
        if match is None:
            continue
        # A node can write only below its own name, so the key says whose boot it is; the text could
        # say anything.
        node = match[1]
        for boot in timeline.parse(entry.value):
            boots.append(replace(boot, node=node))
    return boots


def _boot_of_this_node(boots_back: int) -> list[Boot]:
    """Return one boot, 0 being the last; none when the agent has never run.

    Raises UsageError if fewer boots are recorded.
    """
    from nodeagent.agent import timeline
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles

    files = LocalFiles()
    known_boots = timeline.read(files)
    if not known_boots:
        return []
    if boots_back >= len(known_boots):
        raise UsageError(
            f"--boot {boots_back}: only {len(known_boots)} boots of this node are known"
        )
    boot = known_boots[-1 - boots_back]
    current_boot_id = (files.read(paths.BOOT_ID) or "").strip()
    if boot.boot_id == current_boot_id and boot.ready_s is None:
        boot.last_s = SystemClock().uptime()  # it still waits
    return [boot]
