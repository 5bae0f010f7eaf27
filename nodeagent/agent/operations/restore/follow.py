"""Waits for restores of volumes, and says how they have ended.

It returns only if every wanted volume has its data. Otherwise the first command in its error is
the one that brings it.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.features.backups.restore import labels_for_new_nodes
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import UNBLOCK_TIMEOUT_S, Swarm
from nodeagent.agent.features.volumes.request_backup import poll
from nodeagent.agent.operations.restore.plan_volumes import RestoreRequest
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.quantities import MINUTE_S, format_duration
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import backup_volumes, holds
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.spec.spec import NodeSpec

POLL_S = 1.0
PROGRESS_INTERVAL_S = 30.0
RETRY_TIMEOUT_S = 45.0  # for a node to get new credentials, and to try them
START_TIMEOUT_S = 10 * MINUTE_S  # for the services of a rehearsal, whose images are pulled first
MAX_FAILED_TASKS = 3  # of one service in a rehearsal; its database may start later than it does
Say = Callable[[str], None]


class NotRestored(RefusedError):
    """Some volumes lack their data. The text says why, and how to get it."""


class _Progress:
    """Says what is waited for, when that changes and again after an interval."""

    def __init__(self, say: Say) -> None:
        self._say = say
        self._said_at: dict[str, float] = {}

    def report(self, line: str, waited_s: float) -> None:
        if line not in self._said_at:
            self._say(line)
        elif waited_s - self._said_at[line] >= PROGRESS_INTERVAL_S:
            self._say(f"{line}, for {format_duration(waited_s)} now")
        else:
            return
        self._said_at[line] = waited_s

    def report_restores(self, restores: Sequence[VolumeRestore], waited_s: float) -> None:
        for each in restores:
            if each.node and each.is_unfinished:
                work = "choosing backups for" if each.state == "waiting" else each.state
                error = f" (the last attempt has failed: {each.error})" if each.error else ""
                self.report(
                    one_line(f"{each.node}: {work} {', '.join(each.names)}{error}"), waited_s
                )


def until_restored(
    spec: NodeSpec,
    host: Host,
    restores: Sequence[VolumeRestore],
    request: RestoreRequest,
    say: Say,
) -> None:
    """Follow the restores of one request; raises NotRestored and HostError."""
    ids, progress = {restore.id for restore in restores}, _Progress(say)
    for waited_s, records in poll(spec, host):
        restores = [each for each in records.restores if each.id in ids]
        progress.report_restores(restores, waited_s)
        running = [each for each in restores if each.state in ("downloading", "exchanging")]
        if not running:
            break
        for restore in running:
            if restore.node not in records.nodes:
                raise HostError("wait for", restore.node, "it is down, and goes on when it is back")
    swarm = Swarm.read(host)
    _say_results(restores, say)
    failed = [each for each in restores if each.error]
    if len(restores) < len(ids):
        raise HostError("follow", "the restore", "Consul has lost its record", "run this again")
    if failed:
        first = max(failed, key=lambda each: each.is_damaged)
        selection = request.selection
        if first.is_damaged:
            selection = replace(selection, at=holds.time_before(first))
        lines = [f"{_describe(each)}: {each.error}" for each in failed]
        lines.append("To restore the backup before it:" if first.is_damaged else "To try again:")
        error = NotRestored(
            "\n".join([*lines, f"  {shlex.join([*request.command, *selection.words])}"])
        )
        error.exit_code = Exit.WAITING
        raise error
    for line in _placement_advice(restores, swarm):
        say(line)


def until_cluster_is_restored(spec: NodeSpec, host: Host, directory: str, say: Say) -> None:
    """Follow the restores of a restored cluster, once all its new machines are nodes.

    Raises NotRestored and HostError.
    """
    progress = _Progress(say)
    failing_since: dict[str, float] = {}
    for waited_s, records in poll(spec, host):
        restored = records.restored
        if restored is None:
            return
        members = [member for member in host.consul.members() if member.alive]
        if spec.rehearsal and restored.unassigned:  # no former node returns, and no more will come
            labels_for_new_nodes.assign_all(spec, host, records, members)
            continue
        absent = {node.repository for node in restored.unassigned}
        running = [
            each
            for each in records.restores
            if each.is_unfinished and (each.is_automatic or each.state != "waiting")
            if each.node or each.repository not in absent
        ]
        progress.report_restores(running, waited_s)
        # An early failure may be that of the credentials which the backup had.
        failing = [each.id for each in running if each.error or each.node not in records.nodes]
        failing_since = {id_: failing_since.get(id_, waited_s) for id_ in failing}
        has_hope = any(
            waited_s - failing_since.get(each.id, waited_s) <= RETRY_TIMEOUT_S for each in running
        )
        if not has_hope and not labels_for_new_nodes.can_assign(restored, members):
            break
    swarm = Swarm.read(host)
    restores = [each for each in records.restores if each.at >= records.restored_at]
    _say_results(restores, say)
    if unfinished := [each for each in restores if each.is_unfinished]:
        raise NotRestored("\n".join(_describe_unfinished(unfinished, records, swarm, directory)))
    for line in _placement_advice(restores, swarm):
        say(line)
    if spec.rehearsal:
        _until_services_run(host, directory, say)


def _say_results(restores: Sequence[VolumeRestore], say: Say) -> None:
    for restore in restores:
        for line in () if restore.error else restore.message.splitlines():
            say(one_line(f"{restore.node}: {line}"))


def _describe(restore: VolumeRestore) -> str:
    verb = "is" if len(restore.names) == 1 else "are"
    node = f" on {restore.node}" if restore.node else ""
    return f"{' and '.join(restore.names)} {verb} not restored{node}"


def _describe_unfinished(
    restores: Sequence[VolumeRestore], records: ClusterRecords, swarm: Swarm, directory: str
) -> Iterator[str]:
    for restore in restores:
        former = restore.repository.rpartition("-")[0]
        cause = "it does not report" if restore.node else f"no machine takes the place of {former}"
        yield f"{_describe(restore)}: {restore.error or cause}."
        if restore.state == "waiting" and not (restore.is_automatic and restore.node):
            yield "To go on:"
        else:
            yield "It is tried again each minute. To try it now, and to see the result:"
        yield f"  {holds.fix(restore, swarm.services, swarm.nodes, records.restores, directory)}"
    services = sorted({name for restore in restores for name in restore.services})
    yield f"Until then, {', '.join(services)} will not start on an empty volume."


def _placement_advice(restores: Sequence[VolumeRestore], swarm: Swarm) -> Iterator[str]:
    """Yield what keeps a service from running on the node that has got its data."""
    for restore in restores:
        node = swarm.ready_node(restore.node)
        if node is None or restore.error:
            continue
        users = swarm.services_of(restore) or backup_volumes.users(swarm.by_name, restore.names)
        for service in users:
            if commands := holds.commands_to_admit(service, node):
                yield f"{service.name} cannot run on {node.name}, which has its data. On a server:"
                yield from (f"  {command}" for command in commands)


def until_released(host: Host, names: Collection[str]) -> None:
    """Return when these services have lost their constraints; raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=3 * UNBLOCK_TIMEOUT_S):
        services = host.engine.swarm_services()
        held = [each.name for each in services if each.name in names and holds.is_held(each)]
        if not held:
            return
    raise HostError("release", held[0], "no server has done it", "see nodeagent status")


