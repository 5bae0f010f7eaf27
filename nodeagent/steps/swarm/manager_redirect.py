"""A worker that has outlived all servers finds the managers of the restored Swarm.

Its Engine knows the old managers' addresses alone, and takes no others without a restart, which
would stop the containers. So for a while, what it sends there is redirected to a new manager. That
one tells it of all others, and brings it into their gossip.

After an old backup the Engine is restarted all the same, in its turn, to get the Swarm's keys.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import (
    Change,
    RestartContainer,
    RestartUnit,
    StartTransientUnit,
    WriteFile,
)
from nodeagent.converge.plan import Plan, change, wait
from nodeagent.machine.model import ABSENT, Entries, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul.consul_config import CONTAINER
from nodeagent.steps.engine.config_rollback import restart_is_due
from nodeagent.steps.records.backup_records import Restored
from nodeagent.steps.records.kv_keys import Keys

# The Engine tries its first managers' gossip once a minute (moby libnetwork/networkdb/cluster.go).
REDIRECTED_S = 150
# The Swarm replaces one of its gossip's three keys so often (swarmkit manager/keymanager), and a
# running Engine follows a difference of one key only (moby libnetwork/agent.go, `handleKeyChange`).
# To follow one backwards, it needs `SwarmStore.with_lamport_clock_advanced`.
KEY_PERIOD_S = 12 * 3600


@dataclass(frozen=True)
class Estrangement:
    """The Engine knows none of its Swarm's managers."""

    former: tuple[str, ...]  # the addresses that it knows
    silent: tuple[str, ...]  # of them, those that no node has now
    manager: str  # the address of a new one
    is_redirected: bool


def observe(
    spec: NodeSpec, host: Host, swarm: SwarmInfo, entries: Entries, managers: Mapping[str, bool]
) -> Estrangement | None:
    """`managers` are those in Consul's catalogue by ip:port, and whether they answer."""
    restored = Restored.parse(entries.get(Keys(spec.key_prefix).restored, ABSENT).value)
    if restored is None or not swarm.managers:
        return None
    answering_first = sorted(managers, key=lambda place: not managers[place])
    present = _addresses(answering_first) or (restored.address,)
    former = _addresses(swarm.managers)
    if set(former) & set(present):
        return None
    in_use = {member.address for member in host.consul.members() if member.alive}
    return Estrangement(
        former=former,
        silent=tuple(address for address in former if address not in in_use),
        manager=present[0],
        is_redirected=host.systemd.unit(paths.REDIRECT_UNIT).is_active,
    )


def restore_with_old_keys(
    spec: NodeSpec, host: Host, swarm: SwarmInfo, entries: Entries, *, is_estranged: bool
) -> Restored | None:
    """Return the restore, if it may have set this Engine's keys back by more than one rotation.

    That can also happen to a worker that is not estranged: a new server has an old one's address.
    """
    restored = Restored.parse(entries.get(Keys(spec.key_prefix).restored, ABSENT).value)
    if restored is None or restored.at - restored.taken_at <= KEY_PERIOD_S:
        return None
    # A worker that the backup does not know leaves the Swarm and joins again, with new keys.
    is_survivor = swarm.node_id in restored.workers if restored.workers else is_estranged
    if not is_survivor or host.files.read(paths.RESTORE_SEEN) == str(restored.at):
        return None
    running_s = host.clock.monotonic() - host.systemd.unit(paths.ENGINE_UNIT).began_s
    return restored if host.clock.now() - running_s < restored.at else None


def plan_restart(restored: Restored) -> Plan:
    """Have the step `restart` restart the Engine in this node's turn, once for each restore."""
    return change(restart_is_due(), WriteFile(paths.RESTORE_SEEN, str(restored.at), 0o600))


def _addresses(places: Collection[str]) -> tuple[str, ...]:
    return tuple(place.rpartition(":")[0] for place in places)


def diff(spec: NodeSpec, state: Estrangement) -> Plan:
    if state.is_redirected:
        return wait(f"the Engine to reach the restored Swarm at {state.manager}")
    # The new servers never had the lost nodes in their gossip, and so cannot take them out of it.
    reason = "it would miss the lost nodes for three days"
    restart: Change = RestartUnit(paths.CONSUL_UNIT, reason)
    if spec.consul.runtime == "container":
        restart = RestartContainer(CONTAINER, reason)
    return change(_redirect(state), restart)


def _redirect(state: Estrangement) -> StartTransientUnit:
    """Return a unit that has the rules while it lasts: systemd removes them however it ends."""
    ports = ((state.former, paths.SWARM_MANAGER_PORT), (state.silent, paths.ENGINE_GOSSIP_PORT))
    properties = []
    for addresses, port in ports:
        if addresses:
            rule = f"OUTPUT -p tcp -d {','.join(addresses)} --dport {port}"
            rule += f" -m comment --comment nodeagent -j DNAT --to-destination {state.manager}"
            properties.append(f"ExecStartPre=iptables -w -t nat -I {rule}")
            properties.append(f"ExecStopPost=-iptables -w -t nat -D {rule}")
    return StartTransientUnit(
        paths.REDIRECT_UNIT,
        f"redirect the Engine from its former managers to {state.manager}",
        ("sleep", str(REDIRECTED_S)),
        tuple(properties),
    )
