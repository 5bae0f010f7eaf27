"""The step `labels`: applies the labels in each node's spec to that node in the Swarm.

Each node publishes the traits in its spec (`shared/records/swarm_records.py`), and one server sets
the labels. Labels decide which services and secrets a node gets, so a worker receives only the
labels that this server's `worker_labels` allow. A label that somebody has set by hand is not
changed.

The Swarm stops tasks whose node loses a label that they require. So a label is removed only when
its node has published traits without it, and never because a node has published nothing. A label
that `worker_labels` no longer allows is reported by that server, and left for the owner to remove.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import field

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    SetSwarmNode,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.steps.acting_server import MembersState, observe_on_drain_server
from nodeagent.core import json_text, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import DEFAULT_TRAITS, Traits
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.spec import value_types
from nodeagent.spec.spec import NodeSpec

MANAGED_LABELS_LABEL = "nodeagent.labels"  # JSON of the labels that came from the node's spec


@frozen_dataclass
class LabelsState:
    """This node's published traits and, on the server that sets labels, the cluster's state."""

    node: str
    has_published: bool  # any traits, at any time
    entries: Entries = field(default_factory=dict)  # its own keys in Consul, if it uses them
    cluster: MembersState | None = None


def traits_from_spec(spec: NodeSpec) -> Traits:
    return Traits(dict(spec.labels or {}), spec.is_disposable)


def observe(spec: NodeSpec, host: Host) -> LabelsState:
    node = host.network.hostname()
    has_published = host.files.exists(paths.TRAITS_PUBLISHED)
    entries: Entries = {}
    if has_published or traits_from_spec(spec) != DEFAULT_TRAITS:
        keys = KvKeys(spec.key_prefix)
        entries = host.consul.get(keys.traits(node), keys.refused_labels(node))
    cluster = observe_on_drain_server(spec, host)
    return LabelsState(node, has_published, entries, cluster)


def diff(spec: NodeSpec, state: LabelsState) -> Plan:
    changes = list(_publish_traits(spec, state))
    if state.cluster is not None:
        changes += _update_all_nodes(spec, state.cluster)
    if changes:
        return change(*changes)
    refusal = state.entries.get(KvKeys(spec.key_prefix).refused_labels(state.node), ABSENT).value
    notices = [refusal] if refusal else []
    if state.cluster is not None:
        notices += _revoked_labels(spec, state.cluster)
    if notices:
        return done("; ".join(notices), notice="; ".join(notices))
    pairs = [f"{name}={value}" for name, value in (spec.labels or {}).items()]
    return done(f"asked for {', '.join(pairs)}" if pairs else "the spec has no labels")


def _publish_traits(spec: NodeSpec, state: LabelsState) -> Iterator[Change]:
    """Yield the changes that bring this node's traits in Consul up to date."""
    traits = traits_from_spec(spec)
    is_default = traits == DEFAULT_TRAITS
    if is_default and not state.has_published:
        return
    if not state.has_published:
        yield WriteFile(paths.TRAITS_PUBLISHED, "", 0o600)
    key = KvKeys(spec.key_prefix).traits(state.node)
    stored = state.entries.get(key, ABSENT)
    if stored.value != traits.dump():
        yield UpdateRecord(key, traits.dump(), stored.index, "publish this node's traits")
    elif is_default and not state.entries.keys() - {key}:
        yield RemoveFile(paths.TRAITS_PUBLISHED)


def _update_all_nodes(spec: NodeSpec, cluster: MembersState) -> Iterator[Change]:
    """Yield the changes that give each node its labels, and report those that are refused."""
    keys = KvKeys(spec.key_prefix)
    for node in cluster.registered:
        traits = Traits.parse(cluster.entry(keys.traits(node)).value)
        entry = cluster.own_entry(node) if traits else None
        if traits is None or entry is None:
            continue
        refusals = _label_refusals(spec, node, entry, traits.labels)
        labels = _desired_labels(entry, traits.labels, refusals)
        if labels != entry.labels:
            reason = f"give {node} the labels of its spec"
            yield SetSwarmNode(entry, entry.availability, labels, reason)
        key = keys.refused_labels(node)
        stored = cluster.entry(key)
        refusal = "; ".join(refusals.values())
        if refusal and refusal != stored.value:
            yield UpdateRecord(key, refusal, stored.index, f"report to {node}: {refusal}")
        if not refusal and key in cluster.entries:
            yield DeleteKeys((key,), f"report to {node} that it has its labels")


def _revoked_labels(spec: NodeSpec, cluster: MembersState) -> Iterator[str]:
    """Yield a notice for each label from a worker's spec that is no longer allowed."""
    for node in cluster.registered:
        for entry in cluster.swarm_entries(node):
            for name, value in _managed_labels(entry).items():
                if not _is_allowed(spec, node, entry, name, value):
                    command = shell_command(
                        "docker", "node", "update", "--label-rm", name, entry.id
                    )
                    yield (
                        f"{node} has the label {name}={value}, which worker_labels does not "
                        f"allow; this removes it, and stops the tasks that need it: {command}"
                    )


def _is_allowed(spec: NodeSpec, node: str, entry: SwarmNode, name: str, value: str) -> bool:
    """Whether a node may have this label. `node` is its name in Consul, which its token proves."""
    return entry.role == "manager" or value_types.allows_label(
        spec.worker_labels, node, name, value
    )


def _managed_labels(entry: SwarmNode) -> dict[str, str]:
    """Return the labels that a node has from its spec, and that nobody has changed since."""
    try:
        managed = json_text.parse(entry.labels.get(MANAGED_LABELS_LABEL, "{}")).items()
    except (ValueError, AttributeError):
        return {}
    return {name: value for name, value in managed if entry.labels.get(name) == value}


def _label_refusals(
    spec: NodeSpec, node: str, entry: SwarmNode, wanted: Mapping[str, str]
) -> dict[str, str]:
    """Return the reason for refusing each label, by the label's name."""
    refusals = {}
    managed = _managed_labels(entry)
    for name, value in wanted.items():
        present = entry.labels.get(name)
        if present == value:
            continue
        if name.startswith(LOCATION_PREFIX):
            refusals[name] = f"the label {name} says where a volume is, so a spec cannot set it"
        elif present is not None and name not in managed:
            refusals[name] = f"the label {name} stays as somebody has set it, not {value}"
        elif not _is_allowed(spec, node, entry, name, value):
            refusals[name] = f"the label {name}={value} is not among the servers' worker_labels"
    return refusals


def _desired_labels(
    entry: SwarmNode, wanted: Mapping[str, str], refusals: Mapping[str, str]
) -> dict[str, str]:
    """Return all labels that a node should have."""
    managed_before = _managed_labels(entry)
    manual = {name: value for name, value in entry.labels.items() if name not in managed_before}
    manual.pop(MANAGED_LABELS_LABEL, None)
    managed = {name: value for name, value in managed_before.items() if name in refusals}
    for name, value in wanted.items():
        if name not in refusals and name not in manual:
            managed[name] = value
    if not managed:
        return manual
    return {**manual, **managed, MANAGED_LABELS_LABEL: json.dumps(managed, sort_keys=True)}


STEP = Step("labels", requires=("services",), observe=observe, diff=diff, is_vital=False)
