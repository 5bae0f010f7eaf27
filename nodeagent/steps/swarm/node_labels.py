"""The step `labels`: a node has the labels of its spec in the Swarm.

Each node tells the servers what its spec says (`traits.py`), and one of them gives it the labels.
Labels decide which services and secrets a node gets, so a worker has only those that this server's
`worker_labels` allow. A label that somebody has set by hand is not changed.

The Swarm ends tasks whose label goes. So one is removed only when its node says so, and never
because a node has said nothing.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.converge.plan import Plan, Step, change, done
from nodeagent.converge.swarm_changes import SetSwarmNode
from nodeagent.machine import json_text
from nodeagent.machine.model import ABSENT, Entries, SwarmNode
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.node_traits import Traits
from nodeagent.steps.swarm import manage_members
from nodeagent.steps.swarm.members_state import MembersState

GIVEN_LABEL = "nodeagent.labels"  # on a node: those that it has from its spec, in JSON


@dataclass(frozen=True)
class LabelsState:
    """What this node has told; and on the one server, the Swarm."""

    node: str
    has_told: bool  # anything, at any time
    entries: Entries = field(default_factory=dict)  # its own keys in Consul, if it has or is to
    cluster: MembersState | None = None


def traits_of(spec: NodeSpec) -> Traits:
    return Traits(dict(spec.labels or {}), spec.is_disposable)


def observe(spec: NodeSpec, host: Host) -> LabelsState:
    node = host.network.hostname()
    has_told = host.files.exists(paths.TRAITS_PUBLISHED)
    entries: Entries = {}
    if has_told or traits_of(spec) != Traits():
        keys = Keys(spec.key_prefix)
        entries = host.consul.get(keys.traits(node), keys.refused_labels(node))
    return LabelsState(node, has_told, entries, manage_members.observe_as_able(spec, host))


def diff(spec: NodeSpec, state: LabelsState) -> Plan:
    changes = list(_tell(spec, state))
    if state.cluster is not None:
        changes += _give_all(spec, state.cluster)
    if changes:
        return change(*changes)
    refusal = state.entries.get(Keys(spec.key_prefix).refused_labels(state.node), ABSENT).value
    if refusal:
        return done(refusal, notice=refusal)
    pairs = [f"{name}={value}" for name, value in (spec.labels or {}).items()]
    return done(f"asked for {', '.join(pairs)}" if pairs else "the spec has no labels")


def _tell(spec: NodeSpec, state: LabelsState) -> Iterator[Change]:
    traits = traits_of(spec)
    is_plain = traits == Traits()
    if is_plain and not state.has_told:
        return
    if not state.has_told:
        yield WriteFile(paths.TRAITS_PUBLISHED, "", 0o600)
    key = Keys(spec.key_prefix).traits(state.node)
    told = state.entries.get(key, ABSENT)
    if told.value != traits.dump():
        yield UpdateRecord(key, traits.dump(), told.index, "tell the servers what this node is")
    elif is_plain and not state.entries.keys() - {key}:
        yield RemoveFile(paths.TRAITS_PUBLISHED)


def _give_all(spec: NodeSpec, cluster: MembersState) -> Iterator[Change]:
    keys = Keys(spec.key_prefix)
    for node in cluster.registered:
        traits = Traits.parse(cluster.entry(keys.traits(node)).value)
        entry = cluster.own_entry(node) if traits else None
        if traits is None or entry is None:
            continue
        refusals = _refusals(spec, entry, traits.labels)
        labels = _labels(entry, traits.labels, refusals)
        if labels != entry.labels:
            reason = f"give {node} the labels of its spec"
            yield SetSwarmNode(entry, entry.availability, labels, reason)
        key = keys.refused_labels(node)
        told = cluster.entry(key)
        refusal = "; ".join(refusals.values())
        if refusal and refusal != told.value:
            yield UpdateRecord(key, refusal, told.index, f"tell {node}: {refusal}")
        if not refusal and key in cluster.entries:
            yield DeleteKeys((key,), f"tell {node} that it has its labels")


def _given(entry: SwarmNode) -> dict[str, str]:
    """Return the labels that a node has from its spec, and that nobody has changed since."""
    try:
        given = json_text.parse(entry.labels.get(GIVEN_LABEL, "{}")).items()
    except (ValueError, AttributeError):
        return {}
    return {name: value for name, value in given if entry.labels.get(name) == value}


def _refusals(spec: NodeSpec, entry: SwarmNode, wanted: Mapping[str, str]) -> dict[str, str]:
    """Return why a node does not get a label, by its name."""
    refusals = {}
    given = _given(entry)
    for name, value in wanted.items():
        present = entry.labels.get(name)
        is_allowed = entry.role == "manager" or {name, f"{name}={value}"} & {*spec.worker_labels}
        if present == value:
            continue
        if present is not None and name not in given:
            refusals[name] = f"the label {name} stays as somebody has set it, not {value}"
        elif not is_allowed:
            refusals[name] = f"the label {name}={value} is not among the servers' worker_labels"
    return refusals


def _labels(
    entry: SwarmNode, wanted: Mapping[str, str], refusals: Mapping[str, str]
) -> dict[str, str]:
    """Return all labels that a node is to have."""
    before = _given(entry)
    by_hand = {name: value for name, value in entry.labels.items() if name not in before}
    by_hand.pop(GIVEN_LABEL, None)
    given = {name: value for name, value in before.items() if name in refusals}
    for name, value in wanted.items():
        if name not in refusals and name not in by_hand:
            given[name] = value
    if not given:
        return by_hand
    return {**by_hand, **given, GIVEN_LABEL: json.dumps(given, sort_keys=True)}


STEP = Step("labels", requires=("services",), observe=observe, diff=diff, is_vital=False)
