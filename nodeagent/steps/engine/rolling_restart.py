"""The cluster's Engines are restarted one at a time, each while it can be spared.

The step `engine` has written new options, `kernel` a new command line, or the Swarm has a wrong
name for this node (`misnamed`). A member of the Swarm waits here until it holds the cluster's lock,
restarts its Engine or reboots, and lets go when it is a healthy member again. The lock hangs on a
session of Consul: a holder that dies loses it.

Every node may write the lock, workers too. Root on a worker can therefore hold it up, or have two
Engines restart together. A server does not count on it alone: it restarts its own Engine only while
it sees all other managers, and a majority of Consul's servers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import Reboot, RestartUnit
from nodeagent.converge.cluster_changes import ReleaseLock, TakeLock
from nodeagent.converge.plan import Plan, Step, change, done, wait
from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import ABSENT, MANAGER_SERVICE, Entry
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.engine.engine_state import Pending, awaits_restart
from nodeagent.steps.node.identity import NODE_NAME
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.update_records import Turn
from nodeagent.steps.swarm import hostname_mismatch, mode

# Longer than an Engine may take with options that it hangs over, and its restart with the old ones;
# but for one that works all the while, which is given more (engine_state.LONGEST_WORK_S).
# A machine that dies loses its sessions at once, with its health check.
LOCK_TTL_S = 600


@dataclass(frozen=True)
class RestartState:
    """What is due on this node, who holds the lock, and which servers are there."""

    node: str  # this node's name, under which it takes the lock
    pending: Pending | None  # what the Engine has yet to do about its options
    began_s: float  # when the Engine was started last, by the monotonic clock
    lock: Entry | None  # None: nobody has ever taken it
    managers: Mapping[str, bool]  # of the Swarm, by name, and whether reachable; as servers see it
    voters: tuple[str, ...] = ()  # Consul's servers, by name
    alive: tuple[str, ...] = ()  # those of them that answer
    reboot: bool = False  # the step `kernel` needs one, and the spec allows it
    is_going_down: bool = False  # the reboot has been asked for
    store_missed: bool = False  # the Engine of a classic Swarm has started without its store
    updated_node: str = ""  # another one, which is away for its updates; see steps/updates
    naming: hostname_mismatch.Naming = hostname_mismatch.Naming()

    @property
    def is_restart_due(self) -> bool:
        """Whether the Engine has to be restarted, or was and has yet to show its options."""
        return awaits_restart(self.pending)

    @property
    def is_restarted(self) -> bool:
        """Whether the restart that was due has happened."""
        if self.pending is None or not self.is_restart_due:
            return False
        return self.began_s > self.pending.at_s


def observe(spec: NodeSpec, host: Host) -> RestartState:
    """Read what is due here. Only a server that has something to do looks at the other servers."""
    pending_text = host.files.read(paths.ENGINE_RESTART_PENDING)
    engine = host.systemd.unit(paths.ENGINE_UNIT)
    state = RestartState(
        node=host.network.hostname(),
        pending=Pending.parse(pending_text),
        began_s=engine.began_s,
        lock=_lock(spec, host),
        managers={},
        reboot=_is_reboot_due(spec, host),
        is_going_down=host.files.exists(paths.REBOOT_REQUESTED),
        naming=hostname_mismatch.observe(host),
    )
    if host.files.exists(paths.STORE_MISSED):
        is_classic = _is_classic(spec, host)
        state = replace(state, store_missed=is_classic)
    has_something_to_do = state.reboot or state.pending is not None
    if has_something_to_do and spec.updates.window is not None:
        state = replace(state, updated_node=_updated_node(spec, host))
    if not spec.is_server or not has_something_to_do:
        return state
    alive: list[str] = []
    for member in host.consul.members():
        if member.server and member.alive:
            alive.append(member.name)
    voters = host.consul.voters()
    return replace(
        state,
        managers=_managers(spec, host),
        voters=tuple(voters.values()),
        alive=tuple(alive),
    )


def _lock(spec: NodeSpec, host: Host) -> Entry | None:
    key = Keys(spec.key_prefix).restart_lock
    entries = host.consul.get(key)
    return entries.get(key)


def _updated_node(spec: NodeSpec, host: Host) -> str:
    """Return which other node is updated now; "" for none, and where that has failed."""
    key = Keys(spec.key_prefix).update_turn
    turn = Turn.parse(host.consul.get(key).get(key, ABSENT).value)
    is_away = turn.phase in ("drain", "update", "return")
    return turn.node if is_away and turn.node != host.network.hostname() else ""


def _is_reboot_due(spec: NodeSpec, host: Host) -> bool:
    """Whether `kernel` has asked for a reboot since the last one, and the spec allows it."""
    kernel = spec.kernel
    if not kernel.memory_accounting or kernel.reboot != "once":
        return False
    boot_of_request = host.files.read(paths.KERNEL_REBOOT)
    if boot_of_request is None:
        return False
    this_boot = host.files.read(paths.BOOT_ID)
    return boot_of_request == this_boot


def _is_classic(spec: NodeSpec, host: Host) -> bool:
    info = host.engine.info()
    return mode.decide(spec, host, info).is_classic


def _managers(spec: NodeSpec, host: Host) -> Mapping[str, bool]:
    """Return the Swarm's managers, by name, and whether each can be reached."""
    if _is_classic(spec, host):
        return host.consul.instances(MANAGER_SERVICE)
    managers: dict[str, bool] = {}
    for node in host.engine.swarm_nodes():
        if node.role != "manager":
            continue
        # A machine that was made anew has a dead namesake, which counts until it is removed.
        is_namesake_reachable = managers.get(node.name, True)
        managers[node.name] = is_namesake_reachable and node.is_reachable
    return managers


