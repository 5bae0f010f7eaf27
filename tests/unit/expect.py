"""Expected values of tests: a plan or a command's output as lines of text, and golden files.

Golden files hold long outputs, in tests/golden. After an intended change of an output, write them
again with `NODEAGENT_GOLDEN=write .venv/bin/pytest tests/unit`, and read the diff.
"""

from __future__ import annotations

import os
from pathlib import Path

from nodeagent.agent.converge.plan import Plan
from nodeagent.core.advice import as_text

GOLDEN = Path(__file__).parents[1] / "golden"


class Said(list):
    """Collects what `say` is given, as a pipe would receive it."""

    def append(self, line):
        super().append(as_text(line))


def plan_lines(plan: Plan) -> list[str]:
    """Return a plan as lines that begin with its kind.

    There is a line `do …` for each change. A plan without changes is one line `wait …` or `done …`,
    or the two lines `block …` and `fix …`. A plan of no kind, or of two, fails the test.
    """
    kinds = [bool(plan.changes), bool(plan.waits_for), bool(plan.blocked), bool(plan.summary)]
    assert sum(kinds) == 1, f"a plan is of exactly one kind: {plan}"
    assert bool(plan.fix) == bool(plan.blocked), f"what blocks needs a fix: {plan}"
    if plan.changes:
        return [f"do {change}" for change in plan.changes]
    if plan.waits_for:
        return [f"wait {plan.waits_for}"]
    if plan.blocked:
        return [f"block {plan.blocked}", f"fix {plan.fix}"]
    return [f"done {plan.summary}"]


def assert_golden(name: str, text: str) -> None:
    """Fail unless the text is that of the file tests/golden/`name`."""
    path = GOLDEN / name
    if os.environ.get("NODEAGENT_GOLDEN") == "write":
        path.write_text(text)
    assert text == path.read_text(), f"{path} differs; NODEAGENT_GOLDEN=write accepts the new text"
