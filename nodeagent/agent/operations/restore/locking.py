"""The lock that `restore` and `move` hold from their confirmation until their services are up.

Both commands plan, ask for confirmation, take the lock, and plan again. They change nothing unless
the two plans agree. A command that only follows or cancels a recorded operation takes no lock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodeagent.core.advice import Fix
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.maintenance_lock import describe_user
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.locks import Claim, DataLock
from nodeagent.spec.spec import NodeSpec


def lock_for(
    spec: NodeSpec,
    host: Host,
    command: Sequence[str],
    services: Iterable[SwarmService],
    volumes: Iterable[str],
    nodes: Iterable[str] = (),
) -> DataLock:
    """Return the lock for a command line, not yet taken. It also claims this server."""
    _program, verb, _directory, *words = command
    claim = Claim(
        shell_command(verb, *words),
        describe_user(host.clock.now()),
        stacks=tuple(sorted({service.stack or service.name for service in services})),
        volumes=tuple(sorted(set(volumes))),
        nodes=tuple(sorted({host.network.hostname(), *nodes} - {""})),
    )
    return DataLock(host.consul, KvKeys(spec.key_prefix), host.clock, claim)


def outdated_plan_error(command: Sequence[str]) -> RefusedError:
    return RefusedError(
        [
            "nothing was changed, because the plan is out of date. To see the new plan:",
            Fix(shell_command(*command)),
        ]
    )
