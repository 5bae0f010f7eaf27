"""Records which nodes an operator has drained or paused in the Swarm, and since when.

Only managers see that, and the Swarm does not store the time. So managers write it to Consul, where
`diagnose` can read it on every node.
"""

from __future__ import annotations

import json

from nodeagent.core import json_text
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.drain_records import MANUAL, Cordon, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot

DrainedNodes = dict[str, tuple[str, float]]  # by a node's name: drain | pause, and since when


def parse(text: str) -> DrainedNodes:
    """Read the record. A damaged one counts as empty, and is then written anew."""
    try:
        items = json_text.parse(text or "{}").items()
        return {
            node: (str(availability), json_text.valid_seconds(since))
            for node, (availability, since) in items
        }
    except (ValueError, TypeError, AttributeError):
        return {}


def publish(host: Host, keys: KvKeys) -> None:
    """Update the record from the Swarm; raises HostError if this node is not a manager.

    A node that the servers have drained, for an update or because it leaves, is left out.
    """
    entry = host.consul.get(keys.drained_nodes).get(keys.drained_nodes, ABSENT)
    before = parse(entry.value)
    record: DrainedNodes = {}
    for node in host.engine.swarm_nodes():
        if node.availability == "active" or node.state != "ready":
            continue
        cordon = Cordon.from_node(node)
        if (
            cordon is not None
            and cordon.reason != MANUAL
            and availability_without_cordon(node) == "active"
        ):
            continue
        known = before.get(node.name)
        if known is not None and known[0] == node.availability:
            record[node.name] = known
        elif not _is_drained_by_us(host, keys, node.name):
            record[node.name] = (node.availability, host.clock.now())
    text = json.dumps(record, sort_keys=True)
    if text != (entry.value or "{}"):
        host.consul.transact(Op("cas", keys.drained_nodes, text, index=entry.index))


def _is_drained_by_us(host: Host, keys: KvKeys, node: str) -> bool:
    """Whether the servers have drained this node, for its update or because it leaves."""
    entries = host.consul.get(keys.update_slot, keys.leaving(node))
    update_slot = UpdateSlot.parse(entries.get(keys.update_slot, ABSENT).value)
    is_updated = (
        update_slot.node == node
        and bool(update_slot.phase)
        and update_slot.availability == "active"
    )
    return is_updated or keys.leaving(node) in entries
