"""What an owner gave a node of the Swarm follows the machine when it joins again.

Who leaves the Swarm and joins again is a new node there: active, and without labels. Services that
are pinned to a label would never run, and a drained machine would get tasks. The old entry may be
gone by the time anybody looks, so each server keeps in Consul what it sees.

Every server does this, and not only the one whose turn it is in the step `members`: that one may be
of an earlier release. All write the same, by compare-and-set.

They also tell a node that its Swarm has removed it, which its own Engine never says: it runs on as
a worker, or waits for managers that do not know it any more.

Here is only what to write; the steps `members` and `swarm` (native.py) call these functions with
what they have read. Records are read by other releases, too: `Place.parse` needs all four fields.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import ChangeSwarmNode, UpdateRecord
from nodeagent.machine import json_text
from nodeagent.machine.model import ABSENT, Entries, Entry, SwarmNode
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records import kv_keys
from nodeagent.steps.records.drain_records import HOLD_LABEL, owners_availability
from nodeagent.steps.swarm import swarm_nodes


@dataclass(frozen=True)
class Place:
    """What a machine has in the Swarm beside its role."""

    entry: str  # its id there
    machine: str  # Consul's id of the node; a machine that is made anew has another one
    labels: Mapping[str, str] = field(default_factory=dict)
    availability: str = "active"  # active | pause | drain

    @classmethod
    def of(cls, node: SwarmNode, machine: str) -> Place:
        """A drain by nodeagent is no part of it: that follows the machine by itself."""
        return cls(
            entry=node.id,
            machine=machine,
            labels={name: value for name, value in node.labels.items() if name != HOLD_LABEL},
            availability=owners_availability(node),
        )

    @classmethod
    def parse(cls, entry: Entry) -> Place | None:
        """Return what a key in Consul holds; None if that is nothing, or cannot be read."""
        try:
            data = json_text.parse(entry.value)
            labels = {}
            for name, value in data["labels"].items():
                labels[str(name)] = str(value)
            return cls(
                entry=data["entry"],
                machine=data["machine"],
                labels=labels,
                availability=data["availability"],
            )
        except (ValueError, TypeError, KeyError, AttributeError):
            return None

    @property
    def is_plain(self) -> bool:
        """Whether it is as a node that has just joined."""
        return not self.labels and self.availability == "active"


def key(spec: NodeSpec, node: str) -> str:
    """Where it stands in Consul's KV. Workers cannot write there: labels decide what they get."""
    return f"{spec.key_prefix}swarm/places/{node}"


def record(spec: NodeSpec, node: str, place: Place, entries: Entries) -> Change:
    """Write down a node's place, unless somebody has written since `entries` were read."""
    record_key = key(spec, node)
    last_read = entries.get(record_key, ABSENT)
    return UpdateRecord(
        record_key,
        json.dumps(asdict(place)),
        last_read.index,
        f"note the labels and the availability of {node}",
    )


def follow(
    spec: NodeSpec,
    entries: Entries,
    own: SwarmNode,
    machine: str,
    former: Sequence[SwarmNode],
) -> Iterator[Change]:
    """Give a node what its machine had, if it has joined again, and keep what it has now.

    `entries` are Consul's keys, `own` is the node in the Swarm under the id that it uses, and
    `former` are the entries of its name that nobody uses any more. `machine` is Consul's id of it.
    """
    node = own.name
    current = Place.of(own, machine)
    ids_left = _ids_left_on_purpose(spec, entries, node)
    if current.entry in ids_left:  # `nodeagent leave` drains it, and not its owner
        return
    recorded = _recorded(spec, entries, node)
    if recorded is not None and recorded.entry == current.entry:
        if recorded != current:
            yield record(spec, node, current, entries)
        return

    # It has joined again, or is seen for the first time.
    previous = _previous(recorded, machine, former)
    if previous.entry in ids_left:
        previous = Place("", machine)
    # What the owner has given it since then is newer, and stays.
    labels_back = {}
    for name, value in previous.labels.items():
        if name not in current.labels:
            labels_back[name] = value
    availability = current.availability
    if availability == "active":
        availability = previous.availability
    labels = {**labels_back, **current.labels}
    restored = replace(current, labels=labels, availability=availability)
    if restored != current:
        yield ChangeSwarmNode(
            own.id,
            f"give {node}, which has joined the Swarm again, its labels and availability back",
            availability=availability if availability != current.availability else "",
            labels=labels_back,
        )
    if recorded is not None or not restored.is_plain:
        yield record(spec, node, restored, entries)


