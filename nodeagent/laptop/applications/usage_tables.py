"""The tables of `ps --usage`, as titles and rows. Each row has its cells and a remark."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.core.quantities import format_size
from nodeagent.laptop.applications.ps import Overview
from nodeagent.laptop.applications.usage import TaskUsage, Usage
from nodeagent.laptop.applications.usage_on_node import Space

UNKNOWN = "unknown"
USAGE_TITLES = ("CPU", "LIMIT", "MEMORY", "LIMIT")

Table = tuple[Sequence[str], Sequence[tuple[Sequence[str], str]]]


def usage_tables(overview: Overview, usage: Usage) -> Iterator[Table]:
    services = []
    for each in overview.services:
        cells = (each.name, each.state, each.task_count, *_cells(usage.services.get(each.name)))
        services.append((cells, each.reason))
    yield ("SERVICE", "STATE", "TASKS", *USAGE_TITLES), services
    tasks = [
        ((each.name, each.state, each.node, *_cells(usage.tasks[each.id])), each.error)
        for each in overview.tasks
        if each.id in usage.tasks
    ]
    yield ("TASK", "STATE", "NODE", *USAGE_TITLES), tasks
    nodes = [
        ((name, _space(node.memory), _space(node.disk)), node.error)
        for name, node in usage.nodes.items()
    ]
    yield ("NODE", "MEMORY", "DISK"), nodes


def size_cell(size_bytes: int | None) -> str:
    return UNKNOWN if size_bytes is None else format_size(size_bytes)


def _cells(usage: TaskUsage | None) -> Sequence[str]:
    if usage is None:
        return [""] * len(USAGE_TITLES)
    return (
        UNKNOWN if usage.cpus is None else f"{usage.cpus:.1%}",
        f"{usage.cpu_limit * 100:g}%" if usage.cpu_limit else "",
        size_cell(usage.memory_bytes),
        format_size(usage.memory_limit_bytes) if usage.memory_limit_bytes else "",
    )


def _space(space: Space | None) -> str:
    if space is None or space.total_bytes <= 0:
        return UNKNOWN
    used, total = space.used_bytes, space.total_bytes
    return f"{format_size(used)} of {format_size(total)} ({used / total:.0%})"
