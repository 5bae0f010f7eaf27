"""The command `ps`: list the services. `laptop/applications/ps.py` collects the rows."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from nodeagent.commands.cluster_argument import add_found_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line, one_line_each, shell_command
from nodeagent.core.errors import Exit
from nodeagent.core.quantities import format_duration
from nodeagent.core.tables import table_lines
from nodeagent.core.wrap_text import columns

if TYPE_CHECKING:
    from nodeagent.laptop.applications.ps import Overview, PortRow, ServiceRow, TaskRow, VolumeRow
    from nodeagent.laptop.applications.usage import Usage

SERVICE_TITLES = ("SERVICE", "STATE", "TASKS", "RESTARTS", "AGE", "NODES", "PORTS", "IMAGE")
TASK_TITLES = ("TASK", "ID", "STATE", "SINCE", "NODE", "IMAGE")
VOLUME_TITLES = ("VOLUME", "NODE", "LAST BACKUP")
MAX_NODES = 2  # that are named in a row; more are counted
#: The remark on a volume in each state that needs one.
VOLUME_REMARKS = {
    "restoring": "it is being moved or restored",
    "lost": "its node was removed or replaced",
    "deleted": "it was deleted while a service needed it",
    "down": "its node is down",
    "shared": "it is on shared storage, and is not backed up",
    "disposable": "it is disposable, and is not backed up",
}

Row = tuple[Sequence[str], str]  # the cells, and a remark below them


def add_to(commands: Any) -> None:
    parser = add_command(commands, "ps", run, example="nodeagent ps demo shop")
    add_found_cluster_argument(parser)
    about = "list only this stack or service, with its tasks and volumes"
    parser.add_argument("name", nargs="?", metavar="STACK|SERVICE", help=about)
    parser.add_argument("--json", action="store_true", help="print JSON")
    about = "show how much of the processors, memory and disks is in use, beside the limits"
    parser.add_argument("--usage", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 whatever the services' states are, or 6 if something could not be read."""
    cluster = open_cluster(arguments.directory)
    from nodeagent.commands.messages import say, say_on_stderr
    from nodeagent.core.json_records import to_json
    from nodeagent.laptop.applications.ps import read_overview

    directory = cluster.directory.path
    if arguments.usage:
        from nodeagent.laptop.applications.usage import read_usage

        overview, usage = read_usage(cluster, arguments.name)
    else:
        overview, usage = read_overview(cluster, arguments.name), None
    if arguments.json:
        listed = to_json(overview) | ({"usage": to_json(usage)} if usage else {})
        print(json.dumps(one_line_each(listed), indent=2))
    elif not (overview.services or usage):
        deploy = shell_command("nodeagent", "deploy", directory, "FILE")
        say(advise("Nothing is deployed. To deploy a stack, run:", deploy))
    else:
        tables = _usage_tables(overview, usage) if usage else _tables(overview)
        print("\n\n".join("\n".join(table) for table in tables))
        for stack in overview.mixed_stacks:
            say(advise(f"\nThe {stack!s}. Deploy it again to finish that release."))
            if command := stack.rollback_command(str(directory)):
                say(advise(f"To return to release {stack.last_up} instead:", command))
        if failing := [each.name for each in overview.services if _needs_diagnosis(each)]:
            diagnose = shell_command("nodeagent", "diagnose", directory, failing[0])
            say(advise("\nTo see why, run:", diagnose))
    if overview.volumes_error:
        say_on_stderr(f"nodeagent: {overview.volumes_error}")
        return Exit.WAITING
    return Exit.WAITING if usage and any(node.error for node in usage.nodes.values()) else Exit.OK


def _needs_diagnosis(service: ServiceRow) -> bool:
    is_restarting = service.state == "starting" and service.restarts > 0
    return service.state in ("failing", "failed") or is_restarting


def _tables(overview: Overview) -> Iterator[list[str]]:
    rows = [_service_row(each, overview.now) for each in overview.services]
    has_restarts = any(each.restarts for each in overview.services)
    yield _table(SERVICE_TITLES, rows, optional=["AGE"] if has_restarts else ["RESTARTS", "AGE"])
    if overview.tasks:
        rows = [_task_row(each, overview.now) for each in overview.tasks]
        yield _table(TASK_TITLES, rows, optional=["IMAGE"] * (not overview.mixed_stacks))
    if overview.volumes:
        yield _table(VOLUME_TITLES, [_volume_row(each, overview) for each in overview.volumes])


def _usage_tables(overview: Overview, usage: Usage) -> list[list[str]]:
    from nodeagent.laptop.applications.usage_tables import size_cell, usage_tables

    volumes: list[Row] = []
    for each in overview.volumes:
        cells, remark = _volume_row(each, overview)
        volumes.append(((*cells, size_cell(each.size_bytes)), remark))
    tables = [*usage_tables(overview, usage), ((*VOLUME_TITLES, "SIZE"), volumes)]
    return [_table(titles, rows) for titles, rows in tables if rows]


def _table(titles: Sequence[str], rows: Sequence[Row], optional: Sequence[str] = ()) -> list[str]:
    """On a terminal, the `optional` columns are left out in turn while a row needs two lines."""
    cells = [[one_line(cell) or "-" for cell in row] for row, _ in rows]
    if (
        optional
        and sys.stdout.isatty()
        and len(table_lines(titles, cells, columns())) > len(rows) + 1
    ):
        at = titles.index(optional[0])
        rows = [([*row[:at], *row[at + 1 :]], remark) for row, remark in rows]
        return _table([*titles[:at], *titles[at + 1 :]], rows, optional[1:])
    return table_lines(titles, cells, columns(), notes=[remark for _, remark in rows])


def _service_row(service: ServiceRow, now: float) -> Row:
    nodes = service.nodes
    cells = (
        service.name,
        service.state,
        service.task_count,
        str(service.restarts),
        _age(service.created_at, now),
        ",".join(nodes) if len(nodes) <= MAX_NODES else f"{len(nodes)} nodes",
        " ".join(map(_port, service.ports)),
        _short_image(service.image),
    )
    return cells, service.reason


def _task_row(task: TaskRow, now: float) -> Row:
    since = _age(task.updated_at, now)
    cells = (task.name, task.id[:12], task.state, since, task.node, _short_image(task.image))
    return cells, task.error


def _volume_row(volume: VolumeRow, overview: Overview) -> Row:
    backup = "unknown" if overview.volumes_error else "none"
    if volume.last_backup_at is not None:
        backup = f"{_age(volume.last_backup_at, overview.now)} ago"
    return (volume.name, volume.node, backup), VOLUME_REMARKS.get(volume.state, "")


def _age(at: float, now: float) -> str:
    return format_duration(max(now - at, 0.0))


def _port(port: PortRow) -> str:
    """Return a port as a Compose file has it."""
    numbers = f"{port.published or '*'}:{port.target}"
    return numbers if port.protocol == "tcp" else f"{numbers}/{port.protocol}"


def _short_image(image: str) -> str:
    """Return `shop:1.1` for `example.com/team/shop:1.1@sha256:…`; without a tag, `shop@9f86…`."""
    reference, _, digest = image.partition("@")
    name = reference.rpartition("/")[2]
    return name if ":" in name or not digest else f"{name}@{digest.partition(':')[2][:12]}"
