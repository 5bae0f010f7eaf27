"""The verb `plan`: show what `apply` would change.

It asks each step for its plan and makes no change. So it can only tell of steps whose requirements
are done: what follows from a change that was not made is not known.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.commands.arguments import add_spec_option, add_verb
from nodeagent.commands.common import need_root, steps_now
from nodeagent.errors import Exit, HostError

if TYPE_CHECKING:
    from nodeagent.machine.adapters.steps_socket import Tell
    from nodeagent.machine.model import JsonObject


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "plan",
        run,
        example="sudo nodeagent plan",
    )
    add_spec_option(parser)
    parser.add_argument("--json", action="store_true", help="as JSON")


def run(arguments: argparse.Namespace) -> int:
    """Return 3 when a step is blocked, 6 when one could not be asked, else 0."""
    need_root("plan")
    from nodeagent.agent import status
    from nodeagent.converge import pause
    from nodeagent.machine.adapters.files import LocalFiles

    rows = _ask_steps(arguments.spec)
    paused = ""
    with contextlib.suppress(HostError):  # the step `identity` reads the same directory, and fails
        paused = pause.describe(LocalFiles())

    if arguments.json:
        print(json.dumps(status.plan_json(rows, paused), indent=2))
    else:
        text = status.plan_text(rows, status.columns(), paused, fix_columns=status.fix_columns())
        sys.stdout.write(text)

    if any(row["blocked"] for row in rows):
        return Exit.BLOCKED
    if any(row["error"] for row in rows):
        return Exit.WAITING
    return Exit.OK


def _ask_steps(spec_path: Path) -> list[JsonObject]:
    """Return what each step would do; the running agent tells it sooner than this process could."""
    from nodeagent.machine.adapters import steps_socket

    rows: list[JsonObject] = []
    if spec_path == paths.SPEC and steps_socket.ask(paths.PLAN_SOCKET, rows.append):
        return rows
    rows.clear()
    look_ahead(rows.append, spec_path)
    return rows


def look_ahead(tell: Tell, spec_path: Path = paths.SPEC) -> None:
    """Tell what each step would do, in this process, which can be the agent's."""
    from nodeagent.agent.status import plan_row
    from nodeagent.converge import cycle
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.protocols import without_sd_notify
    from nodeagent.steps.node import node_spec

    host = without_sd_notify(local_host())
    spec = node_spec.load(host, spec_path)
    for preview in cycle.preview(spec, host, steps_now(spec, host)):
        tell(plan_row(preview))