def keep(spec: NodeSpec, entries: Entries, former: SwarmNode, machine: str) -> Iterator[Change]:
    """Write down what an entry of the Swarm has before it is removed, unless that is known."""
    if former.id in _ids_left_on_purpose(spec, entries, former.name):
        return
    recorded = _recorded(spec, entries, former.name)
    if recorded is None:
        last = Place.of(former, machine)
        if not last.is_plain:
            yield record(spec, former.name, last, entries)
    elif recorded.entry == former.id:  # else the record is of a newer entry
        last = Place.of(former, recorded.machine)
        if last != recorded:
            yield record(spec, former.name, last, entries)


def _recorded(spec: NodeSpec, entries: Entries, node: str) -> Place | None:
    entry = entries.get(key(spec, node), ABSENT)
    return Place.parse(entry)


def _ids_left_on_purpose(spec: NodeSpec, entries: Entries, node: str) -> list[str]:
    """Return the ids in the Swarm that a node gives up, or has given up, by `nodeagent leave`.

    The value is `STATE ID…`; no id is called like a state.
    """
    leaving_key = kv_keys.Keys(spec.key_prefix).leaving(node)
    leaving = entries.get(leaving_key, ABSENT)
    return leaving.value.split()


def _previous(recorded: Place | None, machine: str, former: Sequence[SwarmNode]) -> Place:
    """Return what this machine had last: by its old entry, or where that is gone, by the record.

    A plain place without an entry stands for nothing. That is also what a new machine gets, which
    has the name of an earlier one.
    """
    nothing = Place("", machine)
    former_places = [Place.of(node, machine) for node in former]
    if recorded is None:
        for place in former_places:
            if not place.is_plain:  # the owner gave it something a moment before it left
                return place
        return nothing

    if recorded.machine != machine:
        return nothing
    for place in former_places:
        if place.entry == recorded.entry:
            return place
    return recorded


# -- whom the Swarm has removed


def standing_key(spec: NodeSpec, node: str) -> str:
    """Where a node asks whether the Swarm still lists its Engine, and has the answer.

    `asked ID`, and then `removed ID …`; there is no answer while it is listed.
    """
    return f"{kv_keys.Keys(spec.key_prefix).of_node(node)}swarm"


def is_removed(standing: Entry, id_: str) -> bool:
    """Whether a server has found that the Swarm does not list this id any more."""
    words = standing.value.split()
    return words[:1] == ["removed"] and id_ in words[1:]


def ask(spec: NodeSpec, node: str, standing: Entry, id_: str) -> Change | None:
    """Ask the servers whether the Swarm lists this id; None where that has been done."""
    question = f"asked {id_}"
    if standing.value == question:
        return None
    record_key = standing_key(spec, node)
    reason = "ask the servers whether this node's Swarm still has it"
    return UpdateRecord(record_key, question, standing.index, reason)


def answer(
    spec: NodeSpec, entries: Entries, node: str, registered: str, listed: Collection[str]
) -> Change | None:
    """Tell a node which of its ids the Swarm has removed; None for nothing new.

    `registered` is the id under which it is a member, as it says in Consul's catalogue. `listed`
    are the ids of all entries in the Swarm.
    """
    record_key = standing_key(spec, node)
    standing = entries.get(record_key, ABSENT)
    words = standing.value.split()[1:]  # behind `asked` or `removed`
    ids = [word for word in words if swarm_nodes.is_id(word)]
    if registered and registered not in ids:
        ids.append(registered)
    removed = [id_ for id_ in ids if id_ not in listed]
    if not removed:
        return None

    shown_ids = " ".join(removed[-2:])  # the one that it is under, and the one it asks for
    text = f"removed {shown_ids}"
    if text == standing.value:
        return None
    reason = f"tell {node} that the Swarm has removed it"
    return UpdateRecord(record_key, text, standing.index, reason)
