"""The table of measured values, which is stored in docs/bench.json and docs/benchmarks.md."""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

from tests.lab.bench import targets
from tests.lab.clusters import cluster
from tests.lab.rig import host

RESULTS = cluster.PROJECT / "docs/bench.json"
DOCUMENT = cluster.PROJECT / "docs/benchmarks.md"
#: From this heading on, the page has figures that tests print, which are copied there by hand.
CAMPAIGNS_HEADING = "## Measured by campaigns"
WAITS = "Command run times"  # how the titles of the first tables begin

INTRODUCTION = """# Benchmarks

All machines in these measurements are containers that share the processors of one computer, so \
the times on your machines will differ. Each cell shows the median, with the lowest and highest \
values in brackets. `make bench` generates this page, and [a JSON file with every \
value](bench.json).

```console
sudo make bench                                # everything, in about 40 minutes
sudo make bench PARTS=waits DELAY=50 ROUNDS=3  # one table; other parts: memory, rest, thousand
```

In the first two sections, four machines without Docker become three managers and a worker, using \
packages from a local mirror. nodeagent is compared with a script that runs `ssh` in parallel, and \
with an Ansible playbook of eight tasks. Both of these create a bare Swarm, without Consul, a \
firewall or backups.

The network delay applies only between the machines and the computer that runs the commands. One \
server already has Consul's image. No services are running, and each short command is run five \
times. Processor time is the total for that computer and all machines.
"""


@dataclass
class Table:
    """Measured values by row and column, with the texts around them in docs/benchmarks.md."""

    title: str
    about: str
    conditions: str = ""  # when and on what it was measured
    rows: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)  # why values are missing

    def add(self, row: str, column: str, *values: float) -> None:
        """Add values to those of a cell, and print them."""
        cell_values = self.rows.setdefault(row, {}).setdefault(column, [])
        cell_values += [round(value, 3) for value in values]
        print(f"  {row}, {column}: {', '.join(f'{value:.4g}' for value in values)}", flush=True)


def load() -> list[Table]:
    return [Table(**fields) for fields in json.loads(RESULTS.read_text("utf-8"))]


def with_table(tables: Sequence[Table], table: Table) -> list[Table]:
    """Return the tables with this one in place of its earlier self, and the waits first.

    No value of the earlier table stays, since times of two runs cannot be compared.
    """
    by_title = {each.title: each for each in (*tables, table)}
    return sorted(by_title.values(), key=lambda each: not each.title.startswith(WAITS))


def save(tables: Sequence[Table]) -> None:
    """Write both files."""
    as_json = json.dumps([asdict(table) for table in tables], indent=1, ensure_ascii=False)
    host.write_atomically(RESULTS, as_json + "\n")
    host.write_atomically(DOCUMENT, page(tables))


def page(tables: Sequence[Table]) -> str:
    """The text of docs/benchmarks.md with these tables."""
    _, heading, figures = DOCUMENT.read_text("utf-8").partition(CAMPAIGNS_HEADING)
    return "\n".join([INTRODUCTION, *map(section, tables), heading + figures])


def section(table: Table) -> str:
    """A table in Markdown, with its heading and the targets that concern it."""
    rows = {name: row for name, row in table.rows.items() if row}
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    lines = [f"## {table.title}", "", f"{table.about} {table.conditions}", ""]
    lines += [f"| | {' | '.join(columns)} |", "|---|" + "--:|" * len(columns)]
    for name, row in rows.items():
        lines.append(f"| {name} | {' | '.join(_cell(row, column) for column in columns)} |")
    if target_lines := targets.markdown_lines(rows):
        lines += ["", *target_lines]
    for failure in table.failures:
        lines += ["", f"A turn failed. {failure}"]
    return "\n".join(lines) + "\n"


def _cell(row: Mapping[str, Sequence[float]], column: str) -> str:
    values = row.get(column)
    if not values:
        return ""
    median, least, most = map(_number, (statistics.median(values), min(values), max(values)))
    return median if least == most else f"{median} ({least} to {most})"


def _number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"
