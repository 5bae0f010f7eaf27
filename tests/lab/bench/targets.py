"""The rows and columns of what an owner waits for, and the ratios that nodeagent is to meet."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

SCRIPT, ANSIBLE, THIS_TREE = COLUMNS = ("script", "Ansible", "nodeagent")
BOOTSTRAP = "`bootstrap`"
BEFORE_APT = "`bootstrap`: until apt has begun on all machines"
AFTER_APT = "`bootstrap`: after apt has ended on all"
PUSH_WITH_RESTART = "`push` that restarts Docker"
PUSH_WITHOUT_RESTART = "`push` without a restart"
IDLE_PUSH = "`push` with nothing to do"
STATUS = "`status demo`"
DIAGNOSE = "`diagnose demo`"
ONE_SSH = "`ssh HOST docker node ls`"
ROUND_TRIP = "a round trip to a machine, in ms"
ROWS = (
    BOOTSTRAP,
    BEFORE_APT,
    AFTER_APT,
    PUSH_WITH_RESTART,
    PUSH_WITHOUT_RESTART,
    IDLE_PUSH,
    STATUS,
    DIAGNOSE,
    ONE_SSH,
    ROUND_TRIP,
)


@dataclass(frozen=True)
class Target:
    """This tree's median in `row` is at most `limit` times that of another cell."""

    row: str
    limit: float
    other_row: str
    other_column: str

    @property
    def compared_with(self) -> str:
        return self.other_column if self.other_row == self.row else self.other_row


TARGETS = (
    Target(BOOTSTRAP, 1.3, BOOTSTRAP, SCRIPT),
    Target(BOOTSTRAP, 1, BOOTSTRAP, ANSIBLE),
    Target(IDLE_PUSH, 3, ONE_SSH, THIS_TREE),
    Target(STATUS, 3, ONE_SSH, THIS_TREE),
)


def markdown_lines(rows: Mapping[str, Mapping[str, Sequence[float]]]) -> list[str]:
    """A table of the targets for which both cells have values; empty if there are none."""
    lines = []
    for target in TARGETS:
        values = rows.get(target.row, {}).get(THIS_TREE)
        other_values = rows.get(target.other_row, {}).get(target.other_column)
        if not values or not other_values:
            continue
        ratio = statistics.median(values) / statistics.median(other_values)
        verdict = "met" if ratio <= target.limit else "missed"
        lines.append(
            f"| {target.row} | {target.compared_with} | {ratio:.2f} | {target.limit:g}: {verdict} |"
        )
    heading = ["| nodeagent's | compared with | ratio | target |", "|---|---|--:|---|"]
    return heading + lines if lines else []
