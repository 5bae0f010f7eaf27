"""Builds the lists of `nodeagent changes`: this node's changes, or those that nodes published."""

from __future__ import annotations

from nodeagent.core.errors import UsageError
from nodeagent.diagnose.baseline import changes_as_json, choose_baseline, digest_for_peers
from nodeagent.diagnose.baseline.changes_as_json import ReportedChange
from nodeagent.diagnose.collect import Context
from nodeagent.machine.model import short_hostname
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.node_changes import (
    ListedChange,
    NodeChanges,
)


def local_changes(context: Context, since: float | None) -> NodeChanges:
    """Return how this node differs from its baseline or a peer's, or its changes since a time."""
    history = context.cached(choose_baseline.load_history)
    baseline = context.cached(choose_baseline.find_baseline)
    node = short_hostname(context.probes.hostname())
    result = NodeChanges(
        node=node, compared_with="well", sibling="", since=baseline.at, changes=[], left_out=0
    )
    listed: list[ReportedChange] = []
    if baseline.peer and (context.comparison.peer or not since):
        result.update({"compared_with": "sibling", "sibling": baseline.peer})
        listed = choose_baseline.CHANGES.read(context)["since"]
    elif history.latest:
        current = context.cached(choose_baseline.current_snapshot)
        if since or not baseline.at:
            result.update({"compared_with": "time", "since": max(since or 0, history.first_at)})
        if result["compared_with"] == "well":
            listed = changes_as_json.changes_since(history, baseline.at, current)
        else:
            listed = [
                each
                for each in changes_as_json.recorded_changes(history)
                if each["at"] >= result["since"]
            ]
            listed += changes_as_json.changes_since(history, history.next_snapshot_time(0), current)
    result["changes"] = [{"at": each["at"], "sentence": each["sentence"]} for each in listed]
    return result


def cluster_changes(context: Context, host: Host, since: float | None) -> list[NodeChanges]:
    """Return the last changes of each node; raises UsageError on a worker that cannot read them."""
    spec = context.load_spec()
    if spec.is_secured and not spec.is_server:
        raise UsageError("only a server can read other nodes' changes: run it on one")
    keys = KvKeys(spec.key_prefix)
    nodes = []
    for key, entry in sorted(host.consul.get(f"{spec.key_prefix}nodes/").items()):
        node = key.split("/")[-2]  # a node can write only below its own name
        if key != keys.changes(node):
            continue
        count, last = digest_for_peers.parse_changes(entry.value)
        listed = [ListedChange(at=at, sentence=text) for at, text in last if at >= (since or 0)]
        left_out = max(count - len(last), 0) if len(listed) == len(last) else 0
        nodes.append(
            NodeChanges(
                node=node,
                compared_with="told",
                sibling="",
                since=since or 0,
                changes=listed,
                left_out=left_out,
            )
        )
    return nodes
