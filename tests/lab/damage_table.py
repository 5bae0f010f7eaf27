"""What came of the damages that test_damages.py has done, and docs/diagnose-faults.md about it.

`python -m tests.lab.damage_table LOG` writes that page.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

PAGE = Path(__file__).parents[2] / "docs" / "diagnose-faults.md"
HEAD = """# Faults that diagnose was tried on

A program damaged one thing that nodeagent relies on, on a healthy server or worker: a file was
emptied, a unit masked, a port taken. Every other time the agent was paused. Then `diagnose` was
asked, and its advice followed to the letter.

- **Named**: the first finding says what was touched.
- **Self-healed**: the agent had put it right before anybody could ask.
- **Neither**: it was silent, or said something else.

| what was damaged | how often | named | self-healed | neither |
| --- | ---: | ---: | ---: | ---: |
"""
TAIL = """
{repaired} times the node was healthy again by the agent or by the commands that were advised. The
other advice asks for an edit, a backup or a decision. {ending}

Written by `python -m tests.lab.damage_table LOG`, with the log of
`NODEAGENT_DAMAGES=all NODEAGENT_DAMAGES_LOG=LOG pytest tests/campaigns/diagnose/test_damages.py`.
"""
WHOLE = """The owner's volume and file, the host name
and the membership in the Swarm survived all of it."""
LOST = """After these, something of the
owner's was missing, or the test gave the node up: it did not recover, or a command hung:
{damages}."""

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
    tail = TAIL.format(repaired=repaired, ending=ending)
    by_thing = [replace(outcome, kind=outcome.kind.split()[0]) for outcome in outcomes]
    PAGE.write_text(HEAD + table(by_thing) + tail, "utf-8")
