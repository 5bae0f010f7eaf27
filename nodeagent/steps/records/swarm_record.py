"""The cluster's record of its one native Swarm, in Consul's KV.

The record goes through three phases, each written by compare-and-set:

- `intent`: a server says that it will initialise the Swarm, under a session of its own.
- `initialised`: it has done so, and the record has the Swarm's id.
- `published`: the join tokens are there, written in the same transaction.

So of any number of servers that try, one wins, and a kill between two phases leaves a record from
which a server can go on. After `published`, the id changes only when most servers are managers of
another Swarm (see `docs/decisions/0001-swarm-id-is-permanent-once-published.md`).
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Literal, get_args

from nodeagent.errors import Secret
from nodeagent.machine import json_text
from nodeagent.machine.model import Entry
from nodeagent.spec.spec import Spec

Phase = Literal["intent", "initialised", "published"]


@dataclass(frozen=True)
class Record:
    """How far the one `swarm init` of the cluster's life has come, and by whom."""

    phase: Phase
    node: str  # the server that wrote this phase
    swarm_id: str  # "" in the phase `intent`
    entry: Entry  # the key that it was read from; its session is held while the server is at work
    worker_token: Secret = Secret("")  # only in the entry for workers

    @classmethod
    def parse(cls, entry: Entry | None) -> Record | None:
        """Return None for a key that is not there.

        Raises ValueError, KeyError or TypeError when the key holds something else than a record.
        """
        if entry is None:
            return None
        data = json_text.parse(entry.value)
        record = cls(
            phase=data["phase"],
            node=data["node"],
            swarm_id=data.get("swarm_id", ""),
            entry=entry,
            worker_token=Secret(str(data.get("token", ""))),
        )
        is_phase_known = record.phase in get_args(Phase)
        has_id = bool(record.swarm_id)
        if not is_phase_known or has_id != (record.phase != "intent"):
            raise ValueError(entry.value)
        return record


def record_text(phase: Phase, node: str, swarm_id: str | None = None) -> str:
    """Return a record as it stands in Consul; `node` is the server that writes it."""
    fields = {"phase": phase, "node": node}
    if swarm_id is not None:
        fields["swarm_id"] = swarm_id
    return json.dumps(fields)


@dataclass(frozen=True)
class Keys:
    """Where the record and what belongs to it stand in Consul's KV."""

    state: str  # the record, for servers alone
    worker_entry: str  # the record with the workers' join token: all that workers can read of it
    manager_token: str
    join_lock: str  # held by the server that is joining the Swarm as a manager
    second_join_lock: str  # by another one beside it, while the Swarm has one manager

    @classmethod
    def of(cls, spec: Spec) -> Keys:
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
