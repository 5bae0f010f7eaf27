"""What was measured: a table of values, and docs/bench.json and docs/bench.md, which keep them."""

from __future__ import annotations

import json
import os
import random
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.rig import host

RESULTS = cluster.PROJECT / "docs/bench.json"
DOCUMENT = cluster.PROJECT / "docs/bench.md"

# Titles, rows and columns that the first table takes its values from.
FORMING = "Time to form a cluster"
RETURNING = "Time to return after a reboot or a power cut"
MEMORY = "Memory of a node"
AT_REST = "An agent at rest"
FIRST_BOOT = "a first boot"
FRESH = "three servers form a cluster"
JOIN = "a worker joins"
REBOOT = "a server reboots"
ALL_PROGRAMS = "all of these"
PROCESSOR_SHARE = "processor, % of one"
SECURED_SCRIPT = "secured script"
BARE_SCRIPT = "bare script"
#: The rows of the first table: their words and unit, and the table and row that have the values.
SUMMARY = (
    ("Three servers form a cluster in", "s", FORMING, FRESH),
    ("A worker joins it in", "s", FORMING, JOIN),
    ("A server is back from a reboot in", "s", RETURNING, REBOOT),
    ("The agent and Consul take this memory", "MB", MEMORY, ALL_PROGRAMS),
    ("An agent at rest takes this share of a processor", "%", AT_REST, PROCESSOR_SHARE),
)

#: The end of the document: figures that tests print, which are copied here by hand.
CAMPAIGN_FIGURES = """
## Measured by campaigns

`make bench` does not repeat these. Each comes from a test of a [campaign](campaigns.md), on a
machine with two processors.

### The filter for published ports

With [`ports.public`](ports.md#published-ports), a public port handled 1.00 times as many
connections a second as without it, and 0.94 times as many bytes. These are the medians of nine
pairs of runs, while the processors were busy with other work.

```console
pytest -s tests/campaigns/versions/test_ports.py
```

### Image pruning

A node with Docker 26.1.5 and a disk of 4 GB got a new image of 300 MB each minute for an hour.
With [image pruning](disk.md), at least 320 MB were always free.

```console
NODEAGENT_ROOM_MINUTES=60 pytest -s tests/campaigns/scale/test_image_gc.py
```

### Repair of FDB entries

With Docker 29.7.2, a client waited 1.7 s for a deleted entry to be [restored](overlay-fdb.md).
After a node's return it waited longer, because Docker on the other nodes has to learn of that
first: up to 35 s in 13 trials. The process that repairs the entries takes 12 MB of memory.

```console
NODEAGENT_LAB_DOCKERD=PATH pytest -s tests/campaigns/versions/test_overlay_fdb.py
```
"""


@dataclass
class Table:
    """Measured values by row and column, with the texts around them in docs/bench.md.

    The document shows the values of every column as multiples of those in the column `base`.
    """

    title: str
    about: str
    base: str
    has_rounds: bool = False  # its values are of repeated trials, so a ratio has a spread
    is_paired: bool = False  # each trial has measured all columns at the same time
    rows: dict[str, dict[str, list[float]]] = field(default_factory=dict)

    def add(self, row: str, column: str, *values: float) -> None:
        """Add values to those of a cell, and print them."""
        self.rows.setdefault(row, {}).setdefault(column, []).extend(values)
        print(f"  {row}, {column}: {', '.join(f'{value:.4g}' for value in values)}", flush=True)


def merged(results: dict[str, Any], table: Table, busy: float) -> dict[str, Any]:
    """The results of earlier runs with the values of this table in place of their own.

    `busy` is the box's load before the measurement.
    """
    rows = results.get(table.title, {}).get("rows", {})
    for row, columns in table.rows.items():
        for column, values in columns.items():
            rows.setdefault(row, {})[column] = {
                "median": round(statistics.median(values), 3),
                "least": round(min(values), 3),
                "most": round(max(values), 3),
                "values": len(values),
                "each": [round(value, 3) for value in values],
                "when": time.strftime("%Y-%m-%d"),
                "busy": round(busy, 1),
            }
    for columns in rows.values():
        base = columns.get(table.base, {})
        base_median = base.get("median")
        for result in columns.values():
            result["ratio"] = round(result["median"] / base_median, 2) if base_median else None
            if table.has_rounds and base_median:
                result["ratios"] = likely_ratios(result["each"], base["each"], table.is_paired)
    return {**results, table.title: {"about": table.about, "base": table.base, "rows": rows}}


