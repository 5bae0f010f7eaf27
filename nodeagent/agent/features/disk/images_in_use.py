"""The query by which a worker, which cannot list services, learns which of its images they need.

The worker writes it to its own part of Consul's KV store, and a server adds the answer by
compare-and-set. So an answer is newer than its query, and the worker can judge the age of both by
its own clock. One list for all workers could show that it is up to date only by being rewritten all
the time, and each write would wake all of them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Annotated

from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.features.disk import image_ref_hashes
from nodeagent.agent.features.disk.image_ref_hashes import RefHashes, hash_reference
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.protocols import StoredImage
from nodeagent.machine.model import Entries, Entry
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys

MAX_ANSWER_AGE_S = 20.0  # from the query: how long an answer is awaited, and allows a removal
MAX_CHARACTERS = 256 * 1024  # of a query that is read: root on a worker can write anything
_HASH = re.compile(f"[0-9a-f]{{{image_ref_hashes.HASH_DIGITS}}}")


@frozen_dataclass
class _StoredQuery:
    """An `InUseQuery` as it is stored in Consul."""

    asked_at: int
    hashes: Annotated[list[str], json_records.Key("asked")]
    needed: list[str] | None


@frozen_dataclass
class InUseQuery:
    """Asks which of these hashes belong to images that services need."""

    asked_at: int  # in s since 1970, by the worker's clock
    hashes: RefHashes
    needed: RefHashes | None = None  # the answer; None while there is none

    @classmethod
    def parse(cls, text: str) -> InUseQuery | None:
        """Read what `dump` has written; return None for anything else."""
        stored = json_records.parse(_StoredQuery, text) if len(text) <= MAX_CHARACTERS else None
        if stored is None or not 0 <= stored.asked_at < 2**63:
            return None
        if not all(map(_HASH.fullmatch, (*stored.hashes, *(stored.needed or ())))):
            return None
        needed = None if stored.needed is None else frozenset(stored.needed)
        return cls(stored.asked_at, frozenset(stored.hashes), needed)

    def dump(self) -> str:
        needed = None if self.needed is None else sorted(self.needed)
        return json_records.dump(_StoredQuery(self.asked_at, sorted(self.hashes), needed))

    def is_awaited(self, now: float) -> bool:
        """Whether there is no answer yet, and one is still expected."""
        return self.needed is None and self.is_younger_than(MAX_ANSWER_AGE_S, now)

    def allows_removal(self, now: float) -> bool:
        """Whether there is an answer that is recent enough to remove images by it."""
        return self.needed is not None and self.is_younger_than(MAX_ANSWER_AGE_S, now)

    def is_unneeded(self, image: StoredImage) -> bool:
        """Whether the answer covers this image, and no service used any of its references."""
        names = image_ref_hashes.hash_images([image])
        return self.needed is not None and names <= self.hashes - self.needed

    def is_younger_than(self, age_s: float, now: float) -> bool:
        """Whether it was asked less than `age_s` ago; not if the clock has been set back since."""
        return 0 <= now - self.asked_at < age_s


def query_key(keys: KvKeys, node: str) -> str:
    """Return the key in Consul to which this node writes its query."""
    return f"{keys.node_prefix(node)}images"


def nodes_prefix(keys: KvKeys) -> str:
    return f"{keys.prefix}nodes/"


def unanswered(keys: KvKeys, entries: Entries) -> dict[str, Entry]:
    """Return the entries with a query that has no answer yet, by the name of their node."""
    found = {}
    for key, entry in entries.items():
        node = key.removeprefix(nodes_prefix(keys)).partition("/")[0]
        query = InUseQuery.parse(entry.value) if key == query_key(keys, node) else None
        if query is not None and query.needed is None:
            found[node] = entry
    return found


def answers(
    keys: KvKeys, entries: Mapping[str, Entry], in_use: RefHashes
) -> Iterator[UpdateRecord]:
    """Yield the answers to the queries that `unanswered` has returned.

    `in_use` has to come from a list of the services that was made after the queries were read.
    """
    for node, entry in sorted(entries.items()):
        query = InUseQuery.parse(entry.value)
        if query is not None:
            answer = replace(query, needed=query.hashes & in_use)
            reason = f"report to {node} which of its images services need"
            yield UpdateRecord(query_key(keys, node), answer.dump(), entry.index, reason)


def hash_service_images(workloads: Iterable[Workload]) -> RefHashes:
    """Return the hashes of the images that services use, or would use after a rollback."""
    names = []
    for workload in workloads:
        for service in (workload.service, SwarmService.with_spec(workload.previous_spec)):
            names.append(service.template.image)
    return frozenset(map(hash_reference, filter(None, names)))
