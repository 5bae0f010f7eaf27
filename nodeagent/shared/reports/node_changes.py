"""The changes of a node, as `nodeagent changes` prints them: as text, and as JSON."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core.quantities import format_time

TIME_COLUMNS = 16


class ListedChange(TypedDict):
    """One change."""

    at: float  # in s since 1970, when it was made or else first seen; 0: first seen now
    sentence: str


class NodeChanges(TypedDict):
    """The changes of one node; docs/changes.schema.json describes the keys."""

    node: str
    compared_with: str  # well | time | sibling | told
    sibling: str
    since: float  # 0: there is nothing to compare with
    changes: list[ListedChange]
    left_out: int  # the number of older changes, which only the node itself stores


def format_lines(nodes: list[NodeChanges]) -> Iterator[str]:
    """Yield a heading for each node, and a line for each change, the oldest first."""
    if not nodes:
        yield "no node has published its changes yet"
    for position, node in enumerate(nodes):
        count = len(node["changes"])
        count_text = {0: "no changes", 1: "1 change"}.get(count, f"{count} changes")
        since = format_time(node["since"])
        against = {
            "well": f"since it was last seen healthy, {since}",
            "time": f"since {since}",
            "sibling": f"compared with {node['sibling']} when it was healthy, {since}",
            "told": "in its last snapshots",
        }
        if position:
            yield ""
        yield f"{node['node']}: {count_text} {against[node['compared_with']]}"
        if node["left_out"]:
            yield f"  {node['left_out']} older changes; on that node: nodeagent changes --since 6w"
        for row in node["changes"]:
            when = time.strftime("%b %d %H:%M", time.gmtime(row["at"])) if row["at"] else ""
            yield f"  {when:{TIME_COLUMNS - 2}}{row['sentence']}"
