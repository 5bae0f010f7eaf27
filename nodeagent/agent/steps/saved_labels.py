"""Saves each node's labels and availability, and restores them when it rejoins the Swarm.

A machine that leaves the Swarm and joins again is a new node there: active, and without labels.
Services that are pinned to a label would never run, and a drained machine would receive tasks. The
old entry may be gone by the time a server notices, so each server saves what it sees in Consul.

Every server does this, and all write the same value, by compare-and-set. Other releases read the
records too, and need all four fields.

The servers also tell a node when the Swarm has removed it, which its own Engine never reports: the
Engine keeps running as a worker, or waits for managers that no longer know it.

This module only plans the changes. The steps `members` and `swarm` call it with the state that they
have observed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import (
    ChangeSwarmNode,
    UpdateRecord,
)
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.drain_records import CORDON_LABEL, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class SavedLabels:
    """The labels and the availability that the owner has given a machine in the Swarm."""

    swarm_id: Annotated[str, json_records.Key("entry")]  # its node id in the Swarm
    # Its node id in Consul; new after a rebuild.
    machine_id: Annotated[str, json_records.Key("machine")]
    labels: Mapping[str, str]
    availability: str  # active | pause | drain

    @classmethod
    def from_node(cls, node: SwarmNode, machine_id: str) -> SavedLabels:
        """Return a node's settings without a cordon, which the step `drain` applies again."""
        return cls(
            swarm_id=node.id,
            machine_id=machine_id,
            labels={name: value for name, value in node.labels.items() if _is_inherited(name)},
            availability=availability_without_cordon(node),
        )

    @classmethod
    def default(cls, machine_id: str) -> SavedLabels:
        """Return the settings of a machine for which there is nothing to restore."""
        return cls(swarm_id="", machine_id=machine_id, labels={}, availability="active")

    @classmethod
    def parse(cls, entry: Entry) -> SavedLabels | None:
        """Return the record in a KV entry; None if it is missing or damaged."""
        return json_records.parse(cls, entry.value)

    @property
    def is_default(self) -> bool:
        """Whether these are the settings of a node that has just joined."""
        return not self.labels and self.availability == "active"


def _is_inherited(label: str) -> bool:
    """Whether a label is restored. A volume's label is not: the step `locations` sets that."""
    return label != CORDON_LABEL and not label.startswith(LOCATION_PREFIX)


def labels_key(spec: NodeSpec, node: str) -> str:
    """Return the record's key. Workers cannot write it, because labels decide what they receive."""
    return f"{spec.key_prefix}swarm/places/{node}"


def _write_record(spec: NodeSpec, node: str, settings: SavedLabels, entries: Entries) -> Change:
    """Save a node's settings, unless somebody has written the key since `entries` were read."""
    record_key = labels_key(spec, node)
    last_read = entries.get(record_key, ABSENT)
    return UpdateRecord(
        record_key,
        json_records.dump(settings),
        last_read.index,
        f"save the labels and the availability of {node}",
    )


def restore_and_save(
    spec: NodeSpec,
    entries: Entries,
    own: SwarmNode,
    machine_id: str,
    former: Sequence[SwarmNode],
) -> Iterator[Change]:
    """Restore a node's settings if it has rejoined, and save its current settings.

    `entries` are Consul's keys, `own` is the node in the Swarm under the id that it uses, and
    `former` are the unused entries of its name. `machine_id` is its node id in Consul.
    """
    node = own.name
    current = SavedLabels.from_node(own, machine_id)
    ids_left = _ids_left_on_purpose(spec, entries, node)
    if current.swarm_id in ids_left:  # `nodeagent leave` drains it, not the owner
        return
    recorded = _read_record(spec, entries, node)
    if recorded is not None and recorded.swarm_id == current.swarm_id:
        if recorded != current:
            yield _write_record(spec, node, current, entries)
        return

    # It has joined again, or is seen for the first time.
    previous = _previous_settings(recorded, machine_id, former)
    if previous.swarm_id in ids_left:
        previous = SavedLabels.default(machine_id)
    # Settings that the owner has made since then are newer, and are kept.
    restored_labels = {}
    for name, value in previous.labels.items():
        if name not in current.labels and _is_inherited(name):
            restored_labels[name] = value
    availability = current.availability
    if availability == "active":
        availability = previous.availability
    labels = {**restored_labels, **current.labels}
    restored = replace(current, labels=labels, availability=availability)
    if restored != current:
        yield ChangeSwarmNode(
            own.id,
            f"give {node}, which has joined the Swarm again, its labels and availability back",
            availability=availability if availability != current.availability else "",
            labels=restored_labels,
            is_forced=True,  # if it was drained, the owner drained it
        )
    if recorded is not None or not restored.is_default:
        yield _write_record(spec, node, restored, entries)


