"""Waits for volume restores and moves, prints their progress, and reports how they ended.

A restore succeeds only if every requested volume has its data and the services are up. Otherwise
the error ends with the commands that complete the restore.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.features.cluster_backups import replacements
from nodeagent.agent.features.volumes.backup.backup_command import poll
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer.restore_coordinator import UNBLOCK_TIMEOUT_S
from nodeagent.agent.features.volumes.transfer.restore_events import why_not_returned
from nodeagent.agent.operations.restore import images
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.agent.steps import swarm_mode
from nodeagent.core.advice import Fix, Line, Say, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.quantities import MINUTE_S, format_duration
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.backups import backup_volumes, holds, rehearsal, restore_advice
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.service_state import STABLE_S, ServiceState, wait_until_up
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.spec.spec import NodeSpec

POLL_S = 1.0
PROGRESS_INTERVAL_S = 30.0
RETRY_TIMEOUT_S = 45.0  # for a node to receive new credentials and test them
START_TIMEOUT_S = 10 * MINUTE_S  # for the services, whose images are pulled first
CRASH_PATIENCE_S = 45.0  # a service may fail until the database that it needs has started
ENGINE_PATIENCE_S = 2 * MINUTE_S
_ACTIVITIES = {
    "waiting": "choosing backups for",
    "saving": "backing up",
    "returning": "putting back",
}


class RestoreFailed(RefusedError):
    """The restore has failed, but another attempt may succeed."""

    exit_code = Exit.WAITING


class ServicesNotUp(RefusedError):
    """The volumes are in place, but their services do not come up."""

    def __init__(self, left: Sequence[ServiceState], directory: str) -> None:
        self.reasons = list(map(str, left))
        heading = "the volumes are in place, but these services are not up:"
        super().__init__([heading, *_describe_not_up(left, directory)])


def until_finished(
    spec: NodeSpec, host: Host, restores: Sequence[VolumeRestore], say: Say
) -> list[VolumeRestore]:
    """Return these restores once they have succeeded or failed; raises HostError."""
    targets = {restore.id: restore.node for restore in restores}
    said_at: dict[str, float] = {}
    for waited_s, records in poll(spec, host):
        restores = [each for each in records.restores if each.id in targets]
        _report_progress(restores, waited_s, said_at, say)
        running = [each for each in restores if each.is_running]
        if not running:
            break
        for restore in running:
            _check_progress(restore, records)
    _say_results(restores, say)
    if len(restores) < len(targets):
        raise HostError("follow", "the restore", "Consul has lost its record", "run this again")
    return [replace(each, node=targets[each.id]) for each in restores]


def _check_progress(restore: VolumeRestore, records: ClusterRecords) -> None:
    """Raise an error if waiting for a running restore is futile."""
    node = restore.source if restore.state == "returning" else restore.node
    if node not in records.nodes and (node == restore.source or not restore.is_move):
        raise HostError("wait for", node, "it is down, and continues when it is back")
    if cause := why_not_returned(restore, records):
        command = shell_command(
            "nodeagent", "restore", restore.command[2], restore_advice.subject_of(restore)
        )
        raise RestoreFailed(
            [
                f"{node} keeps trying to put {' and '.join(restore.names)} back, but nodeagent "
                f"{cause}. If you cannot fix that, restore the last backup:",
                Fix(command),
            ]
        )


def raise_failures(restores: Sequence[VolumeRestore], request: RestoreRequest) -> None:
    if failed := [each for each in restores if each.error]:
        first = max(failed, key=lambda each: each.is_damaged)
        selection = request.selection
        if first.is_damaged:
            selection = replace(selection, at=restore_advice.time_before(first))
        lines: list[Line] = [f"{_describe(each)}: {each.error}" for each in failed]
        lines.append("To restore the backup before it:" if first.is_damaged else "To try again:")
        lines.append(Fix(shell_command(*request.command, *selection.words)))
        raise RestoreFailed(lines)


def until_cluster_is_restored(spec: NodeSpec, host: Host, directory: str, say: Say) -> None:
    """Wait for a restored cluster's volumes and services; raises RefusedError and HostError."""
    if swarm_mode.decide(spec, host).kind == "classic":  # it has neither
        return
    said_at: dict[str, float] = {}
    failing_since: dict[str, float] = {}
    for waited_s, records in poll(spec, host):
        if records.restored is None:
            return
        restored = records.restored
        members = [member for member in host.consul.members() if member.alive]
        # Former nodes never return, and no more machines will come.
        if spec.rehearsal and restored.unassigned:
            replacements.assign_all(spec, host, records, members)
            continue
        absent = {node.repository for node in restored.unassigned}
        running = [
            each
            for each in records.restores
            if each.is_unfinished and (each.is_automatic or each.state != "waiting")
            if each.node or each.repository not in absent
        ]
        _report_progress(running, waited_s, said_at, say)
        # An early failure may be caused by outdated credentials from the backup.
        failing = [each.id for each in running if each.error or each.node not in records.nodes]
        failing_since = {id_: failing_since.get(id_, waited_s) for id_ in failing}
        may_succeed = any(
            waited_s - failing_since.get(each.id, waited_s) <= RETRY_TIMEOUT_S for each in running
        )
        if not may_succeed and not replacements.can_assign(restored, members):
            break
    swarm = _list_swarm(host)
    restores = [each for each in records.restores if each.at >= records.restored_at]
    _say_results(restores, say)
    if unfinished := [each for each in restores if each.is_unfinished]:
        raise RefusedError([*_describe_unfinished(unfinished, records, swarm, directory)])
    if restored.stopped:
        names = ", ".join(sorted(restored.stopped))
        say(one_line(f"Not running at the time of the backup: {names}"))
    lost = _lost_bind_mounts(records.locations(swarm), restores)
    missing = images.fetch_for(spec, host, swarm.services, say)
    others = swarm.by_name.keys() - {*restored.stopped, *lost}
    until_up(host, _without_services(restores, lost), others, directory, say, missing)
    if lost:
        raise RefusedError([*_describe_lost(lost, directory)])
    images.fetch_for_rollbacks(spec, host, say)


