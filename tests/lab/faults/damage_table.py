"""What came of the damages that test_damages.py has done, and docs/diagnose-faults.md about it.

`python -m tests.lab.faults.damage_table LOG` writes that page.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

PAGE = Path(__file__).parents[3] / "docs" / "diagnose-faults.md"
HEAD = """# How many faults diagnose finds

In each trial, a test damaged one thing that nodeagent relies on, on a healthy server or worker. For
example, it emptied a file, masked a unit or occupied a port. In every second trial the agent was
paused. The test then ran `diagnose`, and followed its advice to the letter.

- **Named**: the first finding named what was damaged.
- **Repaired**: the agent had repaired the damage before `diagnose` ran.
- **Missed**: `diagnose` found nothing, or named something else.

| what was damaged | trials | named | repaired | missed |
| --- | ---: | ---: | ---: | ---: |
"""
TAIL = """
In {repaired} trials, the agent or the commands that `diagnose` advised made the node healthy again.
In the others, the advice was to edit a file, restore a backup or make a decision.

{ending}

To repeat the trials and write this page again:

```console
NODEAGENT_DAMAGES=all NODEAGENT_DAMAGES_LOG=LOG pytest tests/campaigns/diagnose/test_damages.py
python -m tests.lab.faults.damage_table LOG
```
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
    tail = TAIL.format(repaired=repaired, ending=ending)
    by_thing = [replace(outcome, kind=outcome.kind.split()[0]) for outcome in outcomes]
    PAGE.write_text(HEAD + table(by_thing) + tail, "utf-8")
