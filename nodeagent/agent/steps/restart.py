"""The step `restart`: restarts the cluster's Engines one at a time, without losing a quorum.

A restart is needed when the step `engine` has written new options, when `kernel` has written a new
command line, when the Swarm has a wrong name for this node, or when the Engine keeps the Swarm
state `error` although it has recovered. A member of the Swarm waits here until it holds the
maintenance lock and is drained, restarts its Engine or reboots, and releases the lock when it is a
healthy member again. The lock belongs to a Consul session, so a holder that dies loses it.

A lock that was taken for a restart of Consul is released here too.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from nodeagent.agent.converge.changes import Change, Reboot, RestartUnit, WriteFile
from nodeagent.agent.converge.cluster_changes import DeleteKeys, ReleaseLock, UpdateRecord
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.steps import disruption, swarm_mode
from nodeagent.agent.steps.engine_state import PendingAction, awaits_restart, mark_restart_pending
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, EngineInfo, Entry
from nodeagent.machine.protocols import Host
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import Disruption, Objection
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.drain_records import (
    NO_RESPONSE_TIMEOUT_S,
    DrainRequest,
    DrainStatus,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

# How long the Swarm may list this node under a wrong name. An Engine reports a new name after 20 s,
# and the other managers cut its connections after 60 s.
WRONG_NAME_GRACE_S = 150.0
_RESTARTED = " (restarted)"  # appended to the wrong name in the marker file


@frozen_dataclass
class HostnameState:
    """The Swarm's name for this node if that name is wrong, and since when it has been wrong."""

    wrong_name: str | None = None  # "": the name is right; None: it is unknown at the moment
    grace_period: GracePeriod = GracePeriod(paths.HOSTNAME_MISMATCH)  # its fault is the wrong name

    @property
    def message(self) -> str:
        """The notice for the node's status line; "" if the name is right."""
        return f"the Swarm calls this node {self.wrong_name}" if self.wrong_name else ""

    @property
    def is_restart_untried(self) -> bool:
        """Whether the name is wrong, and the Engine has not been restarted for it yet."""
        return bool(self.wrong_name) and self.grace_period.fault != f"{self.wrong_name}{_RESTARTED}"


@frozen_dataclass
class OwnDrain:
    """This node's drain, while its agent holds the lock."""

    is_needed: bool = False  # it has tasks that other nodes can take
    request: Entry = ABSENT
    status: DrainStatus | None = None
    now: float = 0.0  # in s since 1970


@frozen_dataclass
class RestartState:
    """This node's pending restart, the maintenance lock, and any objection to a restart."""

    node: str  # this node's name, under which it takes the lock
    pending: PendingAction | None  # what the Engine still has to do to apply its options
    began_s: float  # when the Engine was started last, by the monotonic clock
    lock: MaintenanceLock
    objection: Objection | None = None  # to the restart or reboot that is due
    data_work: str = ""  # the move, restore or job that is using this node, while a restart is due
    needs_reboot: bool = False  # the step `kernel` needs one, and the spec allows it
    is_going_down: bool = False  # the reboot has been requested
    store_missed: bool = False  # a classic Swarm's Engine has started without its cluster store
    drain: OwnDrain = OwnDrain()
    hostname: HostnameState = HostnameState()
    has_stale_error: bool = False  # see `SwarmInfo`

    @property
    def restart_reason(self) -> str:
        if self.has_stale_error:
            return "its Swarm state stays error although it has recovered"
        return self.hostname.message or f"{paths.DAEMON_JSON} changed"

    @property
    def is_restart_due(self) -> bool:
        """Whether the Engine has to be restarted, or was and has yet to confirm its options."""
        return awaits_restart(self.pending)

    @property
    def waits_for_data_work(self) -> bool:
        """Whether a move, a restore or a job goes first.

        It may depend on a repair. A command that holds the lock for this node has checked already.
        """
        is_repair = self.has_stale_error or bool(self.hostname.message)
        is_ordered = any(each.is_command and each.node == self.node for each in self.lock.holders)
        return bool(self.data_work) and not (is_repair or is_ordered)

    @property
    def disruption(self) -> Disruption:
        return "reboot" if self.needs_reboot else "restart-engine"

    @property
    def is_restarted(self) -> bool:
        """Whether the restart that was due has happened."""
        if self.pending is None or not self.is_restart_due:
            return False
        return self.began_s > self.pending.at_s