def _without_services(
    restores: Sequence[VolumeRestore], names: Collection[str]
) -> list[VolumeRestore]:
    return [replace(it, services=tuple(sorted({*it.services} - {*names}))) for it in restores]


def _lost_bind_mounts(
    locations: Locations, restores: Sequence[VolumeRestore]
) -> dict[str, list[str]]:
    """Return the bind mounts that no restore brings back, by the service that waits for them."""
    restored = {name for each in restores for name in each.names}
    held = {name for each in restores for name in each.services}
    lost = {}
    for service in locations.swarm.services:
        paths = [name for name in locations.volumes_of(service) if name.startswith("/")]
        paths = [name for name in paths if name not in restored and locations.is_unreachable(name)]
        if paths and (service.name in held or backup_volumes.is_pinned(service)):
            lost[service.name] = paths
    return lost


def _describe_lost(lost: Mapping[str, Sequence[str]], directory: str) -> Iterator[Line]:
    for service, paths in sorted(lost.items()):
        yield one_line(f"{service} waits, because there is no backup of {' and '.join(paths)}.")
        yield "Create that path on its new node, with any files that you have, and then run:"
        yield Fix(shell_command("nodeagent", "restore", directory, service, "--empty"))


def _say_results(restores: Sequence[VolumeRestore], say: Say) -> None:
    for restore in restores:
        for line in () if restore.error else restore.message.splitlines():
            say(one_line(f"{restore.node}: {line}"))


def _describe(restore: VolumeRestore) -> str:
    verb = "is" if len(restore.names) == 1 else "are"
    node = f" on {restore.node}" if restore.node else ""
    return f"{' and '.join(restore.names)} {verb} not restored{node}"


def _describe_unfinished(
    restores: Sequence[VolumeRestore], records: ClusterRecords, swarm: SwarmListing, directory: str
) -> Iterator[Line]:
    for restore in restores:
        former = restore.repository.rpartition("-")[0]
        cause = "it does not report" if restore.node else f"no machine takes the place of {former}"
        yield f"{_describe(restore)}: {restore.error or cause}."
        if restore.state == "waiting" and not (restore.is_automatic and restore.node):
            yield "To continue:"
        else:
            yield "It is tried again each minute. To try it now, and to see the result:"
        fix = restore_advice.fix(restore, swarm.services, swarm.nodes, records.restores, directory)
        yield Fix(fix)
    services = sorted({name for restore in restores for name in restore.services})
    yield f"Until then, {', '.join(services)} will not start on an empty volume."


