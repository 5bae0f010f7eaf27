"""Formats what a cycle would do, for `nodeagent plan`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from nodeagent.core.wrap_text import wrap_paragraph, wrap_row
from nodeagent.shared.reports.node_status import (
    SCHEMA_VERSION,
    pause_notice,
)

if TYPE_CHECKING:
    from nodeagent.agent.converge.cycle import Preview
    from nodeagent.machine.model import JsonObject


def plan_row(preview: Preview) -> JsonObject:
    """Return what a cycle would do in one step, for `plan_text` and `plan_json`."""
    from nodeagent.agent.converge.plan import Plan  # imported here to keep the verb `status` fast

    plan = preview.plan or Plan()
    return {
        "name": preview.name,
        "summary": plan.summary,
        "changes": [str(change) for change in plan.changes],
        "waits_for": plan.waits_for,
        "blocked": plan.blocked,
        "fix": plan.fix,
        "is_known": preview.plan is not None,
        "error": preview.error,
    }


def plan_text(
    rows: Iterable[JsonObject],
    columns: int,
    paused: str = "",
    *,
    fix_columns: int | None = None,
) -> str:
    """Return what a cycle would do, for a terminal `columns` wide.

    A fix may be `fix_columns` wide, so that the command in it stays on one line.
    """
    lines = []
    if paused:
        lines += wrap_paragraph(pause_notice(paused), columns)
    for row in rows:
        head = f"  {row['name']:9} "
        for message in _plan_messages(row):
            lines += wrap_row(head, message, "", columns)
            head = " " * len(head)  # only the first message has the step's name
        if row["is_known"] and row["blocked"]:
            lines += wrap_row(head, f"fix: {row['fix']}", "", fix_columns or columns)
    return "\n".join(lines) + "\n"


def _plan_messages(row: JsonObject) -> list[str]:
    """Return a message for each change of a step, or one that says why there is none."""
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
