"""Publishes what others need in order to know whose data a drain or a restart would leave behind.

`agent/steps/disruption/observe_quorums_and_data.py` reads these records.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.steps.disruption import observe_quorums_and_data
from nodeagent.core import json_records
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.shared.disruption import NOTHING_SHARED, LocalData, SharedStorage
from nodeagent.shared.records.kv_keys import KvKeys


def publish_shared_storage(
    keys: KvKeys, entries: Entries, node: str, shared: SharedStorage
) -> Iterator[Change]:
    text = "" if shared == NOTHING_SHARED else json_records.dump(shared)
    reason = "report this node's shared storage to the servers"
    return _publish(keys.shared_storage(node), entries, text, reason)


def publish_local_data(
    keys: KvKeys, entries: Entries, local_data: Sequence[LocalData]
) -> Iterator[Change]:
    reason = "publish which services could start away from their data"
    return _publish(
        keys.local_data, entries, observe_quorums_and_data.dump_local_data(local_data), reason
    )


def _publish(key: str, entries: Entries, text: str, reason: str) -> Iterator[Change]:
    """Write a key, or delete it if `text` is empty."""
    entry = entries.get(key, ABSENT)
    if entry.value != text:
        yield UpdateRecord(key, text, entry.index, reason) if text else DeleteKeys((key,), reason)
