"""What the servers record in Consul before they update a service (decision 0026).

Every update overwrites the Swarm's `PreviousSpec`, so the record keeps the owner's for
`docker service rollback`. It is valid until the owner's next update of the service.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import field

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService, with_force_update

# The causes of an update, other than a node's drain.
BALANCE = "balance"
PORTS = "ports"  # tasks that release 0.2.0 has moved lack the service's ports


@frozen_dataclass
class MoveRecord:
    """The last update that a server has made to a service, or was about to make."""

    causes: tuple[str, ...]  # BALANCE, PORTS, or the `Drain.cause` of each node
    since: json_records.Seconds  # since 1970
    force: int  # the `ForceUpdate` of the new tasks
    digest: str  # of the spec without `ForceUpdate`
    version: int  # of the service, just before the update
    counters: tuple[int, int]  # `ForceUpdate` in `Spec` and in `PreviousSpec`, just after it
    previous: JsonObject | None = field(repr=False)  # the owner's; it may have passwords in it

    def dump(self) -> str:
        return json_records.dump(self)

    @classmethod
    def parse(cls, text: str) -> MoveRecord | None:
        """Read what `dump` returned; None for anything else."""
        record = json_records.parse(cls, text)
        return record if record is not None and len(record.counters) == 2 else None

    @property
    def is_repeated(self) -> bool:
        """Whether the last update gave the service the spec that it had."""
        return self.counters[0] == self.counters[1]

    def is_valid_for(self, service: SwarmService) -> bool:
        """Whether the service has had no update since, except for rollbacks."""
        if service.version == self.version or self.is_rolled_back_by_swarm(service):
            return True
        return self._force_update_counters(service) in (self.counters, self.counters[::-1])

    def is_rolled_back_by_owner(self, service: SwarmService) -> bool:
        """Whether `docker service rollback` has exchanged the two specs that the update left."""
        is_exchanged = self._force_update_counters(service) == self.counters[::-1]
        return is_exchanged and service.is_rolled_back and service.version != self.version

    def is_rolled_back_by_swarm(self, service: SwarmService) -> bool:
        """Whether the update has failed under `failure_action: rollback`.

        The Swarm has no `PreviousSpec` then (swarmkit update/updater.go, `rollbackUpdate`).
        """
        if service.previous is not None or service.version == self.version or self.is_repeated:
            return False
        is_earlier_spec = service.template.force_update == self.counters[1]
        return is_earlier_spec and spec_digest(service.spec) == self.digest

    def _force_update_counters(self, service: SwarmService) -> tuple[int, int] | None:
        """Return the two values of `ForceUpdate`; None if anything else has changed."""
        if service.previous is None:
            return None
        if {spec_digest(service.spec), spec_digest(service.previous)} != {self.digest}:
            return None
        return service.template.force_update, service.previous_template.force_update


def spec_digest(spec: JsonObject) -> str:
    """Return a digest of a service's spec that ignores `ForceUpdate`."""
    text = json.dumps(with_force_update(spec, 0), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