def likely_ratios(
    values: Sequence[float], base: Sequence[float], is_paired: bool = False
) -> list[float]:
    """Return the 90% confidence interval of the ratio of the medians, by bootstrap resampling.

    Values that were measured at the same time are drawn together.
    """
    draw = random.Random(0).choices
    ratios = []
    for _ in range(2000):
        if is_paired and len(values) == len(base):
            pairs = draw(list(zip(values, base, strict=True)), k=len(base))
            sample, base_sample = zip(*pairs, strict=True)
        else:
            sample, base_sample = tuple(draw(values, k=len(values))), tuple(draw(base, k=len(base)))
        ratios.append(statistics.median(sample) / statistics.median(base_sample))
    low, *_, high = statistics.quantiles(ratios, n=20)
    return [round(low, 2), round(high, 2)]


def save(table: Table, busy: float) -> None:
    """Write a table into both files, among the results of earlier runs."""
    earlier_results = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else {}
    results = merged(earlier_results, table, busy)
    host.write_atomically(RESULTS, json.dumps(results, indent=1, ensure_ascii=False) + "\n")
    host.write_atomically(DOCUMENT, markdown(results))


def markdown(results: Mapping[str, Any]) -> str:
    """The text of docs/bench.md, for results as `merged` returns them."""
    lines = [
        "# Measured",
        "",
        "nodeagent sets up machines that know only their spec. For comparison, a hand-tuned script "
        "makes the same Swarm and Consul cluster; it knows every address beforehand, checks "
        "nothing and repairs nothing. All machines are containers that share "
        f"{os.cpu_count()} processors, so times on yours will differ.",
        "",
        *summary(results),
        "",
        "`make bench` writes this page, and [the same as JSON](bench.json). In the tables below, a "
        "cell has the median, with the lowest and highest value in brackets. It goes on with the "
        "ratio to the column in italics, and for repeated trials with that ratio's 90% confidence "
        "interval, from bootstrap resampling. The load is how many other programs were competing "
        "for the processors before a measurement. It affects times most, and counts hardly at all.",
    ]
    for title, table in results.items():
        rows = table["rows"]
        columns = list(dict.fromkeys(column for row in rows.values() for column in row))
        headings = [f"*{column}*" if column == table["base"] else column for column in columns]
        lines += ["", f"## {title}", "", table["about"], ""]
        lines += [f"| | {' | '.join(headings)} |", "|---|" + "---|" * len(columns)]
        for name, row in rows.items():
            cells = [cell(row.get(column), column == table["base"]) for column in columns]
            lines.append(f"| {name} | {' | '.join(cells)} |")
        cell_results = [result for row in rows.values() for result in row.values()]
        days = sorted({result["when"] for result in cell_results})
        loads = sorted({result["busy"] for result in cell_results})
        lines += ["", f"Measured {' and '.join(days)}, load before: {', '.join(map(str, loads))}."]
    return "\n".join(lines) + "\n" + CAMPAIGN_FIGURES


def summary(results: Mapping[str, Any]) -> list[str]:
    """The lines of the first table, which has the medians of those of SUMMARY that are measured."""
    lines = ["| | nodeagent | a script |", "|---|---|---|"]
    for words, unit, title, row in SUMMARY:
        columns = results.get(title, {}).get("rows", {}).get(row, {})
        if "nodeagent" not in columns:
            continue
        script = columns.get(SECURED_SCRIPT) or columns.get(BARE_SCRIPT)
        scripts_cell = f"{script['median']:.2g} {unit}" if script else ""
        lines.append(f"| {words} | {columns['nodeagent']['median']:.2g} {unit} | {scripts_cell} |")
    return lines


def _number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"


def cell(result: Mapping[str, Any] | None, is_base: bool) -> str:
    """The text of a cell, as `markdown` describes it; "" for one that was never measured."""
    if result is None:
        return ""
    median, least, most = (_number(result[key]) for key in ("median", "least", "most"))
    spread = f" ({least} to {most})" if least != most else ""
    ratio = "" if is_base or result["ratio"] is None else f", {result['ratio']:.2g} times"
    if ratio and result.get("ratios") and result["values"] > 1:
        ratio += " ({:.2g} to {:.2g})".format(*result["ratios"])
    return f"{median}{spread}{ratio}"
