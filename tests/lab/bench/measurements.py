"""The table of measured values, which is stored in docs/bench.json and docs/benchmarks.md."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from tests.lab.clusters import cluster
from tests.lab.rig import host

RESULTS = cluster.PROJECT / "docs/bench.json"
DOCUMENT = cluster.PROJECT / "docs/benchmarks.md"
#: From this heading on, the page has figures that tests print, which are copied there by hand.
CAMPAIGNS_HEADING = "## Measured by campaigns"
#: How the titles of the first tables begin.
DAILY, EDITS, WAITS = "Daily commands", "From an edit to an answer", "Bootstrap and push"
RELEASES = "A release beside Compose"
OVER = " ÷ "  # in the title of a column with ratios

INTRODUCTION = """# Benchmarks

All machines in these measurements are containers that share the processors of one computer, so \
the times on your machines will differ. A network delay applies only between the machines and the \
computer that runs the commands. Each cell shows the median, with the lowest and highest values in \
brackets. `make bench` generates this page, and [a JSON file with every value](bench.json).

Memory is given as RSS, or as Pss, which is lower because it divides shared pages among processes.

```console
sudo make bench                                # everything, in about an hour
sudo make bench PARTS=daily                    # or edit, release, waits, memory, rest, thousand
sudo make bench PARTS=daily ROWS="ps logs" SIZES=small DELAY=50 ROUNDS=9
```
"""
#: The text above the tables whose titles begin with the key.
METHODS = {
    DAILY: """\
The programs take turns, and a time counts only if the command had its effect. Commands that \
change nothing are repeated for a few seconds, at most five times. The others run once.

| column | what is timed |
|---|---|
| Docker | Docker's client 29 and Compose 5 with `-H ssh://…`, and with ssh's default settings |
| a version | that release, on a cluster of its own that also runs it; like `first` or `next` |
| first | nodeagent, when it has no open SSH connection |
| next | nodeagent, directly after another of its commands |

Both releases are installed as by pipx. These are Docker's commands:

| nodeagent | Docker |
|---|---|
| `deploy`, `rollback` | `compose up --wait`, on one machine |
| `undeploy` | `compose down` |
| `ps` | `service ls`, or `service ps` for one service |
| `status` | `node ls` |
| `logs` | `service logs --timestamps` |
| `exec` | `service ps`, then `ssh NODE docker exec` |
| `tunnel` | `service ps`, then `ssh -L` to a published port |

The small cluster has three servers and a worker. Its stack has eight services, whose health \
checks pass after a second, and two more services write the logs. `deploy` watches new tasks for \
ten seconds before it [calls them up](service-failures.md#when-a-service-is-up), which Compose \
does not do, so those rows are repeated without that time.

The large cluster has the same machines, which cannot run thousands of containers. Each service of \
its stack has a volume, and only one has a replica. The other tasks belong to further services, \
and are pending, so `diagnose` reports a fault. Three tenths of them belong to one service with \
100 variables. The column `tenth` is for a tenth of the services, volumes, tasks and log lines. \
The nodes' processor time includes their background work.
""",
    EDITS: """\
One line of a large image changes, and a global service on three servers gets it, one node after \
another. `nodeagent deploy` takes turns with `docker build`, `docker push` and \
`docker stack deploy --detach=false`, which use Debian's `docker-registry` beside the nodes. Both \
begin without an open SSH connection. The changed layer has 3 kB. The laptop's Docker has \
containerd's store.

The service has a host port, so each node's old task stops first. That takes the Swarm over four \
seconds for each node, with either program. The service has no health check, so `deploy` ends ten \
seconds after the last task has started, and Docker's client after five.
""",
    RELEASES: """\
`nodeagent deploy` takes turns with `docker compose up --wait`, on one machine and with one file. \
The server needs a second to start, and its health check has Docker's default interval.

For the outages, eight servers are updated at once, and each gets four requests a second through a \
Caddy that does not retry. They differ in whether they have a health check, a volume that they \
write to, and a handler for SIGTERM.
""",
    WAITS: """\
Four machines without Docker become three managers and a worker, using packages from a local \
mirror. nodeagent is compared with a script that runs `ssh` in parallel, and with an Ansible \
playbook of eight tasks. Both of these create a bare Swarm, without Consul, a firewall or backups.

One server already has Consul's image, and no services are running. Processor time is the total \
for all machines and the computer that runs the commands.
""",
}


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
    """Return the tables with this one in place of its earlier self, in the order of METHODS.

    No value of the earlier table stays, since times of two runs cannot be compared.
    """
    by_title = {each.title: each for each in (*tables, table)}
    return sorted(
        by_title.values(), key=lambda each: [not each.title.startswith(key) for key in METHODS]
    )


def save(tables: Sequence[Table]) -> None:
    """Write both files."""
    as_json = json.dumps([asdict(table) for table in tables], indent=1, ensure_ascii=False)
    host.write_atomically(RESULTS, as_json + "\n")
    host.write_atomically(DOCUMENT, page(tables))


def page(tables: Sequence[Table]) -> str:
    """The text of docs/benchmarks.md with these tables."""
    _, heading, figures = DOCUMENT.read_text("utf-8").partition(CAMPAIGNS_HEADING)
    parts = [INTRODUCTION]
    for title, method in METHODS.items():
        parts.append(f"## {title}\n\n{method}")
        parts += [section(table, "###") for table in tables if table.title.startswith(title)]
    parts += [section(table) for table in tables if not table.title.startswith(tuple(METHODS))]
    return "\n".join([*parts, heading + figures])


def section(table: Table, level: str = "##") -> str:
    """A table in Markdown, with its heading."""
    rows = {name: row for name, row in table.rows.items() if row}
    titles = dict.fromkeys(column for row in rows.values() for column in row)
    columns = [title for title in titles if any(row.get(title) for row in rows.values())]
    columns.sort(key=lambda title: OVER in title)
    lines = [f"{level} {table.title}", "", f"{table.about} {table.conditions}", ""]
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
