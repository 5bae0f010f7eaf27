"""Writes the records of a restore or a move to Consul, all of them or none."""

from __future__ import annotations

import json
from collections.abc import Iterable

from nodeagent.agent.converge.cluster_changes import MAX_BYTES
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core import json_records
from nodeagent.machine.model import ABSENT, MAX_OPS, Op
from nodeagent.shared.records.volume_records import VolumeRestore

MAX_RECORDS = MAX_OPS - 2  # the lock takes one operation, and a move's logins another
MAX_ATTEMPTS = 5  # each fails only if the servers have just advanced an earlier restore


def transactions(records: ClusterRecords, restores: Iterable[VolumeRestore]) -> list[list[Op]]:
    """Return the fewest transactions that write these restores, within Consul's limits.

    A transaction fails if one of its keys has changed since `records` were read.
    """
    found: list[list[Op]] = []
    size_bytes = 0
    for restore in restores:
        key = records.keys.volume_restore(restore.id)
        index = records.entries.get(key, ABSENT).index
        op = Op("cas", key, json_records.dump(restore), index=index)
        if not found or len(found[-1]) == MAX_RECORDS or size_bytes + _size(op) > MAX_BYTES:
            found.append([])
            size_bytes = 0
        found[-1].append(op)
        size_bytes += _size(op)
    return found


def fits_one_transaction(records: ClusterRecords, restores: Iterable[VolumeRestore]) -> bool:
    found = transactions(records, restores)
    return len(found) <= 1 and all(sum(map(_size, ops)) <= MAX_BYTES for ops in found)


def _size(op: Op) -> int:
    return len(json.dumps(op.to_json()))
