"""Redirects a worker that has outlived all servers to the managers of the restored Swarm.

This is part of the step `swarm`. The worker's Engine knows only the old managers' addresses, and
accepts no others without a restart, which would stop its containers. So its traffic to those
addresses is temporarily redirected to a new manager. That manager sends it the list of all
managers, and adds it to their gossip cluster.

After an old backup is restored, the step `restart` restarts the Engine anyway, so that it receives
the Swarm's gossip keys.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from nodeagent.agent.converge.changes import (
    StartTransientUnit,
    WriteFile,
)
from nodeagent.agent.converge.plan import Plan, change, wait
from nodeagent.agent.steps.consul_config import restart_consul
from nodeagent.agent.steps.engine_state import mark_restart_pending
from nodeagent.core import paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import (
    ABSENT,
    Entries,
    SwarmInfo,
)
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

# The Engine tries its first managers' gossip once a minute (moby libnetwork/networkdb/cluster.go).
REDIRECT_DURATION_S = 150
# The Swarm replaces one of its three gossip keys at this interval (swarmkit manager/keymanager),
# and a running Engine can follow a difference of only one key (moby libnetwork/agent.go,
# `handleKeyChange`). To follow one backwards, it needs `SwarmStore.with_lamport_clock_advanced`.
KEY_ROTATION_S = 12 * 3600


@frozen_dataclass
class LostManagers:
    """The addresses involved when the Engine knows none of its Swarm's current managers."""

    former: tuple[str, ...]  # the addresses that it knows
    unused: tuple[str, ...]  # those of them that no node has now
    manager: str  # the address of a current manager
    is_redirected: bool


def observe_after_restore(
    spec: NodeSpec, host: Host, swarm: SwarmInfo, entries: Entries, managers: Mapping[str, bool]
) -> LostManagers | None:
    """Return None unless the Swarm was restored and the Engine knows none of its managers.

    `managers` are those in Consul's catalogue by ip:port, and whether they answer.
    """
    restored = RestoreRecord.parse(entries.get(KvKeys(spec.key_prefix).restored, ABSENT).value)
    if restored is None or not swarm.managers:
        return None
    answering_first = sorted(managers, key=lambda endpoint: not managers[endpoint])
    present = without_ports(answering_first) or (restored.address,)
    former = without_ports(swarm.managers)
    if set(former) & set(present):
        return None
    in_use = {member.address for member in host.consul.members() if member.alive}
    return LostManagers(
        former=former,
        unused=tuple(address for address in former if address not in in_use),
        manager=present[0],
        is_redirected=host.systemd.unit(paths.REDIRECT_UNIT).is_active,
    )


def restore_with_old_keys(
    spec: NodeSpec, host: Host, swarm: SwarmInfo, entries: Entries, *, has_lost_managers: bool
) -> RestoreRecord | None:
    """Return the restore, if it may have set this Engine's keys back by more than one rotation.

    That can also happen to a worker that has not lost its managers, because a new server has an old
    one's address.
    """
    restored = RestoreRecord.parse(entries.get(KvKeys(spec.key_prefix).restored, ABSENT).value)
    if restored is None or restored.at - restored.taken_at <= KEY_ROTATION_S:
        return None
    # A worker that the backup does not know leaves the Swarm and joins again, with new keys.
    is_survivor = swarm.node_id in restored.workers if restored.workers else has_lost_managers
    if not is_survivor or host.files.read(paths.RESTORE_SEEN) == str(restored.at):
        return None
    running_s = host.clock.monotonic() - host.systemd.unit(paths.ENGINE_UNIT).started_at_s
    return restored if host.clock.now() - running_s < restored.at else None


def plan_restart_after_restore(restored: RestoreRecord) -> Plan:
    """Make the step `restart` restart the Engine, once for each restore."""
    return change(mark_restart_pending(), WriteFile(paths.RESTORE_SEEN, str(restored.at), 0o600))


def without_ports(endpoints: Collection[str]) -> tuple[str, ...]:
    return tuple(endpoint.rpartition(":")[0] for endpoint in endpoints)


def diff_after_restore(spec: NodeSpec, state: LostManagers) -> Plan:
    """Redirect the Engine and restart Consul, or wait while the redirect is active."""
    if state.is_redirected:
        return wait(f"the Engine to reach the restored Swarm at {state.manager}")
    # The new servers never had the lost nodes in their gossip, and so cannot take them out of it.
    reason = "it would miss the lost nodes for three days"
    restart = restart_consul(spec, reason)
    return change(redirect_unit(state.manager, state.former, state.unused), restart)


def redirect_unit(
    manager: str, managers: Sequence[str], gossip_peers: Sequence[str]
) -> StartTransientUnit:
    """Return a unit that redirects what the Engine sends to these former addresses to `manager`.

    The NAT rules exist only while the unit runs; they are removed however it ends.
    """
    ports = (
        (managers, port_numbers.SWARM_MANAGER_PORT),
        (gossip_peers, port_numbers.ENGINE_GOSSIP_PORT),
    )
    properties = []
    for addresses, port in ports:
        if addresses:
            rule = f"OUTPUT -p tcp -d {','.join(addresses)} --dport {port}"
            rule += f" -m comment --comment nodeagent -j DNAT --to-destination {manager}"
            properties.append(f"ExecStartPre=iptables -w -t nat -I {rule}")
            properties.append(f"ExecStopPost=-iptables -w -t nat -D {rule}")
    return StartTransientUnit(
        paths.REDIRECT_UNIT,
        f"redirect the Engine from its former managers to {manager}",
        ("sleep", str(REDIRECT_DURATION_S)),
        tuple(properties),
    )
