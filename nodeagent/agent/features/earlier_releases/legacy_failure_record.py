"""Reads the record of failing services that servers of release 0.2.0 write."""

from __future__ import annotations

from nodeagent.core import json_text


def parse_legacy_record(text: str) -> tuple[list[tuple[str, str, str]], dict[str, str]]:
    """Read `KvKeys.unschedulable_tasks`, which servers of 0.2.0 write; damaged counts as empty.

    Returns the node, service and error of each task that has left a node and runs nowhere, and the
    names of services with rejected tasks by their ids.
    """
    try:
        rows, names = json_text.parse(text)
        tasks = [(str(node), str(service), str(error)) for node, service, error, *_ in rows]
        return tasks, {id_: str(name) for id_, name in names.items()}
    except (ValueError, TypeError, AttributeError):
        return [], {}
