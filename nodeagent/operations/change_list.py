"""What `nodeagent changes` lists: of this node what differs now, of others what they have told."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.diagnose.baseline import change_report, peer_baseline
from nodeagent.diagnose.baseline.change_report import Change
from nodeagent.diagnose.baseline.describe_change import date
from nodeagent.diagnose.facts import Context, baseline_diff
from nodeagent.errors import UsageError
from nodeagent.machine.model import short_name
from nodeagent.machine.protocols import Host
from nodeagent.steps.records.kv_keys import Keys

TIME_COLUMNS = 16


class Row(TypedDict):
    """One change."""

    at: float  # in s since 1970, when it was made or else first seen; 0: only now
    sentence: str


class NodeChanges(TypedDict):
    """Those of one node; docs/changes.schema.json has the keys."""

    node: str
    compared_with: str  # well | time | sibling | told
    sibling: str
    since: float  # 0: there is nothing to compare with
    changes: list[Row]
    left_out: int  # older ones, which only the node itself has


def of_this_node(context: Context, since: float | None) -> NodeChanges:
    """Return what differs from when it was last well, from a sibling, or from a time."""
    album = context.once(baseline_diff.kept_album)
    well = context.once(baseline_diff.well)
    node = short_name(context.probes.hostname())
    found = NodeChanges(
        node=node, compared_with="well", sibling="", since=well.at, changes=[], left_out=0
    )
    listed: list[Change] = []
    if well.sibling and (context.comparison.sibling or not since):
        found.update({"compared_with": "sibling", "sibling": well.sibling})
        listed = baseline_diff.CHANGES.read(context)["since"]
    elif album.latest:
        now = context.once(baseline_diff.picture_now)
        if since or not well.at:
            found.update({"compared_with": "time", "since": max(since or 0, album.first_at)})
        if found["compared_with"] == "well":
            listed = change_report.since(album, well.at, now)
        else:
            listed = [each for each in change_report.kept(album) if each["at"] >= found["since"]]
            listed += change_report.since(album, album.next_time(0), now)
    found["changes"] = [{"at": each["at"], "sentence": each["sentence"]} for each in listed]
    return found


def of_cluster(context: Context, host: Host, since: float | None) -> list[NodeChanges]:
    """Return the last changes of each node; raises UsageError on a worker that cannot read them."""
    spec = context.load_spec()
    if spec.is_secured and not spec.is_server:
        raise UsageError("only a server can read other nodes' changes: run it on one")
    keys = Keys(spec.key_prefix)
    nodes = []
    for key, entry in sorted(host.consul.get(f"{spec.key_prefix}nodes/").items()):
        node = key.split("/")[-2]  # a node can write below its own name alone
        if key != keys.changes(node):
            continue
        count, last = peer_baseline.parse_changes(entry.value)
        rows = [Row(at=at, sentence=sentence) for at, sentence in last if at >= (since or 0)]
        left_out = max(count - len(last), 0) if len(rows) == len(last) else 0
        nodes.append(
            NodeChanges(
                node=node,
                compared_with="told",
                sibling="",
                since=since or 0,
                changes=rows,
                left_out=left_out,
            )
        )
    return nodes


def lines(nodes: list[NodeChanges]) -> Iterator[str]:
    """Yield a heading for each node, and a line for each change, the oldest first."""
    if not nodes:
        yield "no node has told of its changes yet"
    for position, node in enumerate(nodes):
        count = len(node["changes"])
        what = {0: "no changes", 1: "1 change"}.get(count, f"{count} changes")
        against = {
            "well": f"since it was last seen well, {date(node['since'])}",
            "time": f"since {date(node['since'])}",
            "sibling": f"against {node['sibling']}, which is well",
            "told": "in its last pictures",
        }
        if position:
            yield ""
        yield f"{node['node']}: {what} {against[node['compared_with']]}"
        if node["left_out"]:
            yield f"  {node['left_out']} older ones: there, nodeagent changes --since 6w"
        for row in node["changes"]:
            when = time.strftime("%b %d %H:%M", time.gmtime(row["at"])) if row["at"] else ""
            yield f"  {when:{TIME_COLUMNS - 2}}{row['sentence']}"
