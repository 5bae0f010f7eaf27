"""Takes one node out of service and brings it back, for `push`, `reboot` and `remove`.

`Maintenance.run` implements the sequence. It holds the cluster's maintenance lock
(shared/maintenance_lock.py), and keeps it if the node or the services do not come back. The next
command can safely take that lock over: it holds the `flock` on the servers, so the earlier command
must have exited.

A node that a move or a restore is using stays in service (shared/volumes/locks.py). These may in
turn wait for the maintenance lock or for the end of a drain, so a command gives up both while it
waits for them. It likewise waits for a job that depends on the node (shared/jobs.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, ParamSpec

from nodeagent.core import json_records
from nodeagent.core.advice import Line, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, NodeagentError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.core.quantities import DAY_S
from nodeagent.laptop import disruption, maintenance_on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import PushLock
from nodeagent.laptop.push.plan import parse_or_none
from nodeagent.laptop.services import PATIENCE_S, RemoteServices, ServicesDown
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.consul import NoLeader, RemoteConsul
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.ssh.parallel import SCRIPT_TIMEOUT_S, shared_property
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Op, short_hostname
from nodeagent.machine.process import threads
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_node import CallFailed
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.disruption import ENDS_TASKS, Disruption
from nodeagent.shared.jobs import RunningJob, running_jobs
from nodeagent.shared.maintenance_lock import UPDATE, Holder, MaintenanceLock, command_to_finish
from nodeagent.shared.records.drain_records import MANUAL, Cordon, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys, keys_of
from nodeagent.shared.volumes import locks

POLL_S = 2.0
SETTLE_S = 60.0  # for the other servers to notice that one has returned
LOCK_TTL_S = 1800  # for how long the lock outlasts its command; Consul may wait twice as long
RENEW_INTERVAL_S = 60.0
# A move that is waiting for the maintenance lock claims its nodes for a moment at each attempt.
BRIEF_USE_S = 10.0
RECORD_LIFETIME_S = DAY_S  # of what an unfinished command has left for the next one
IF_STUCK = "If that is stuck, end its command, and add --force to this one."
TO_INTERRUPT = "To interrupt it, add --force."
P = ParamSpec("P")


@frozen_dataclass
class Outage:
    """A planned outage of one node. With `drain="attempt"`, a failed drain does not stop it.

    `check` is called with each check of the disruptions, and may raise RefusedError.
    """

    machine: Target
    state: NodeState
    disruptions: Sequence[Disruption]
    drain: Literal["none", "attempt", "required"]
    check: Callable[[], None] = lambda: None

    @property
    def node(self) -> str:
        """Its name in the cluster."""
        return short_hostname(self.state.hostname or self.machine.name)

    @property
    def ends_tasks(self) -> bool:
        return any(each in ENDS_TASKS for each in self.disruptions)


@frozen_dataclass
class _AwaitedServices:
    """`KvKeys.awaited_services`: the services that were running before the node's outage."""

    node: str
    ids: tuple[str, ...]
    at: float


class _Use(NamedTuple):
    """What is using a node, and how to go ahead without waiting for it."""

    description: str
    advice: str


class _NodeInUse(RefusedError):
    """A move, a restore or a job is using the node."""

    def __init__(self, node: str, use: _Use) -> None:
        super().__init__(
            f"{node} was not changed, because {use.description}: run this again when that has "
            f"ended. {use.advice}"
        )