def until_released(host: Host, names: Collection[str]) -> None:
    """Wait until the holds of these services are removed; raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=3 * UNBLOCK_TIMEOUT_S):
        services = host.engine.swarm_services()
        held = [each.name for each in services if each.name in names and holds.is_held(each)]
        if not held:
            return
    raise HostError("release", held[0], "no server has done it", advise("see", "nodeagent status"))


def until_up(
    host: Host,
    restores: Sequence[VolumeRestore],
    others: Collection[str],
    directory: str,
    say: Say,
    missing: images.MissingImages | None = None,
) -> None:
    """Wait for the services of finished restores, and for `others`; raises RefusedError.

    The services that lack an image are not waited for, and the error ends with their stacks.
    """
    restores = [each for each in restores if not each.error]
    # A task that was stopped for the exchange is still listed for a moment, and a new node may not
    # have its labels yet. No new task can count as up before this delay anyway.
    host.clock.wait(STABLE_S if restores else 0.0)
    swarm = _list_swarm(host)
    _check_placement(restores, swarm)
    names = {*others, *(name for each in restores for name in each.services)}
    if blocked := names & {each.name for each in swarm.services if rehearsal.is_blocked(each)}:
        say(one_line(f"Not started in this rehearsal: {', '.join(sorted(blocked))}"))
        names -= blocked
    if missing:
        names -= missing.names
    named = [each for each in swarm.services if each.name in names]
    awaited = {each.id: each.name for each in named if _is_awaited(swarm, each, restores)}
    left = wait_until_up(
        lambda: (_list_swarm(host), host.clock.now()),
        awaited,
        host.clock,
        lambda names: say(f"Waiting until these services are up: {names}"),
        timeout_s=START_TIMEOUT_S,
        patience_s=CRASH_PATIENCE_S,
    )
    if awaited and not left:
        say(one_line(f"Up: {', '.join(sorted(awaited.values()))}"))
    if missing:
        for state in left:  # they may need those services, so `diagnose` is not the next step
            say(f"Not up: {state}")
        raise missing.error(directory)
    if left:
        raise ServicesNotUp(left, directory)


def _list_swarm(host: Host) -> SwarmListing:
    """An election or a busy Engine must not end a command whose data is already in place."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=ENGINE_PATIENCE_S):
        with contextlib.suppress(HostError):
            return SwarmListing.read(host)
    return SwarmListing.read(host)


def _is_awaited(
    swarm: SwarmListing, service: SwarmService, restores: Sequence[VolumeRestore]
) -> bool:
    """A service is not started again if its one run has failed before its data was exchanged.

    That was before the restore began, or on the node that a move has left.
    """
    if service.is_job or service.is_one_off or jobs.has_done_its_work(swarm, service):
        return False
    began_at = min((each.at for each in restores), default=0.0)
    sources = {each.source for each in restores if each.is_move}
    has_ended_earlier = all(
        task.updated_at < began_at
        or (task.state == "failed" and swarm.node_of(task).name in sources)
        for task in swarm.tasks_of(service)
    )
    return not (has_ended_earlier and jobs.is_left_alone(swarm, service))


def say_if_stacks_are_down(host: Host, names: Collection[str], directory: str, say: Say) -> None:
    """Warn about the other services in the stacks of these, which may fail on the restored data."""
    swarm = _list_swarm(host)
    stacks = {each.stack for each in swarm.services if each.name in names} - {""}
    others = [each for each in swarm.services if each.stack in stacks and each.name not in names]
    if not others:
        return
    left = wait_until_up(
        lambda: (_list_swarm(host), host.clock.now()),
        {each.id for each in others},
        host.clock,
        lambda names: say(f"Waiting for the rest of the stack: {names}"),
        timeout_s=CRASH_PATIENCE_S,
        patience_s=CRASH_PATIENCE_S,
    )
    if left:
        say("Warning: the rest of the stack is not up:")
        for line in _describe_not_up(left, directory):
            say(line)


def _describe_not_up(left: Sequence[ServiceState], directory: str) -> list[Line]:
    commands = [shell_command("nodeagent", "diagnose", directory, each.name) for each in left]
    lines: list[Line] = [*(f"  {each}" for each in left), "To see why, and how to fix it:"]
    return [*lines, *(Fix(command) for command in commands)]


def _check_placement(restores: Sequence[VolumeRestore], swarm: SwarmListing) -> None:
    """Raise RefusedError if a service that wants tasks cannot run on the node with its data."""
    problems, commands = [], []
    for restore in restores:
        node = swarm.ready_node(restore.node)
        users = jobs.services_to_hold(swarm, restore) or backup_volumes.users(
            swarm.by_name, restore.names
        )
        users = [each for each in users if not rehearsal.is_blocked(each)]
        for service in (each for each in users if not jobs.is_left_alone(swarm, each)):
            admitting = pins.commands_to_admit(service, node) if node else []
            if admitting and (service.is_global or service.replicas):
                problems.append(f"{service.name} cannot run on {restore.node}, which has its data")
                commands += [Fix(command) for command in admitting]
    if problems:
        heading = f"the data is restored, but {'; '.join(problems)}. Run this on a server:"
        raise RefusedError([heading, *dict.fromkeys(commands)])


def _report_progress(
    restores: Sequence[VolumeRestore], waited_s: float, said_at: dict[str, float], say: Say
) -> None:
    """Print each restore's current phase when it changes, and again at intervals."""
    for each in restores:
        work = _ACTIVITIES.get(each.state, each.state)
        node = each.source if each.state in ("copying", "saving", "returning") else each.node
        error = f" (the last attempt has failed: {each.error})" if each.error else ""
        line = one_line(f"{node or each.node}: {work} {', '.join(each.names)}{error}")
        is_due = line not in said_at or waited_s - said_at[line] >= PROGRESS_INTERVAL_S
        if each.node and each.is_unfinished and is_due:
            say(f"{line}, for {format_duration(waited_s)} now" if line in said_at else line)
            said_at[line] = waited_s
