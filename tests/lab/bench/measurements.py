"""The table of measured values, which is stored in docs/bench.json and docs/benchmarks.md."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from tests.lab.bench import page_tables
from tests.lab.clusters import cluster
from tests.lab.rig import host

RESULTS = cluster.PROJECT / "docs/bench.json"
DOCUMENT = cluster.PROJECT / "docs/benchmarks.md"
#: How the titles of the first tables begin.
DAILY, EDITS, WAITS = "Daily commands", "From an edit to an answer", "Bootstrap and push"
RELEASES = "A release beside Compose"
OVER = " ÷ "  # in the title of a column with ratios

_NEAR, _FAR = "without delay", "with 50 ms of delay"
_SMALL, _LARGE = f"{DAILY}, small cluster", f"{DAILY}, large cluster"
_RELEASE = [f"{RELEASES}, time", f"{RELEASES}, outage"]
_MEMORY = ["Memory of a node", "An agent at rest"]
#: The page's tables. Each heading has the measured tables and the column that it shows.
SHOWN = {
    "release": {"Compose": (_RELEASE, "Compose"), "nodeagent": (_RELEASE, "nodeagent")},
    "daily": {
        "Docker, s": ([f"{_SMALL}, {_FAR}"], "Docker"),
        "nodeagent, s": ([f"{_SMALL}, {_FAR}"], "next"),
        "ratio": ([f"{_SMALL}, {_FAR}"], f"next{OVER}Docker"),
        "without delay": ([f"{_SMALL}, {_NEAR}"], f"next{OVER}Docker"),
        "large cluster": ([f"{_LARGE}, {_FAR}"], f"next{OVER}Docker"),
    },
    "edit": {
        "Docker": ([f"{EDITS}, {_NEAR}"], "Docker"),
        "nodeagent": ([f"{EDITS}, {_NEAR}"], "nodeagent"),
        "ratio": ([f"{EDITS}, {_NEAR}"], f"nodeagent{OVER}Docker"),
        "ratio with 50 ms of delay": ([f"{EDITS}, {_FAR}"], f"nodeagent{OVER}Docker"),
    },
    "waits": {each: ([f"{WAITS}, {_FAR}"], each) for each in ("script", "Ansible", "nodeagent")},
    "memory": {"nodeagent": (_MEMORY, "nodeagent")},
    "thousand": {
        f"{count} workers": (["Three servers and many workers"], f"{count} workers")
        for count in (10, 100, 1000)
    },
}


@dataclass
class Table:
    """Measured values by row and column, with what they mean."""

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

    def add_ratios(self, row: str, pairs: Iterable[tuple[str, str]]) -> None:
        """Divide the medians of each pair of columns in which the row has values."""
        cells = self.rows[row]
        for column, other in pairs:
            if cells.get(column) and any(cells.get(other, ())):
                ratio = statistics.median(cells[column]) / statistics.median(cells[other])
                cells[f"{column}{OVER}{other}"] = [round(ratio, 2)]


def link_name(round_trip_ms: int) -> str:
    return f"with {round_trip_ms} ms of delay" if round_trip_ms else "without delay"


def load() -> list[Table]:
    return [Table(**fields) for fields in json.loads(RESULTS.read_text("utf-8"))]


def with_table(tables: Sequence[Table], table: Table) -> list[Table]:
    """Return the tables with this one in place of its earlier self.

    No value of the earlier table stays, since times of two runs cannot be compared.
    """
    return list({each.title: each for each in (*tables, table)}.values())


def save(tables: Sequence[Table]) -> None:
    """Write both files."""
    as_json = json.dumps([asdict(table) for table in tables], indent=1, ensure_ascii=False)
    host.write_atomically(RESULTS, as_json + "\n")
    host.write_atomically(DOCUMENT, page(tables))


def page(tables: Sequence[Table]) -> str:
    """The text of docs/benchmarks.md with these tables."""
    text = DOCUMENT.read_text("utf-8")
    for name, columns in SHOWN.items():
        rows: dict[str, dict[str, str]] = {}
        commits: dict[str, None] = {}
        for heading, (titles, column) in columns.items():
            for table in (each for each in tables if each.title in titles):
                commits.update(dict.fromkeys(re.findall(r"commit (\w+)", table.conditions)))
                for title, row in table.rows.items():
                    if row.get(column):
                        median = _number(statistics.median(row[column]))
                        rows.setdefault(title, {})[heading] = median
        cells = [[title, *(row.get(each, "") for each in columns)] for title, row in rows.items()]
        shown = page_tables.markdown(["", *columns], cells, "--:")
        if commits:
            shown += f"\n\nMeasured with commit {' and '.join(commits)}."
        text = page_tables.replaced(text, name, shown)
    return text


def section(table: Table) -> str:
    """A table with all its columns, and its heading."""
    rows = {name: row for name, row in table.rows.items() if row}
    titles = dict.fromkeys(column for row in rows.values() for column in row)
    columns = [title for title in titles if any(row.get(title) for row in rows.values())]
    columns.sort(key=lambda title: OVER in title)
    lines = [f"## {table.title}", "", f"{table.about} {table.conditions}", ""]
    lines += [f"| | {' | '.join(columns)} |", "|---|" + "--:|" * len(columns)]
    for name, row in rows.items():
        lines.append(f"| {name} | {' | '.join(_cell(row, column) for column in columns)} |")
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
