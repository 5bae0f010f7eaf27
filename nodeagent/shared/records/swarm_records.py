"""The records of the cluster's native Swarm, of each node's traits, and of an adoption."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import field
from typing import Literal

from nodeagent.core import json_records, paths
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import EngineInfo, Entry
from nodeagent.machine.protocols import Files
from nodeagent.spec import keys
from nodeagent.spec.spec import Spec

# -- The Swarm

Phase = Literal["intent", "initialised", "published"]


@frozen_dataclass
class _StoredRecord:
    """The JSON of a `SwarmRecord`."""

    phase: Phase
    node: str
    swarm_id: str = ""
    token: str = field(default="", repr=False)


@frozen_dataclass
class SwarmRecord:
    """The progress of the cluster's only `swarm init`, and which server runs it.

    The record goes through three phases, each written by compare-and-set:

    - `intent`: a server announces that it will initialise the Swarm, under a session of its own.
    - `initialised`: it has done so, and the record contains the Swarm's id.
    - `published`: the join tokens have been written, in the same transaction.

    So only one of the competing servers wins, and any server can continue after an interruption
    between two phases. After `published`, the id changes only if most servers are managers of
    another Swarm (see `docs/decisions.md#the-swarms-id`).
    """

    phase: Phase
    node: str  # the server that wrote this phase
    swarm_id: str  # "" in the phase `intent`
    entry: Entry  # the KV entry that it was read from; it has a session while the server works
    worker_token: Secret = Secret("")  # only in the entry for workers

    @classmethod
    def parse(cls, entry: Entry | None) -> SwarmRecord | None:
        """Return None for a missing key; raises ValueError if the key holds no valid record."""
        if entry is None:
            return None
        stored = json_records.load(_StoredRecord, entry.value)
        if bool(stored.swarm_id) != (stored.phase != "intent"):
            raise ValueError(f"swarm_id does not fit the phase {stored.phase}")
        return cls(stored.phase, stored.node, stored.swarm_id, entry, Secret(stored.token))


def record_text(phase: Phase, node: str, swarm_id: str | None = None) -> str:
    """Return a record as it is stored in Consul; `node` is the server that writes it."""
    fields = {"phase": phase, "node": node}
    if swarm_id is not None:
        fields["swarm_id"] = swarm_id
    return json.dumps(fields)


@frozen_dataclass
class SwarmKeys:
    """The keys of the record, the join tokens and the join locks in Consul's KV store."""

    state: str  # the record; only servers can read it
    worker_entry: str  # a copy of the record with the workers' join token, which workers can read
    manager_token: str
    join_lock: str  # held by the server that is joining the Swarm as a manager
    second_join_lock: str  # held by a second joining server, while the Swarm has one manager

    @classmethod
    def from_spec(cls, spec: Spec) -> SwarmKeys:
        return cls(
            state=f"{spec.key_prefix}swarm/state",
            worker_entry=f"{spec.key_prefix}worker/swarm",
            manager_token=f"{spec.key_prefix}swarm/manager-token",
            join_lock=f"{spec.key_prefix}swarm/manager-join",
            second_join_lock=f"{spec.key_prefix}swarm/manager-join-second",
        )

    @property
    def join_locks(self) -> tuple[str, str]:
        return self.join_lock, self.second_join_lock


# -- Node traits


@frozen_dataclass
class Traits:
    """The labels that a node requests, and whether it belongs to a group of disposable workers.

    The node publishes these values from its spec for the servers, at `nodes/NODE/traits`.
    """

    labels: Mapping[str, str]
    is_disposable: bool

    def dump(self) -> str:
        """Return the record with sorted keys, because the text is compared with the stored one."""
        return json.dumps(json_records.to_json(self), sort_keys=True)

    @classmethod
    def parse(cls, text: str) -> Traits | None:
        """Parse the output of `dump`; None for any other text, which root on a worker can write."""
        traits = json_records.parse(cls, text)
        if traits is None or keys.labels_error_hint(traits.labels) is not None:
            return None
        return traits


DEFAULT_TRAITS = Traits(labels={}, is_disposable=False)


# -- Adoption


@frozen_dataclass
class Adoption:
    """The record that a node keeps of its adoption (`nodeagent adopt`), in paths.ADOPTED."""

    node_id: str  # in the Swarm
    address: str  # its cluster address at the time of the adoption
    is_as_found: bool = True

    def dump(self) -> str:
        return json_records.dump(self) + "\n"

    @classmethod
    def read(cls, files: Files) -> Adoption | None:
        """Return None on a node that was not adopted. A damaged file counts as *as found*."""
        text = files.read(paths.ADOPTED)
        if text is None:
            return None
        return json_records.parse(cls, text) or cls("", "")

    @classmethod
    def is_adopted_engine(cls, files: Files, engine: EngineInfo | None) -> bool:
        """Whether this Engine is still the member of the Swarm that was adopted."""
        adoption = cls.read(files)
        if adoption is None or engine is None:
            return False
        return adoption.node_id == engine.swarm.node_id
