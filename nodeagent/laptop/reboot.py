"""Reboots a cluster's nodes one at a time: workers first, and the Swarm's leader last.

Each node goes through the sequence in `maintenance.py`. The remaining nodes are recorded in Consul,
so running the command again resumes it after an interruption.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from nodeagent.core import json_records
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, LoginError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done, Progress
from nodeagent.laptop import disruption, maintenance_on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.maintenance import RECORD_LIFETIME_S, Maintenance, Outage
from nodeagent.laptop.push.lock import hold_lock
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, refuse_too_old
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.status import describe_unlisted, find_unlisted_nodes
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Op

POLL_S = 6.0  # `ufw limit ssh` refuses the sixth connection in 30 s
USUAL_BOOT_S = 60.0  # failed logins are not reported before this time


@frozen_dataclass(kw_only=True)
class RebootRequest:
    names: tuple[str, ...]  # none: all nodes
    is_plan: bool
    is_forced: bool
    timeout_s: float  # applies separately to each node's boot, its readiness, and the services
    confirm: Callable[[str], None]


@frozen_dataclass
class _Reboots:
    """`KvKeys.unfinished_reboot`."""

    requested: tuple[str, ...]
    boot_ids: Mapping[str, str]  # of the nodes that are left, from before the first reboot
    began_at: float


def run(cluster: RemoteCluster, request: RebootRequest) -> Exit:
    """Reboot the nodes, and wait until all are ready.

    Raises RefusedError before the first change if a node must not be rebooted, and later if a node
    does not come back. No further node is rebooted in that case.
    """
    machines = list(dict.fromkeys(map(cluster.machine, request.names))) or list(cluster.machines)
    cluster.shell.refuse_unconfirmed_cluster()
    with hold_lock(cluster, is_plan=request.is_plan) as lock:
        states = _read_states(cluster, machines)
        maintenance = Maintenance(
            cluster, lock, "reboot", states, request.timeout_s, request.is_forced
        )
        reboots = _begin_or_continue(maintenance, machines)
        unlisted = find_unlisted_nodes(cluster, node_state.servers_in(states))
        left = [each for each in machines if each.name in reboots.boot_ids]
        has_peers = len(cluster.machines) + len(unlisted) > 1
        outages = _plan(maintenance, left, reboots, has_peers=has_peers)
        planned = [(each.machine, kind) for each in outages for kind in each.disruptions]
        disruption.check(cluster, planned, is_forced=request.is_forced)
        if done := [each.name for each in machines if each not in left]:
            cluster.say(f"This continues an earlier reboot. Done already: {', '.join(done)}")
        names = ", ".join(each.machine.name for each in outages)
        cluster.say(f"To be rebooted, one at a time: {names}")
        if not request.is_plan:
            request.confirm("Reboot them?")
            _reboot_all(maintenance, outages, reboots)
            nodes = "1 node is" if len(machines) == 1 else f"{len(machines)} nodes are"
            cluster.say(Done(f"{nodes} rebooted and ready."))
    if request.names or not unlisted:
        return Exit.OK
    cluster.say(describe_unlisted(cluster, unlisted, "not rebooted"))
    return Exit.OK if request.is_plan else Exit.BLOCKED


def _read_states(cluster: RemoteCluster, machines: Sequence[Target]) -> dict[Target, NodeState]:
    """Read these nodes and the servers; raises RefusedError if a node would not come back."""
    answers = node_state.read_states(cluster, list(dict.fromkeys([*machines, *cluster.servers])))
    for machine in machines:
        state = answers[machine]
        if isinstance(state, HostError):
            raise RefusedError(f"{machine.name}: {state}; correct that, or name the other nodes")
        if not state.is_node:
            raise RefusedError(f"{machine.name} is not a node: name the other machines")
        node_state.refuse_paused(cluster, machine, state)
        refuse_too_old(cluster, machine.name, state.version)
        if state.has_autolock:
            log_in = shell_command("nodeagent", "ssh", cluster.directory.path, machine.name)
            raise RefusedError(
                "the Swarm has autolock, so reboot its servers yourself, one at a time: log in "
                f"with {log_in}, run `reboot`, log in again, and run `docker swarm unlock`"
            )
    return node_state.answered(answers)


def _begin_or_continue(maintenance: Maintenance, machines: Sequence[Target]) -> _Reboots:
    """Return a new or an unfinished record; raises RefusedError if that is for other nodes."""
    cluster, key = maintenance.cluster, maintenance.keys.unfinished_reboot
    earlier = json_records.parse(_Reboots, maintenance.consul.get(key).get(key, ABSENT).value)
    names, now = {machine.name for machine in machines}, cluster.clock.now()
    listed = {machine.name for machine in cluster.machines}
    left = sorted(listed.intersection(earlier.boot_ids)) if earlier else []
    if earlier is None or not left or now - earlier.began_at > RECORD_LIFETIME_S:
        boot_ids = {machine.name: maintenance.states[machine].boot_id for machine in machines}
        return _Reboots(tuple(boot_ids), boot_ids, now)
    if names == listed.intersection(earlier.requested) or names.issubset(left):
        return earlier
    reboot = shell_command("nodeagent", "reboot", cluster.directory.path, *left)
    delete = shell_command("nodeagent", "consul", cluster.directory.path, "kv", "delete", key)
    raise RefusedError(
        advise(
            "an earlier reboot of other nodes has not finished. To continue it, run:", reboot
        ).below(advise("To abandon it, run:", delete))
    )


def _plan(
    maintenance: Maintenance, machines: Sequence[Target], reboots: _Reboots, *, has_peers: bool
) -> list[Outage]:
    """Return the outages in order. A node that has already rebooted is only waited for."""
    outages = []
    for machine in machines:
        state = maintenance.states[machine]
        outage = Outage(machine, state, ("reboot",), "none")
        if state.boot_id != reboots.boot_ids[machine.name]:
            outage = replace(outage, disruptions=())
        elif has_peers and not state.is_classic:
            outage = replace(outage, drain="attempt" if maintenance.is_forced else "required")
        outages.append(outage)

    def rank(outage: Outage) -> tuple[bool, ...]:
        state = outage.state
        is_begun = state.is_drained_by_push or not outage.disruptions
        return not is_begun, state.is_server, state.is_swarm_leader

    return sorted(outages, key=rank)


def _reboot_all(maintenance: Maintenance, outages: Sequence[Outage], reboots: _Reboots) -> None:
    key = maintenance.keys.unfinished_reboot
    for position, outage in enumerate(outages):
        try:
            maintenance.run(outage, partial(_reboot, maintenance, outage, reboots))
            maintenance.cluster.say(Progress.of(outage.machine.name, "ready"))
            left = dict(reboots.boot_ids)
            del left[outage.machine.name]
            reboots = replace(reboots, boot_ids=left)
            text = json_records.dump(reboots)
            maintenance.consul.transact(Op("set", key, text) if left else Op("delete", key))
        except (RefusedError, HostError):
            names = [each.machine.name for each in outages[position:]]
            command = shell_command(
                "nodeagent", "reboot", maintenance.cluster.directory.path, *names
            )
            maintenance.cluster.say(advise("The reboots have stopped. To continue, run:", command))
            raise


def _reboot(maintenance: Maintenance, outage: Outage, reboots: _Reboots) -> None:
    """Reboot a node, unless that has happened, and wait until it is ready."""
    cluster, machine, timeout_s = maintenance.cluster, outage.machine, maintenance.timeout_s
    if outage.disruptions:
        cluster.say(Progress.of(machine.name, "reboot"))
        key = maintenance.keys.unfinished_reboot
        maintenance.consul.transact(Op("set", key, json_records.dump(reboots)))
        boot_id = _boot_id(cluster, machine)  # an update may have rebooted it meanwhile
        with contextlib.suppress(LoginError):  # the machine may close the connection first
            maintenance.call(machine, maintenance_on_node.start_reboot)
        _wait_for_other_boot(cluster, machine, boot_id, timeout_s)
    for status in cluster.watcher.watch_status(machine, maintenance.timeout_s):
        if status.state == "ready":
            return
    raise _not_back_error(
        cluster, machine, f"it is not ready after {timeout_s:g} s: {status.message}"
    )


def _boot_id(cluster: RemoteCluster, machine: Target) -> str:
    return cluster.shell.node(machine).call(maintenance_on_node.boot_id)


def _wait_for_other_boot(
    cluster: RemoteCluster, machine: Target, boot_id: str, timeout_s: float
) -> None:
    shown = ""
    for waited_s in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=timeout_s):
        try:
            if _boot_id(cluster, machine) != boot_id:
                return
            problem = "it has not shut down"
        except HostError as error:
            problem = error.cause
        if waited_s >= USUAL_BOOT_S and problem != shown:
            shown = problem
            cluster.say(Progress.of(machine.name, f"wait for its boot: {problem}"))
    raise _not_back_error(cluster, machine, f"after {timeout_s:g} s, {problem}")


def _not_back_error(cluster: RemoteCluster, machine: Target, problem: str) -> RefusedError:
    diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path)
    return RefusedError(f"{machine.name} is not back from its reboot: {problem}; see", diagnose)