def observe(spec: NodeSpec, host: Host) -> RestartState:
    """Read what is pending here. Only a node with a restart due observes the cluster."""
    pending_text = host.files.read(paths.ENGINE_RESTART_PENDING)
    engine = host.systemd.unit(paths.ENGINE_UNIT)
    info = None
    with contextlib.suppress(HostError):  # other steps report an Engine that does not answer
        info = host.engine.info()
    state = RestartState(
        node=host.network.hostname(),
        pending=PendingAction.parse(pending_text),
        began_s=engine.started_at_s,
        lock=disruption.read_lock(spec, host),
        needs_reboot=_is_reboot_due(spec, host),
        is_going_down=host.files.exists(paths.REBOOT_REQUESTED),
        hostname=_observe_hostname(host, info),
        has_stale_error=info is not None and info.swarm.has_stale_error,
    )
    if host.files.exists(paths.CLUSTER_STORE_MISSED):
        is_classic = _is_classic(spec, host)
        state = replace(state, store_missed=is_classic)
    if state.lock.entry.held_by(state.node):
        state = replace(state, drain=_observe_drain(spec, host, state))
    if state.is_restarted or not (state.is_restart_due or state.needs_reboot):
        return state
    if info is not None:
        work = disruption.own_data_work(spec, host) or disruption.own_running_job(host, info)
        state = replace(state, data_work=work)
    return replace(state, objection=disruption.own_objection(spec, host, state.disruption))


def _observe_drain(spec: NodeSpec, host: Host, state: RestartState) -> OwnDrain:
    """Observe this node's drain, and whether the restart needs one.

    A reboot has its own drain, and the servers cannot drain a node that the Swarm lists under the
    wrong name.
    """
    keys = KvKeys(spec.key_prefix)
    request_key, status_key = keys.drain_request(state.node), keys.drain_status(state.node)
    entries = host.consul.get(request_key, status_key)
    is_native = (host.files.read(paths.SWARM_MODE) or "").strip() == "native"
    is_for_options = not (state.needs_reboot or state.has_stale_error or state.hostname.message)
    can_drain = is_native and is_for_options and state.is_restart_due and not state.is_restarted
    return OwnDrain(
        is_needed=can_drain and host.engine.has_tasks() and len(host.consul.members()) > 1,
        request=entries.get(request_key, ABSENT),
        status=DrainStatus.parse(entries.get(status_key, ABSENT).value),
        now=host.clock.now(),
    )


def _is_reboot_due(spec: NodeSpec, host: Host) -> bool:
    """Whether the step `kernel` has requested a reboot in this boot, and the spec allows it."""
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
    return swarm_mode.decide(spec, host, info).is_classic


def diff(spec: NodeSpec, state: RestartState) -> Plan:
    """Take the lock, drain, restart the Engine or reboot, and release: each in its own round."""
    if state.is_going_down:
        return wait("the reboot")
    if state.store_missed and not state.is_restart_due:  # the step `engine` handles it next round
        return wait("the Engine's restart, because it has started without its store")
    if state.has_stale_error and not state.is_restart_due:
        return change(mark_restart_pending())
    hostname = state.hostname
    corrections = _plan_restart_for_hostname(hostname)
    if corrections:
        return change(*corrections)
    if not (state.is_restart_due or state.needs_reboot):
        return release_lock(spec, state)
    if state.is_restarted:
        return wait("the Engine to be a healthy member again")
    return _restart_under_lock(state)


def _restart_under_lock(state: RestartState) -> Plan:
    if state.objection or state.waits_for_data_work:
        return _postpone(state)
    if plan := disruption.take_lock(state.lock, state.node, state.disruption) or _request_drain(
        state
    ):
        return plan
    session = state.lock.entry.held_by(state.node)
    if state.needs_reboot:
        return change(Reboot(paths.REBOOT_REQUESTED, "for its new command line", session))
    return change(RestartUnit(paths.ENGINE_UNIT, state.restart_reason, session))


