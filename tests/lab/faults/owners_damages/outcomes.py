"""What has come of the damages: a log with a line of JSON for each, and its table."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.lab.faults import damage_table

HEAD = "| kind | how often | named | self-healed | neither |\n| --- | ---: | ---: | ---: | ---: |\n"


@dataclass(frozen=True, kw_only=True)
class OwnersOutcome(damage_table.Outcome):
    #: Whether its proof has failed. If not, `diagnose` was not asked, and it does not count.
    has_harmed: bool = True
    #: Whether `changes --record-baseline` had succeeded before it. The name is a key in logs.
    is_remembered: bool = False
    #: The first finding, whole.
    finding: dict[str, Any] = field(default_factory=dict)
    #: What of the owner's was missing after the advice, or after the restoring.
    lost: list[str] = field(default_factory=list)
    #: Why new machines had to be made after it, if so.
    renewed_for: str = ""
    seconds: float = 0

    def __str__(self) -> str:
        return super().__str__() if self.has_harmed else f"no harm: {self.damage}"


def read(log: str) -> list[OwnersOutcome]:
    """Return the outcomes that `damage_table.note` has written; none if the log is not there."""
    if not Path(log).exists():
        return []
    return [OwnersOutcome(**json.loads(line)) for line in Path(log).read_text("utf-8").splitlines()]


def summary(outcomes: Sequence[OwnersOutcome]) -> str:
    """Return the table by kind, and the counts that it does not show."""
    counted = [outcome for outcome in outcomes if outcome.has_harmed]
    results = Counter(outcome.result for outcome in counted)
    counts = {
        "silent": results["silent"],
        "wrong": results["wrong"],
        "working again after the advice": sum(outcome.is_repaired for outcome in counted),
        "something lost": sum(not outcome.is_whole for outcome in outcomes),
        "no baseline before": sum(not outcome.is_remembered for outcome in counted),
        "new machines after": sum(bool(outcome.renewed_for) for outcome in outcomes),
        "no harm, and not counted": len(outcomes) - len(counted),
        "seconds": round(sum(outcome.seconds for outcome in outcomes)),
    }
    lines = "".join(f"{what}: {count}\n" for what, count in counts.items())
    return f"{HEAD}{damage_table.table(counted)}\n{lines}"