@dataclass
class NodeUses:
    """Finds the moves, restores and jobs for which a command has to wait."""

    consul: RemoteConsul
    is_forced: bool  # only running moves and restores count, and not those without a command
    _reported: set[RunningJob] = field(default_factory=set, init=False)
    _awaited_stacks: set[str] = field(default_factory=set, init=False)  # of the jobs waited for

    def wait(self, node: str, timeout_s: float, *, ends_tasks: bool = True) -> None:
        """Wait until nothing is using a node; raises RefusedError after the timeout.

        It returns if Consul does not answer, and takes no lock, so a later check is still needed.
        """
        cluster, shown = self.consul.cluster, None
        for _ in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=timeout_s):
            try:
                use = self.find(node, ends_tasks=ends_tasks, is_patient=shown is not None)
            except HostError:
                return
            if use is None:
                return
            if use != shown:
                cluster.say(f"Waiting, because {use.description}. {use.advice}")
            shown = use
        assert shown is not None
        raise _NodeInUse(node, shown)

    def find(self, node: str, *, ends_tasks: bool, is_patient: bool = True) -> _Use | None:
        """Raises HostError. A job that `is_forced` overrides is reported, once."""
        consul = self.consul if is_patient else replace(self.consul, patience_s=0)
        keys = keys_of(consul.cluster.directory.cluster_name())
        prefixes = (keys.data_locks,) if self.is_forced else locks.prefixes_of_users(keys)
        entries = consul.get(*prefixes)
        if description := locks.nodes_in_use(keys, entries).get(node):
            return _Use(description, IF_STUCK)
        job = self._running_job(node) if ends_tasks else None
        if job and not self.is_forced:
            self._awaited_stacks.add(job.stack)
            return _Use(str(job), TO_INTERRUPT)
        # After a migration, the deployment that has started it still has to update the services.
        for claim in locks.claims_in(keys, entries):
            if self._awaited_stacks.intersection(claim.stacks):
                return _Use(f"{claim} has not finished", TO_INTERRUPT)
        if job and job not in self._reported:
            self._reported.add(job)
            consul.cluster.say(f"Warning: {job}. --force interrupts it, and it is not repeated.")
        return None

    def _running_job(self, node: str) -> RunningJob | None:
        with contextlib.suppress(HostError):  # the change may be what repairs the Swarm
            listing, _ = RemoteServices(self.consul.cluster, self.consul.servers).read(timeout_s=0)
            return running_jobs(listing).get(node)
        return None


