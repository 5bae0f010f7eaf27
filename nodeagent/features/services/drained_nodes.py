"""The nodes that somebody has drained or paused in the Swarm, and since when.

Only managers see that, and the Swarm keeps no time of it. So they write it into the cluster's
record in Consul, where `diagnose` finds it on every node.
"""

from __future__ import annotations

import json

from nodeagent.machine import json_text
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.steps.records.drain_records import ASKED, Hold, owners_availability
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Turn

Record = dict[str, tuple[str, float]]  # by a node's name: drain | pause, and since when


def parse(text: str) -> Record:
    """Read the record; anything else is an empty one, and is written anew."""
    try:
        rows = json_text.parse(text or "{}").items()
        return {node: (str(how), json_text.time_of(since)) for node, (how, since) in rows}
    except (ValueError, TypeError, AttributeError):
        return {}


def settle(host: Host, keys: Keys) -> None:
    """Keep the record as the Swarm is; raises HostError where this is no manager.

    A node that the servers have drained, to be updated or because it goes, is left out.
    """
    entry = host.consul.get(keys.set_aside).get(keys.set_aside, ABSENT)
    before = parse(entry.value)
    record: Record = {}
    for node in host.engine.swarm_nodes():
        if node.availability == "active" or node.state != "ready":
            continue
        hold = Hold.of(node)
        if hold is not None and hold.why != ASKED and owners_availability(node) == "active":
            continue
        known = before.get(node.name)
        if known is not None and known[0] == node.availability:
            record[node.name] = known
        elif not _is_drained_by_us(host, keys, node.name):
            record[node.name] = (node.availability, host.clock.now())
    text = json.dumps(record, sort_keys=True)
    if text != (entry.value or "{}"):
        host.consul.transact(Op("cas", keys.set_aside, text, index=entry.index))


def _is_drained_by_us(host: Host, keys: Keys, node: str) -> bool:
    entries = host.consul.get(keys.update_turn, keys.leaving(node))
    turn = Turn.parse(entries.get(keys.update_turn, ABSENT).value)
    is_updated = turn.node == node and bool(turn.phase) and turn.availability == "active"
    return is_updated or keys.leaving(node) in entries