def _until_services_run(host: Host, directory: str, say: Say) -> None:
    """Return when all tasks run, and have passed their health checks; raises RefusedError."""
    progress = _Progress(say)
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=START_TIMEOUT_S):
        swarm = Swarm.read(host)
        services = [service for service in swarm.services if not service.is_job]
        lacking = [service for service in services if not _runs(service, swarm)]
        if not lacking:
            say(f"All services run: {', '.join(sorted(each.name for each in services)) or 'none'}")
            return
        progress.report(f"waiting for {', '.join(each.name for each in lacking)} to run", waited_s)
        if waited_s > RETRY_TIMEOUT_S and all(_cannot_start(each, swarm) for each in lacking):
            break
    lines = ["the data is restored, but not all services run:"]
    lines += [f"  {service.name}: {_last_error(service, swarm)}" for service in lacking]
    raise RefusedError("\n".join([*lines, f"To see why: nodeagent diagnose {directory}"]))


def _runs(service: SwarmService, swarm: Swarm) -> bool:
    """Tasks on the former nodes count as running until those are down."""
    ready = {node.id for node in swarm.nodes if node.state == "ready"}
    tasks = [task for task in swarm.tasks_of(service) if task.node_id in ready]
    running = sum(task.is_running for task in tasks)
    return running >= (max(len(tasks), 1) if service.is_global else service.replicas)


def _cannot_start(service: SwarmService, swarm: Swarm) -> bool:
    own = [task for task in swarm.tasks if task.service_id == service.id]
    ready = [node for node in swarm.nodes if node.state == "ready"]
    failed = [
        task for task in own if task.has_ended and task.node_id in {each.id for each in ready}
    ]
    if any(task.state in ("preparing", "starting") and task.is_wanted for task in own):
        return False
    is_unplaced = any(task.is_wanted and task.state == "pending" and task.error for task in own)
    has_node = any(meets_constraints(service.template, node) for node in ready)
    return is_unplaced or not has_node or len(failed) >= MAX_FAILED_TASKS


def _last_error(service: SwarmService, swarm: Swarm) -> str:
    own = [task for task in swarm.tasks if task.service_id == service.id and task.error]
    last = max(own, key=lambda task: task.created_at, default=None)
    return safe_line(last.error) if last else "it has too few running tasks"
