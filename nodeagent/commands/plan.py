"""The command `plan`: show what `apply` would change.

It asks each step for its plan and makes no change. It can therefore only report on steps whose
prerequisites are done, since the effects of a change that was not made are unknown.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import add_spec_option, require_root
from nodeagent.commands.parser import add_command
from nodeagent.core import paths, wrap_text
from nodeagent.core.errors import Exit, HostError
from nodeagent.core.tables import row_heads, wrap_row
from nodeagent.shared.reports.node_status import SCHEMA_VERSION, pause_notice

if TYPE_CHECKING:
    from nodeagent.machine.model import JsonObject


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "plan",
        run,
        example="sudo nodeagent plan",
    )
    add_spec_option(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    require_root("plan")
    return show_plans(arguments.spec, is_json=arguments.json)


def show_plans(spec_path: Path, *, is_json: bool) -> Exit:
    """Print the steps' plans; return 3 if one is blocked, 6 if one was not observed, else 0."""
    from nodeagent.agent.converge import pause
    from nodeagent.machine.linux.files import LocalFiles

    plans = _query_plans(spec_path)
    paused = ""
    with contextlib.suppress(HostError):  # the step `identity` reads the same directory, and fails
        paused = pause.describe(LocalFiles())

    if is_json:
        print(json.dumps(plan_json(plans, paused), indent=2))
    else:
        text = plan_text(plans, wrap_text.columns(), paused, fix_columns=wrap_text.fix_columns())
        sys.stdout.write(text)

    if any(plan["blocked"] for plan in plans):
        return Exit.BLOCKED
    if any(plan["error"] for plan in plans):
        return Exit.WAITING
    return Exit.OK


def _query_plans(spec_path: Path) -> list[JsonObject]:
    """Return each step's plan, if possible from the running agent, which is quicker."""
    from nodeagent.machine.process import threads

    plans: list[JsonObject] = []
    if spec_path == paths.SPEC and threads.query_socket(paths.PLAN_SOCKET, plans.append):
        return plans
    from nodeagent.agent.step_states import report_plans

    plans.clear()
    report_plans(plans.append, spec_path)
    return plans


def plan_text(
    rows: Sequence[JsonObject], columns: int, paused: str = "", *, fix_columns: int | None = None
) -> str:
    """Return what a cycle would do, for a terminal `columns` wide.

    A fix may be `fix_columns` wide, so that the command in it stays on one line.
    """
    lines = []
    if paused:
        lines += wrap_text.wrap_paragraph(pause_notice(paused), columns)
    for row, head in zip(rows, row_heads([(row["name"],) for row in rows]), strict=True):
        first, *others = _plan_messages(row)
        lines += wrap_row(head, first, "", columns)
        indent = " " * len(head)
        for message in others:
            lines += wrap_row(indent, message, "", columns)
        if row["is_known"] and row["blocked"]:
            lines += wrap_row(indent, f"fix: {row['fix']}", "", fix_columns or columns)
    return "\n".join(lines) + "\n"


def _plan_messages(row: JsonObject) -> list[str]:
    """Return a message for each change of a step, or the reason why there are no changes."""
    if not row["is_known"]:
        return [row["error"] or "not known before the steps above are done"]
    if row["blocked"]:
        return [f"blocked: {row['blocked']}"]
    if row["waits_for"]:
        return [f"waits for {row['waits_for']}"]
    return row["changes"] or [f"nothing to do: {row['summary']}"]


def plan_json(rows: Iterable[JsonObject], paused: str = "") -> JsonObject:
    """Return what a cycle would do, as docs/plan.schema.json describes it."""
    steps = {}
    for row in rows:
        step = dict(row)
        name = step.pop("name")
        del step["summary"]
        steps[name] = step
    return {"schema_version": SCHEMA_VERSION, "paused": paused, "steps": steps}
