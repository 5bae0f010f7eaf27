"""What the servers record in Consul before they update a service (decision 0026).

Every update overwrites the Swarm's `PreviousSpec`, so the record keeps the owner's for
`docker service rollback`. It is valid until the owner updates the service himself.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass, field

from nodeagent.machine import json_text
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm_services import SwarmService, force_update, with_force_update

# Causes of an update, beside a node's drain.
BALANCE = "balance"
PORTS = "ports"  # tasks that release 0.2.0 has moved lack the service's ports


@dataclass(frozen=True)
class MoveRecord:
    """The last update that a server has made to a service, or was about to make."""

    causes: tuple[str, ...]  # BALANCE, PORTS, or the `Drain.cause` of each node
    since: float  # in s since 1970
    force: int  # the `ForceUpdate` of the new tasks
    digest: str  # of the spec, but for `ForceUpdate`
    version: int  # of the service, just before the update
    counters: tuple[int, int]  # `ForceUpdate` in `Spec` and in `PreviousSpec`, just after it
    previous: JsonObject | None = field(repr=False)  # the owner's; it may have passwords in it

    def dump(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def parse(cls, text: str) -> MoveRecord | None:
        """Read what `dump` returned; None for anything else."""
        try:
            data = json_text.parse(text)
            in_spec, in_previous = data["counters"]
            return cls(
                causes=tuple(map(str, data["causes"])),
                since=json_text.time_of(data["since"]),
                force=int(data["force"]),
                digest=str(data["digest"]),
                version=int(data["version"]),
                counters=(int(in_spec), int(in_previous)),
                previous=None if data["previous"] is None else dict(data["previous"]),
            )
        except (ValueError, TypeError, KeyError):
            return None

    @property
    def is_repeated(self) -> bool:
        """Whether the last update gave the service the spec that it had."""
        return self.counters[0] == self.counters[1]

    def is_valid_for(self, service: SwarmService) -> bool:
        """Whether the service has had no update since, except for rollbacks."""
        if service.version == self.version or self.is_rolled_back_by_swarm(service):
            return True
        return self._counters_of(service) in (self.counters, self.counters[::-1])

    def is_rolled_back_by_owner(self, service: SwarmService) -> bool:
        """Whether `docker service rollback` has exchanged the two specs that the update left."""
        is_exchanged = self._counters_of(service) == self.counters[::-1]
        return is_exchanged and service.is_rolled_back and service.version != self.version

    def is_rolled_back_by_swarm(self, service: SwarmService) -> bool:
        """Whether the update has failed under `failure_action: rollback`.

        The Swarm has no `PreviousSpec` then (swarmkit update/updater.go, `rollbackUpdate`).
        """
        if service.previous is not None or service.version == self.version or self.is_repeated:
            return False
        is_earlier_spec = force_update(service.spec) == self.counters[1]
        return is_earlier_spec and digest_of(service.spec) == self.digest

    def _counters_of(self, service: SwarmService) -> tuple[int, int] | None:
        """Return the two values of `ForceUpdate`; None if anything else has changed."""
        if service.previous is None:
            return None
        if {digest_of(service.spec), digest_of(service.previous)} != {self.digest}:
            return None
        return force_update(service.spec), force_update(service.previous)


def digest_of(spec: JsonObject) -> str:
    text = json.dumps(with_force_update(spec, 0), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