def save_before_removal(
    spec: NodeSpec, entries: Entries, former: SwarmNode, machine_id: str
) -> Iterator[Change]:
    """Save the settings of a Swarm entry that is about to be removed, unless they are saved."""
    if former.id in _ids_left_on_purpose(spec, entries, former.name):
        return
    recorded = _read_record(spec, entries, former.name)
    if recorded is None:
        last = SavedLabels.from_node(former, machine_id)
        if not last.is_default:
            yield _write_record(spec, former.name, last, entries)
    elif recorded.swarm_id == former.id:  # else the record is of a newer entry
        last = SavedLabels.from_node(former, recorded.machine_id)
        if last != recorded:
            yield _write_record(spec, former.name, last, entries)


def _read_record(spec: NodeSpec, entries: Entries, node: str) -> SavedLabels | None:
    entry = entries.get(labels_key(spec, node), ABSENT)
    return SavedLabels.parse(entry)


def _ids_left_on_purpose(spec: NodeSpec, entries: Entries, node: str) -> list[str]:
    """Return the ids in the Swarm that a node gives up, or has given up, by `nodeagent leave`.

    The value is `STATE ID…`; no id equals the name of a state.
    """
    leaving_key = KvKeys(spec.key_prefix).leaving(node)
    leaving = entries.get(leaving_key, ABSENT)
    return leaving.value.split()


def _previous_settings(
    recorded: SavedLabels | None, machine_id: str, former: Sequence[SwarmNode]
) -> SavedLabels:
    """Return this machine's last settings: from its old entry, or else from the record.

    If there are none, or this is a new machine with the name of an earlier one, the default is
    returned.
    """
    default = SavedLabels.default(machine_id)
    former_settings = [SavedLabels.from_node(node, machine_id) for node in former]
    if recorded is None:
        for settings in former_settings:
            if not settings.is_default:  # the owner changed it just before it left
                return settings
        return default

    if recorded.machine_id != machine_id:
        return default
    for settings in former_settings:
        if settings.swarm_id == recorded.swarm_id:
            return settings
    return recorded


# -- Removed nodes


def removal_status_key(spec: NodeSpec, node: str) -> str:
    """Return the key where a node asks whether the Swarm has removed it, and reads the answer.

    The value is `asked ID`, and then `removed ID …`; there is no answer while the node is listed.
    """
    return f"{KvKeys(spec.key_prefix).node_prefix(node)}swarm"


def is_removed(removal_status: Entry, swarm_id: str) -> bool:
    """Whether a server has found that the Swarm does not list this id any more."""
    fields = removal_status.value.split()
    return fields[:1] == ["removed"] and swarm_id in fields[1:]


def query_removal(spec: NodeSpec, node: str, removal_status: Entry, swarm_id: str) -> Change | None:
    """Ask the servers whether the Swarm still lists this id; None if that has been done."""
    query = f"asked {swarm_id}"
    if removal_status.value == query:
        return None
    record_key = removal_status_key(spec, node)
    reason = "ask the servers whether this node's Swarm still has it"
    return UpdateRecord(record_key, query, removal_status.index, reason)


def report_removal(
    spec: NodeSpec, entries: Entries, node: str, registered_id: str, listed_ids: Collection[str]
) -> Change | None:
    """Report to a node which of its ids the Swarm has removed; None if there is nothing new.

    `registered_id` is the Swarm node id that it has registered in Consul's catalogue. `listed_ids`
    are those of all entries in the Swarm.
    """
    record_key = removal_status_key(spec, node)
    removal_status = entries.get(record_key, ABSENT)
    fields = removal_status.value.split()[1:]  # after `asked` or `removed`
    ids = [word for word in fields if swarm_nodes.is_id(word)]
    if registered_id and registered_id not in ids:
        ids.append(registered_id)
    removed = [swarm_id for swarm_id in ids if swarm_id not in listed_ids]
    if not removed:
        return None

    shown_ids = " ".join(removed[-2:])  # the registered id, and the queried one
    text = f"removed {shown_ids}"
    if text == removal_status.value:
        return None
    reason = f"report to {node} that the Swarm has removed it"
    return UpdateRecord(record_key, text, removal_status.index, reason)
