"""What came of the damages that test_damages.py has done.

`python -m tests.lab.faults.damage_table LOG` prints that as a table.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

HEAD = """| what was damaged | trials | named | repaired | missed |
| --- | ---: | ---: | ---: | ---: |
"""
WHOLE = """No trial lost the volume or the file that stood for the owner's data, the host
name, or the membership in the Swarm."""
LOST = """After the following damages, some of the owner's data was missing, the node did not
recover, or a command hung: {damages}."""

#: As logs store it. "mended": the agent had repaired the damage by itself.
Result = Literal["named", "mended", "silent", "wrong"]


@dataclass(frozen=True, kw_only=True)
class Outcome:
    #: Of the node: server | worker.
    role: str
    kind: str
    damage: str
    result: Result
    #: What `diagnose` said first.
    message: str
    #: Whether the node was healthy again after its advice.
    is_repaired: bool
    #: Whether all that is its owner's was there afterwards.
    is_whole: bool

    def __str__(self) -> str:
        repaired = "repaired" if self.is_repaired else "not repaired"
        return f"{self.result}, {repaired}: {self.damage}: {self.message}"


def read(log: str) -> list[Outcome]:
    """Return the outcomes in a log; none if it is not there."""
    if not Path(log).exists():
        return []
    return [Outcome(**json.loads(line)) for line in Path(log).read_text("utf-8").splitlines()]


def note(log: str, outcome: Outcome) -> None:
    with open(log, "a", encoding="utf-8") as file:
        file.write(json.dumps(asdict(outcome)) + "\n")


def table(outcomes: Iterable[Outcome]) -> str:
    """Return a row for each kind of damage, and one for all."""
    by_kind: dict[str, Counter[str]] = {}
    for outcome in outcomes:
        for kind in (outcome.kind, "all"):
            by_kind.setdefault(kind, Counter())[outcome.result] += 1
    rows = []
    for kind in sorted(by_kind, key=lambda kind: (kind == "all", kind)):
        results = by_kind[kind]
        missed = results["silent"] + results["wrong"]
        columns = (kind, results.total(), results["named"], results["mended"], missed)
        rows.append(f"| {' | '.join(map(str, columns))} |\n")
    return "".join(rows)


if __name__ == "__main__":
    outcomes = read(sys.argv[1])
    lost = [outcome.damage for outcome in outcomes if not outcome.is_whole]
    ending = LOST.format(damages=", ".join(lost)) if lost else WHOLE
    repaired = sum(outcome.is_repaired for outcome in outcomes)
    by_thing = [replace(outcome, kind=outcome.kind.split()[0]) for outcome in outcomes]
    print(HEAD + table(by_thing))
    print(f"In {repaired} trials, the agent or the advice made the node healthy again. {ending}")