def _postpone(state: RestartState) -> Plan:
    """Wait without taking the lock, so that other nodes can have it."""
    request = DrainRequest.parse(state.drain.request.value)
    if request and request.is_for_restart:
        key = state.lock.keys.drain_request(state.node)
        return change(DeleteKeys((key,), "end this node's drain, since its restart has to wait"))
    if state.objection:
        return disruption.postponed(state.disruption, state.objection)
    if session := state.lock.entry.held_by(state.node):  # the move may be waiting for the lock
        return change(ReleaseLock(state.lock.keys.restart_lock, session))
    return disruption.wait_for_data_work(state.disruption, state.data_work)


def release_lock(_spec: NodeSpec, state: RestartState) -> Plan:
    """Release the lock once the servers have ended the drain, which the step `quorum` cancels."""
    session = state.lock.entry.held_by(state.node)
    is_undraining = state.drain.status is not None and not state.drain.request.value
    if session and not is_undraining:
        return change(ReleaseLock(state.lock.keys.restart_lock, session))
    is_pending = is_undraining or state.hostname.is_restart_untried
    notice = state.hostname.message
    return done("no restart of the Engine is due", is_pending=is_pending, notice=notice)


def _request_drain(state: RestartState) -> Plan | None:
    """Request a drain first; None once it has ended, or if the servers do not answer in time."""
    drain = state.drain
    if not drain.is_needed:
        return None
    request = DrainRequest.parse(drain.request.value)
    if request is None:
        request = DrainRequest.for_restart(drain.now)
        key, reason = state.lock.keys.drain_request(state.node), "request this node's drain"
        return change(UpdateRecord(key, request.dump(), drain.request.index, reason))
    status = request.matching(drain.status)
    timeout_s = request.max_wait_s if status else NO_RESPONSE_TIMEOUT_S
    if (status and status.state != "moving") or abs(drain.now - request.made_at) > timeout_s:
        return None
    return wait("this node's tasks to move to others, before its Engine restarts")


# -- Wrong host names


def _observe_hostname(host: Host, engine: EngineInfo | None) -> HostnameState:
    name = None
    with contextlib.suppress(HostError):  # other steps report an Engine that does not answer
        name = _name_in_swarm(host, engine)
    if name == host.network.hostname():
        name = ""
    return HostnameState(name, GracePeriod.observe(host, paths.HOSTNAME_MISMATCH))


def _name_in_swarm(host: Host, engine: EngineInfo | None) -> str | None:
    """Return this node's name in the Swarm; None if it is unknown.

    A manager reads it in the Swarm's list. A worker can only see the name that its Engine reports.
    """
    if engine is None or engine.swarm.state != "active":
        return None
    if not engine.swarm.is_manager:
        return engine.name or None
    entry = swarm_nodes.by_id(host.engine.swarm_nodes(), engine.swarm.node_id)
    if entry is None or entry.state != swarm_nodes.READY:
        return None
    return entry.name or None


def _plan_restart_for_hostname(state: HostnameState) -> tuple[Change, ...]:
    """Return the changes that start or end the grace period, and mark a restart once it is over.

    The Swarm can list an Engine under a name other than its machine's host name. During an
    election, a request can be forwarded by two managers. The leader then attributes it to the first
    of them (swarmkit ca/forward.go), and may list that manager with the name and the labels of the
    requesting node, until it registers again. The other managers make it do so (`members.py`),
    unless it is their leader. Also, an Engine with a hostname of its own (ProtectHostname=) keeps
    the one that the machine had when the Engine started.

    Tasks that are pinned to a name then run on the wrong machine. So the step `restart` restarts
    the Engine, once for each wrong name in a boot.
    """
    grace_period, wrong_name = state.grace_period, state.wrong_name
    if wrong_name == "" and grace_period.is_started:
        return (grace_period.clear(),)
    if not wrong_name or not state.is_restart_untried:
        return ()
    elapsed_s = grace_period.elapsed_s(wrong_name)
    if elapsed_s is None:
        return (grace_period.start(wrong_name),)
    if elapsed_s < WRONG_NAME_GRACE_S:
        return ()
    restart = PendingAction("restart", grace_period.now_s)
    return (
        WriteFile(paths.ENGINE_RESTART_PENDING, restart.dump(), 0o600),
        grace_period.start(f"{wrong_name}{_RESTARTED}"),
    )


STEP = Step(
    "restart",
    requires=("engine", "swarm", "services"),
    observe=observe,
    diff=diff,
)