def diff(spec: NodeSpec, state: RestartState) -> Plan:
    """Take the lock, restart the Engine or reboot, and release the lock: each in its own round."""
    if state.is_going_down:
        return wait("the reboot")
    if state.store_missed and not state.is_restart_due:  # the step `engine` sees to it next round
        return wait("the Engine's restart, because it has started without its store")
    naming = state.naming
    corrections = hostname_mismatch.correct(naming)
    if corrections:
        return change(*corrections)
    key = Keys(spec.key_prefix).restart_lock
    lock = state.lock or ABSENT
    session = lock.held_by(state.node)
    if not (state.is_restart_due or state.reboot):
        if session:
            return change(ReleaseLock(key, session))
        summary = "no restart of the Engine is due"
        return done(summary, is_pending=naming.is_watched, notice=naming.message)
    if state.is_restarted:
        return wait("the Engine to be a healthy member again")
    awaited = _awaited(spec, state, lock)
    if awaited:
        return wait(awaited)
    if not session:
        reason = "take the lock for restarting the Engine"
        return change(TakeLock(key, state.node, lock.index, reason, LOCK_TTL_S))
    if state.reboot:
        return change(Reboot(paths.REBOOT_REQUESTED, "for its new command line", session))
    reason = naming.message or f"{paths.DAEMON_JSON} changed"
    return change(RestartUnit(paths.ENGINE_UNIT, reason, session))


def _awaited(spec: NodeSpec, state: RestartState, lock: Entry) -> str:
    """Return what has to come before this node's Engine can be restarted; "" for nothing."""
    is_ours = bool(lock.held_by(state.node))
    if lock.session and not is_ours:
        return f"{_holder(lock)} to restart its Engine"
    if state.updated_node and not is_ours:
        return f"{state.updated_node} to be updated"
    if spec.servers < 3:  # two can spare none, and are restarted all the same
        return ""
    missing = missing_servers(state.managers, state.voters, state.alive)
    return f"{missing} before the Engine is restarted" if missing else ""


def _holder(lock: Entry) -> str:
    """Return the name of the node that holds the lock, if it is one.

    A worker's root can write anything into the lock.
    """
    if re.fullmatch(NODE_NAME, lock.value):
        return lock.value
    return "another node"


def missing_servers(
    managers: Mapping[str, bool], voters: Collection[str], alive: Collection[str]
) -> str:
    """Return whose absence forbids that a server's Engine goes, too; "" if one can be spared.

    `managers` has the Swarm's by name, and whether each can be reached; `voters` are Consul's
    servers.
    """
    silent_managers: list[str] = []
    for name, is_reachable in sorted(managers.items()):
        if not is_reachable:
            silent_managers.append(name)
    if _loses_majority(len(managers), len(silent_managers)):
        return f"Swarm manager {_names(silent_managers)}"
    dead_voters = set(voters) - set(alive)
    if _loses_majority(len(voters), len(dead_voters)):
        return f"Consul server {_names(sorted(dead_voters))}"
    return ""


def _names(absent: list[str]) -> str:
    """Return the names of absent servers; without any, a third one has yet to join."""
    return " and ".join(absent) or "no. 3"


def _loses_majority(servers: int, absent: int) -> bool:
    """Whether so many servers have no majority any more once one more is absent."""
    left = servers - absent - 1
    return servers > 0 and left < majority(servers)


STEP = Step(
    "restart",
    requires=("engine", "swarm", "services"),
    observe=observe,
    diff=diff,
)