@dataclass
class Maintenance:
    """The outages of one command. Its methods raise RefusedError and HostError."""

    cluster: RemoteCluster
    lock: PushLock
    command: Literal["push", "reboot", "remove"]
    states: Mapping[Target, NodeState]  # of the machines that answered when the command began
    timeout_s: float  # for the lock, for a node to be ready, and for the services
    is_forced: bool
    _phase: Literal["preparing", "acting", "acted"] = field(default="preparing", init=False)
    _session: str = field(default="", init=False)
    _earlier_ids: tuple[str, ...] | None = field(default=None, init=False)  # see `_take_lock`
    _is_leaderless: bool | None = field(default=None, init=False)  # None: not known yet

    @shared_property
    def _servers(self) -> list[Target]:
        return node_state.servers_in(self.states)

    @shared_property
    def consul(self) -> RemoteConsul:
        return RemoteConsul(self.cluster, list(self._servers))

    @shared_property
    def services(self) -> RemoteServices:
        return RemoteServices(self.cluster, self._servers)

    @shared_property
    def uses(self) -> NodeUses:
        return NodeUses(self.consul, self.is_forced)

    @shared_property
    def keys(self) -> KvKeys:
        return keys_of(self.cluster.directory.cluster_name())

    def run(
        self, outage: Outage, act: Callable[[], None], prepare: Callable[[], None] = lambda: None
    ) -> None:
        """Check, drain, check again, act, wait for the services, and release the lock.

        `prepare` runs before the drain. `act` must return when the node is ready again, or has left
        the cluster. Raises ServicesDown if the node is fine but the services are not up.
        """
        # A drain that an earlier command has left may be what a restore is waiting for.
        if outage.disruptions and not outage.state.is_drained_by_push:
            self.uses.wait(outage.node, self.timeout_s, ends_tasks=outage.ends_tasks)
        with threads.repeating(self._renew_lock, RENEW_INTERVAL_S):
            for waited_s in polling.attempts(self.cluster.clock, interval_s=POLL_S):
                try:
                    self._attempt(outage, act, prepare)
                    return
                except _NodeInUse:  # the drain has ended, and the lock is released
                    if waited_s >= self.timeout_s:
                        raise
                self.uses.wait(outage.node, self.timeout_s, ends_tasks=outage.ends_tasks)

    def _attempt(
        self, outage: Outage, act: Callable[[], None], prepare: Callable[[], None]
    ) -> None:
        is_leaving = "leave" in outage.disruptions
        context = f"{outage.machine.name} {'is removed' if is_leaving else 'is back'}"
        self._earlier_ids, self._phase = None, "preparing"
        try:
            self._earlier_ids = self._take_lock(outage)
            self._check_unused(outage)
            self._wait_until_allowed(outage)
            awaited = set() if outage.state.is_classic else self.services.running()
            awaited.update(self._earlier_ids)
            prepare()
            self._record_awaited(outage, awaited)
            self._drain(outage)
            self._check_unused(outage)
            self._confirm_lock(outage)
            self._check(outage)
            # The phase becomes "acted" when `act` uses `call`. Leaving and mere waiting do not use
            # it.
            self._phase = "acted" if is_leaving or not outage.disruptions else "acting"
            act()
            if not is_leaving:  # a removed node cannot be brought back for a service
                self._undrain(outage.machine)
                self._wait_for_services(awaited, context, patience_s=self.timeout_s)
            self._record_awaited(outage, ())
            self._release()
        except ServicesDown:
            if self.command != "push":  # which may continue with a rollback
                self._report_kept_lock(outage.machine, may_be_drained=False)
            raise
        except (NodeagentError, OSError, KeyboardInterrupt) as error:
            self._clean_up_after_error(outage, error)
            raise
        if is_leaving:
            self._wait_for_services(awaited, context, removed=outage.machine)

    def forget(self, *nodes: str) -> None:
        """Release a lock that an earlier command has kept for a node with nothing left to do.

        That is any command's lock for a node that `remove` has removed, and otherwise only the lock
        of an earlier run of this command.
        """
        self.consul.patience_s = 0
        with contextlib.suppress(HostError):  # it expires in any case
            lock = MaintenanceLock.among(self.keys, self.consul.get(self.keys.restart_lock))
            for holder in lock.holders:
                if holder.node in nodes and self.command in ("remove", holder.purpose):
                    self.consul.destroy_session(lock.entry.session)
                    self.consul.transact(Op("delete", self.keys.awaited_services))

    def call(
        self,
        machine: Target,
        change: Callable[P, RemoteResult],
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> RemoteResult:
        """Change a machine, after confirming that we still hold the lock.

        A function that fails, as on a full disk, has the same result as a program that fails.
        """
        self.lock.confirm()
        if self._phase == "acting":
            self._phase = "acted"
        node = self.cluster.shell.node(machine, timeout_s=SCRIPT_TIMEOUT_S)
        try:
            return node.call(change, *arguments, **keywords)
        except CallFailed as error:
            return RemoteResult(1, "", error.cause)

    # -- The maintenance lock

    def _take_lock(self, outage: Outage) -> tuple[str, ...]:
        """Wait for the lock; return the services that an earlier command was still waiting for."""
        keys, shown = self.keys, None
        for waited_s in polling.attempts(self.cluster.clock, interval_s=POLL_S):
            try:
                entries = self.consul.get(
                    keys.restart_lock, keys.update_slot, keys.awaited_services
                )
            except NoLeader:
                if self.command != "push" or self._is_leaderless is False:
                    raise
                self.consul.patience_s, self._is_leaderless = 0, True
                self._show(outage, "continue without the maintenance lock: Consul has no leader")
                return ()
            self.consul.patience_s, self._is_leaderless = RemoteConsul.patience_s, False
            lock = MaintenanceLock.among(keys, entries)
            holder = next((each for each in lock.holders if self._has_to_wait(outage, each)), None)
            if holder is None:
                self._check_earlier_node(outage, lock)
                record = entries.get(keys.awaited_services, ABSENT).value
                awaited = self._earlier_services(outage, record)
                if self._acquire(outage, lock):
                    return awaited
            elif holder != shown:
                shown = holder
                self._show(outage, f"wait for the maintenance lock: {holder}")
            if waited_s >= self.timeout_s:
                break
        status = shell_command("nodeagent", "status", self.cluster.directory.path, "--watch")
        raise RefusedError(
            f"{outage.machine.name} was not changed, because {shown or 'the lock is contended'}: "
            f"run this again when that has ended. To follow it:",
            status,
        )

    def _has_to_wait(self, outage: Outage, holder: Holder) -> bool:
        """Whether to wait for a holder. A node with a stuck restart or update may need our fix."""
        if holder.purpose != UPDATE:
            return not holder.is_command and holder.node != outage.node
        specs = [parse_or_none(self.states[each].spec) for each in self._servers]
        has_updates = any(spec and spec.updates.window is not None for spec in specs)
        return has_updates and not (holder.node == outage.node and holder.details)

    def _check_earlier_node(self, outage: Outage, lock: MaintenanceLock) -> None:
        """Refuse to take a node out of service while an earlier command has left another out."""
        is_out = outage.state.is_drained_by_push
        holder = next((each for each in lock.holders if each.is_command), None)
        if holder is None or holder.node == outage.node or is_out or self.is_forced:
            return
        earlier = self.cluster.find_machine(holder.node)
        if earlier is None or earlier in self.lock.left_out:
            return
        state = node_state.answered(node_state.read_states(self.cluster, [earlier])).get(earlier)
        is_back = state and state.status.state == "ready" and not state.is_drained_by_push
        if is_back or (state and not state.is_node):
            return
        directory = str(self.cluster.directory.path)
        command = command_to_finish(holder.purpose, directory, earlier.name)
        raise RefusedError(
            f"{holder.summary}, which has not finished: add --force, or first run", command
        )

    def _earlier_services(self, outage: Outage, text: str) -> tuple[str, ...]:
        """Return the recorded services if the record is for this node; otherwise wait for them."""
        record = json_records.parse(_AwaitedServices, text)
        now = self.cluster.clock.now()
        if record is None or self.is_forced or now - record.at > RECORD_LIFETIME_S:
            return ()
        if record.node == outage.node:
            return record.ids
        context = f"an earlier command has taken {record.node[:64]} out of service"
        try:
            self._wait_for_services(record.ids, context)
        except ServicesDown as error:
            raise RefusedError([error.advice, "Then run this again, or add --force."]) from error
        return ()

    def _acquire(self, outage: Outage, lock: MaintenanceLock) -> bool:
        key = self.keys.restart_lock
        self.consul.servers.sort(key=outage.machine.__eq__)  # a session ends if its server leaves
        self.lock.confirm()
        session = self.consul.create_session(key, LOCK_TTL_S)
        value = f"{outage.node} {self.command} {self.lock.owner}"
        ops = [*lock.unchanged, Op("delete", key), Op("lock", key, value, session=session)]
        self._session = session  # first, so that an interruption releases it
        if not self.consul.transact(*ops):
            self._release()
        return bool(self._session)

    def _confirm_lock(self, outage: Outage) -> None:
        if not self._session:
            return
        self.consul.renew_session(self._session)
        keys = self.keys
        lock = MaintenanceLock.among(keys, self.consul.get(keys.restart_lock, keys.update_slot))
        others = [str(each) for each in lock.holders if self._has_to_wait(outage, each)]
        if others or lock.entry.session != self._session:
            cause = others[0] if others else "this command has lost the maintenance lock"
            raise RefusedError(f"{outage.machine.name} was not changed: {cause}; run this again")

    def _renew_lock(self) -> None:
        """Runs in a thread, so it has its own client: a client reorders its list of servers."""
        if session := self._session:
            with contextlib.suppress(HostError):  # the TTL allows for many failures
                RemoteConsul(self.cluster, list(self._servers), patience_s=0).renew_session(session)

    def _record_awaited(self, outage: Outage, ids: Collection[str]) -> None:
        if self._session:
            key = self.keys.awaited_services
            record = _AwaitedServices(outage.node, tuple(sorted(ids)), self.cluster.clock.now())
            op = Op("set", key, json_records.dump(record)) if ids else Op("delete", key)
            self.consul.transact(op)

    def _release(self) -> None:
        if self._session:
            self.consul.destroy_session(self._session)
        self._session = ""

    # -- Checks and drains

    def _check(self, outage: Outage) -> None:
        planned = [(outage.machine, each) for each in outage.disruptions]
        disruption.check(self.cluster, planned, is_forced=self.is_forced)
        outage.check()

    def _check_unused(self, outage: Outage) -> None:
        """Raise _NodeInUse if anything is using the node, although we hold the lock."""
        if not (self._session and outage.disruptions):
            return
        for _ in polling.attempts(self.cluster.clock, interval_s=POLL_S, timeout_s=BRIEF_USE_S):
            use = self.uses.find(outage.node, ends_tasks=outage.ends_tasks)
            if use is None:
                return
        assert use is not None
        raise _NodeInUse(outage.node, use)

    def _wait_until_allowed(self, outage: Outage) -> None:
        """Wait until the outage endangers neither a quorum nor data; raises RefusedError."""
        for waited_s in polling.attempts(self.cluster.clock, interval_s=POLL_S):
            try:
                self._check(outage)
                return
            except RefusedError:
                if waited_s >= SETTLE_S:
                    raise
                if waited_s < POLL_S:
                    self._show(outage, "wait until this risks neither a quorum nor data")

    def _drain(self, outage: Outage) -> None:
        if outage.drain == "none":
            return
        name, key = outage.machine.name, self.keys.drain_request(outage.node)
        self._show(outage, "drain it")
        drain = maintenance_on_node.drain_for_command
        result = self.call(outage.machine, drain, self.command, key, is_forced=self.is_forced)
        if result.exit_code == 0:
            return
        problem = f"{name} could not be drained: {failure_cause(result)}"
        if outage.drain == "attempt":
            self.cluster.say(problem)
            return
        force = shell_command("nodeagent", "drain", self.cluster.directory.path, name, "--force")
        raise RefusedError(f"{problem}. It was not changed; correct that, or first run", force)

    def _undrain(self, machine: Target) -> None:
        result = self.call(machine, maintenance_on_node.undrain)
        if result.exit_code != 0:
            raise HostError("end the drain of", machine.name, failure_cause(result))

    def _clean_up_after_error(self, outage: Outage, error: BaseException) -> None:
        """End the drain and release the lock, unless the node may be shutting down or broken."""
        machine, has_acted = outage.machine, self._phase == "acted"
        if not self._session and not self._is_leaderless:
            return
        with contextlib.suppress(NodeagentError, KeyboardInterrupt):
            has_ended = has_acted and isinstance(error, RefusedError)
            is_back = has_ended and self.cluster.watcher.read_status(machine).state == "ready"
            if is_back or not has_acted:
                self._undrain(machine)
                if not has_acted and self._earlier_ids is not None:
                    self._record_awaited(outage, self._earlier_ids)
                self._release()
                return
        self._report_kept_lock(machine, may_be_drained=outage.drain != "none")

    def _report_kept_lock(self, machine: Target, *, may_be_drained: bool) -> None:
        drained = "may be drained, and " if may_be_drained else ""
        self.cluster.say(
            f"{machine.name}: {drained}keeps the maintenance lock until you run this again, "
            f"or for {LOCK_TTL_S // 60} minutes at least"
        )

    def _show(self, outage: Outage, activity: str) -> None:
        self.cluster.say(Progress.of(outage.machine.name, activity))

    # -- Services

    def _wait_for_services(
        self,
        ids: Collection[str],
        context: str,
        patience_s: float = PATIENCE_S,
        removed: Target | None = None,
    ) -> None:
        """Wait for these services, except those that the owner has since left without a node.

        The Swarm may still list the `removed` machine as drained, but that drain was ours.
        """
        if not ids:
            return
        listing, _ = self.services.read()
        nodes = [n for n in listing.nodes if not removed or self.cluster.machine_of(n) != removed]
        withdrawn = self._withdrawn_nodes(nodes)
        awaited = set(ids)
        for service in listing.services:
            needed = _needed_nodes(service, listing.nodes, withdrawn)
            if service.id in awaited and needed:
                awaited.remove(service.id)
                self.cluster.say(self._describe_withdrawn(service.name, needed[0]))
        self.services.wait(awaited, context, self.timeout_s, patience_s)

    def _withdrawn_nodes(self, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
        """Return the nodes that the owner has drained, paused, or declared to be down."""
        withdrawn = []
        for node in nodes:
            machine = self.cluster.machine_of(node)
            if (machine in self.lock.left_out and node.state != "ready") or (
                _is_drained_on_request(node) and not (machine and self._is_left_drained(machine))
            ):
                withdrawn.append(node)
        return withdrawn

    def _is_left_drained(self, machine: Target) -> bool:
        """Whether a machine's drain may be that of an unfinished command."""
        states = node_state.answered(node_state.read_states(self.cluster, [machine]))
        return machine not in states or states[machine].is_drained_by_push

    def _describe_withdrawn(self, service: str, node: SwarmNode) -> Line:
        line = one_line(f"{service} is not waited for: it needs {node.name}, which is")
        if node.availability == "active":
            return f"{line} down."
        back = shell_command("nodeagent", "drain", self.cluster.directory.path, node.name, "--back")
        return advise(f"{line} drained. To end that, run:", back)


def _is_drained_on_request(node: SwarmNode) -> bool:
    """Whether a node was drained or paused by a command, rather than for an update or a restart."""
    if availability_without_cordon(node) != "active":
        return True
    cordon = Cordon.from_node(node)
    return node.availability != "active" and cordon is not None and cordon.reason == MANUAL


def _needed_nodes(
    service: SwarmService, nodes: Sequence[SwarmNode], absent: Sequence[SwarmNode]
) -> list[SwarmNode]:
    """Return the absent nodes that suit a service, if the others have no room for all its tasks."""
    suitable = [node for node in nodes if meets_constraints(service.template, node)]
    present = [node for node in suitable if node not in absent]
    replicas = service.replicas or 1
    if len(present) * (service.template.max_replicas_per_node or replicas) >= replicas:
        return []
    return [node for node in suitable if node in absent]
