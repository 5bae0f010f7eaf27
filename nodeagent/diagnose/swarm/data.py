"""The checks of services' data: local volumes that block a drain, their locations, and backups."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from nodeagent.agent.steps.disruption import parse_local_data
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import format_duration
from nodeagent.diagnose.baseline.baseline import read_consul_key
from nodeagent.diagnose.collect import BACKUPS, CLOCK, SPEC, STATUS, Context, FactSource
from nodeagent.diagnose.consul.facts import query_consul
from nodeagent.diagnose.engine.data_root import read_containers
from nodeagent.diagnose.engine.facts import query_engine
from nodeagent.diagnose.services.failures import update_command
from nodeagent.diagnose.services.tasks import list_services, read_snapshot
from nodeagent.diagnose.steps import all_steps, find_step
from nodeagent.machine.model import Entry, JsonObject, short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.backups import backup_volumes, restore_advice, status_message
from nodeagent.shared.disruption import UNEVEN_ADVICE, by_service, describe_stopped
from nodeagent.shared.findings import (
    DATA_CHECK,
    Check,
    Facts,
    FailedRun,
    Finding,
    join_first,
    note,
    warning,
)
from nodeagent.shared.fixes import A_SERVER, Fixes, safe
from nodeagent.shared.records.backup_records import (
    BEFORE_COMMAND,
    BackupSummary,
    is_backup_overdue,
    is_overdue,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import NEW_REPOSITORY, LocalVolumes, VolumeReport
from nodeagent.shared.volumes import carry_advice
from nodeagent.shared.volumes.anonymous import find_written, is_data_of
from nodeagent.shared.volumes.data_risks import DataRisk, find_risks
from nodeagent.shared.volumes.local_data import AnonymousData, LocalData
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    CONCURRENT_LABEL,
    DISPOSABLE_LABEL,
    NOTHING_SHARED,
    SharedStorage,
    has_data,
)
from nodeagent.shared.volumes.problems import DataProblem, find_problems
from nodeagent.shared.volumes.sharing import node_places
from nodeagent.shared.volumes.splits import find_splits

# -- Local data

_AWAITED = {"quorum-at-risk": "another server answers", "local-data": "a service is pinned"}
_IF_CONCURRENT = f"if its program allows that, give the service the label {CONCURRENT_LABEL}=true"
KV_TIMEOUT_S = 1.5
MAX_PLACES = 3  # in a sentence


def _local_data(context: Context) -> list[JsonObject]:
    """Return each `LocalData` as JSON: of all nodes on a server, and only its own on a worker."""
    spec = context.spec
    if spec is None:
        return []
    own_name = short_hostname(context.probes.hostname())
    published = parse_local_data(read_consul_key(context, KvKeys(spec.key_prefix).local_data))
    found = [each for each in published if spec.is_server or each.node == own_name]
    with contextlib.suppress(HostError):
        found += _unreported_anonymous_data(context, KvKeys(spec.key_prefix), own_name)
    return list(map(json_records.to_json, found))


def _unreported_anonymous_data(context: Context, keys: KvKeys, node: str) -> list[LocalData]:
    """Return the data in anonymous volumes here that the agent has not told the servers about."""
    if not context.probes.is_root() or not context.is_active(paths.ENGINE_UNIT):
        return []
    running = [each for each in context.cached(read_containers) if each["state"] == "running"]
    if not any(each["service"] and each["written"] for each in running):
        return []

    def search(command: Sequence[str]) -> bool:
        return bool(context.probes.run(*command))

    report = json_records.parse(LocalVolumes, read_consul_key(context, keys.local_volumes(node)))
    reported = {each.name for each in report.anonymous} if report else set()
    listed = map(Volume, query_engine(context, "/volumes")["Volumes"] or ())
    volumes = {each.name: each for each in listed if each.name not in reported}
    services = {each.name: each for each in context.cached(list_services) or ()}
    found = []
    for container in map(ListedContainer, query_engine(context, "/containers/json")):
        service = services.get(container.service) or container.as_service(container.labels, {})
        written = find_written([container], volumes, search)
        if own := tuple(AnonymousData.of(each) for each in written if is_data_of(service, each)):
            found.append(LocalData(container.service, node, (), anonymous=own, stack=service.stack))
    return found


LOCAL_DATA = FactSource("swarm.data", _local_data)


def _check_local_data(facts: Facts) -> Iterator[Finding]:
    """Warn of each service that a drain, a restart or a crash could start on an empty volume."""
    listed = [
        json_records.from_json(LocalData, each) for each in facts.if_collected(LOCAL_DATA, [])
    ]
    for entries in by_service(listed):
        service = entries[0].service
        if entries[0].is_stopped:
            yield _stopped_data_finding(entries)
            continue
        if entries[0].anonymous:
            yield _anonymous_data_finding(entries)
            continue
        nodes = tuple(data.node for data in entries)
        pinning = entries[0].pinning
        advice = UNEVEN_ADVICE
        if pinning is not None:
            advice = f"add to its `deploy` in the stack file, too: {pinning.stack_line}"
        yield warning(
            cause=f"service {service} has data on {', '.join(nodes)}, and could start elsewhere "
            "without it",
            code="local-data",
            evidence=(
                advice,
                f"if its data may be lost, give it the label {DISPOSABLE_LABEL}=true",
            ),
            fix=tuple(safe(each, place=A_SERVER) for each in (pinning.commands if pinning else ())),
            service=service,
            is_elsewhere=True,
            is_persistent=True,
            is_fix_complete=True,
        )


def _anonymous_data_finding(entries: Sequence[LocalData]) -> Finding:
    service = entries[0].service
    places = join_first([each.anonymous_place for each in entries], MAX_PLACES)
    advice = carry_advice.sentence(entries)
    return warning(
        cause=f"service {service} has data {places}, which its next task will not get",
        code="local-data",
        evidence=(
            f"{advice[0].lower()}{advice[1:]}",
            f"if its data may be lost, give it the label {DISPOSABLE_LABEL}=true",
        ),
        fix=carry_advice.commands(entries),
        service=service,
        is_elsewhere=True,
        is_persistent=True,
        is_fix_complete=True,
    )


def _stopped_data_finding(entries: Sequence[LocalData]) -> Finding:
    advice = carry_advice.keep_sentence(entries)
    deletions = carry_advice.delete_commands(entries)
    return warning(
        cause=f"service {describe_stopped(entries)}",
        code="local-data",
        evidence=(
            f"{advice[0].lower()}{advice[1:]}",
            *(f"to delete that data instead: {each}" for each in deletions),
        ),
        fix=carry_advice.keep_commands(entries),
        service=entries[0].service,
        is_elsewhere=True,
        is_persistent=True,
        is_fix_complete=True,
    )


def read_shared_storage(context: Context, nodes: Iterable[SwarmNode]) -> SharedStorage:
    """Return the shared storage that these nodes have published in Consul."""
    if context.spec is None:
        return NOTHING_SHARED
    keys = KvKeys(context.spec.key_prefix)
    texts = [read_consul_key(context, keys.shared_storage(node.name)) for node in nodes]
    return SharedStorage.union(
        [json_records.parse(SharedStorage, text) or NOTHING_SHARED for text in texts]
    )


def _data_risks(context: Context) -> list[JsonObject]:
    """Return each `DataRisk` as JSON, on a manager. The nodes are read only if there is one."""
    services = context.cached(list_services) or ()
    if not find_risks(services, NOTHING_SHARED):
        return []
    nodes = map(SwarmNode.from_api, query_engine(context, "/nodes"))
    return list(
        map(json_records.to_json, find_risks(services, read_shared_storage(context, nodes)))
    )


DATA_RISKS = FactSource("swarm.risks", _data_risks)


def _check_data_risks(facts: Facts) -> Iterator[Finding]:
    for entry in facts.if_collected(DATA_RISKS, []):
        risk = json_records.from_json(DataRisk, entry)
        fix: Fixes = ()
        evidence = ["keep it to one replica, or set `max_replicas_per_node: 1`", _IF_CONCURRENT]
        if risk.kind == "start-first":
            update = update_command(risk.service, "--update-order", "stop-first")
            fix = (replace(update, risk="safe"),)  # that setting is not part of the tasks' spec
            evidence[0] = "take `order: start-first` out of its stack file, too"
        elif risk.kind == "ambiguous-name":
            evidence = ["either can answer: use the full name of the service that you mean"]
        yield warning(
            cause=risk.message,
            evidence=tuple(evidence),
            fix=fix,
            service=risk.service,
            is_elsewhere=True,
            is_persistent=True,
            is_fix_complete=True,
        )


def _data_problems(context: Context) -> list[JsonObject]:
    """Return each `DataProblem` as JSON, on a manager."""
    services = context.cached(list_services)
    if context.spec is None or services is None:
        return []
    keys = KvKeys(context.spec.key_prefix)
    with_data = (has_data(each) or any(node_places(each, NOTHING_SHARED)) for each in services)
    if not any(with_data) and not read_consul_key(context, keys.volume_locations):
        return []
    swarm = context.cached(read_snapshot).swarm
    listed, _ = query_consul(context, f"kv/{keys.prefix}?recurse&stale", timeout_s=KV_TIMEOUT_S)
    entries = {each["Key"]: Entry.from_api(each) for each in listed or ()}
    locations = Locations(swarm, keys, entries)
    problems = find_problems(locations, restore_advice.directory_name(context.spec))
    problems += find_splits(locations, {name for each in problems for name in each.volumes})
    if not entries:  # a volume without a label may then be on shared storage
        problems = [each for each in problems if locations.is_recorded(each.volumes[0])]
    return list(map(json_records.to_json, problems))


DATA_PROBLEMS = FactSource("swarm.locations", _data_problems)


def _check_locations(facts: Facts) -> Iterator[Finding]:
    for entry in facts.if_collected(DATA_PROBLEMS, []):
        problem = json_records.from_json(DataProblem, entry)
        yield Finding(
            cause=problem.message,
            evidence=problem.notes,
            fix=problem.fix,
            service=problem.service,
            peer=problem.other_service,
            severity="fail" if problem.is_fault else "warn",
            # Their fixes would pin the service to a node without its data, or let it start there.
            explains=("swarm.data", "use.tasks") if problem.concerns_tasks else (),
            is_elsewhere=True,
            is_persistent=True,
            is_fix_complete=True,
        )


def _check_data(facts: Facts) -> Iterator[Finding]:
    yield from _check_data_risks(facts)
    yield from _check_local_data(facts)


def _check_postponed(facts: Facts) -> Iterator[Finding]:
    for step in all_steps(facts):
        if awaited := _AWAITED.get(step.get("code", "")):
            yield warning(
                cause=f"the step {step['name']} has postponed its work until {awaited}",
                code=step["code"],
                evidence=(step.get("notice") or step["sentence"],),
                is_persistent=True,
            )


def _check_stored_images(facts: Facts) -> Iterator[Finding]:
    """It is a warning, since running tasks go on. If one cannot start, use.tasks fails."""
    step = find_step(facts, "images")
    if step.get("code") == "image-lost":
        yield warning(cause=step["sentence"], code="image-lost", is_persistent=True)
    elif step.get("code") == "image-not-copied":
        yield warning(
            cause="an image or a directory that a service needs cannot be copied to this node",
            code="image-not-copied",
            evidence=(step.get("detail") or step["sentence"],),
        )


# -- Cluster backups

BACK_UP_NOW = (safe("nodeagent backup --now"),)


def _check_backups(facts: Facts) -> Iterator[Finding]:
    """Find backups that are overdue, not sent, incomplete or about to be deleted.

    Only a ready node learns of new backups, and only a server can do something about them.
    """
    summary = BackupSummary.parse(facts.if_collected(BACKUPS, ""))
    if summary is None or facts[SPEC].get("role") != "server":
        return
    if facts[STATUS].get("state") != "ready":
        return
    now = facts[CLOCK]["now"]
    yield from _check_last_backup(facts, summary, now)
    if summary.expiring:
        yield warning(cause=status_message.describe_expiring(summary, now), is_persistent=True)
    if summary.volumes:
        yield note(cause=backup_volumes.describe_missing(summary.volumes))


def _check_last_backup(facts: Facts, summary: BackupSummary, now: float) -> Iterator[Finding]:
    is_unsent = summary.has_command and summary.sent_at < summary.taken_at
    is_unsent &= is_overdue(summary.every_s, summary.sent_at, now)
    if is_backup_overdue(summary, now) or (summary.error and is_unsent):
        cause = f"backups: {status_message.message(summary, now)}"
    elif BEFORE_COMMAND in summary.error:  # the spec's key of the command that failed
        cause = "the last backup lacks your files, because backups.before has failed"
    else:
        return
    finding = warning(cause=cause, fix=BACK_UP_NOW, is_persistent=True)
    if summary.error and is_unsent:
        # Workers read the summary, so it lacks restic's error. The volumes have the same storage.
        storage_error = VolumeReport.parse(facts.known(REPORT)).error
        run = FailedRun(summary.sent_at, summary.taken_at)
        finding = replace(finding, run=run, keywords=storage_error)
    yield finding


# -- Volume backups

_CAUSES = {
    "unreachable": "restic cannot open the repository for this node's volumes",
    "full": "the repository for this node's volumes is full",
    "locked": "the repository for this node's volumes is locked by another restic",
    "": "the last backup of this node's volumes has failed",
}


def _read_report(context: Context) -> str:
    """Return the report without the output of dumps; "" on a node that backs up no volumes."""
    if not context.exists(paths.VOLUMES_GRANT):
        return ""
    report = VolumeReport.parse(context.read_text(paths.VOLUMES_REPORT))
    volumes = [replace(each, dump_error=each.dump_error and "…") for each in report.volumes]
    return json_records.dump(replace(report, volumes=tuple(volumes), restores={}))


REPORT = FactSource("swarm.volumes", _read_report)


def _failed_backup_finding(report: VolumeReport, *, is_server: bool) -> Finding:
    evidence = [report.error]
    if not is_server:
        evidence.append("this warning lasts until the next backup, which a server can start now")
    worked_at = max((volume.taken_at for volume in report.volumes), default=0.0)
    return warning(
        cause=_CAUSES[report.problem],
        evidence=tuple(evidence),
        run=FailedRun(worked_at, report.started_at, BACK_UP_NOW if is_server else ()),
        is_persistent=True,
    )


def _check_volume_backups(facts: Facts) -> Iterator[Finding]:
    report = VolumeReport.parse(facts.if_collected(REPORT, ""))
    if damage := report.maintenance.damage:
        yield warning(
            cause="the repository for this node's volumes is damaged, and new backups may be too",
            evidence=(damage, f"to start a new repository: {NEW_REPOSITORY}"),
            is_persistent=True,
        )
    if report.error:
        yield _failed_backup_finding(report, is_server=facts[SPEC].get("role") == "server")
        return
    summary = BackupSummary.parse(facts.if_collected(BACKUPS, "")) or BackupSummary()
    now = facts[CLOCK]["now"]
    overdue = report.overdue(summary.every_s, now)
    for volume in report.volumes:
        if volume in overdue:
            age = format_duration(now - (volume.taken_at or volume.found_at))
            cause = f"the volume {volume.name} has not been backed up for {age}"
        elif not volume.problems:
            continue
        elif volume.lacks:
            cause = f"the backup of the volume {volume.name} lacks the data in {volume.lacks[0]}"
        elif volume.remark:
            cause = f"the volume {volume.name} has no new backup that is consistent"
        else:
            cause = f"the dump for the backup of the volume {volume.name} has failed"
        evidence = (volume.remark,) if volume.remark else ()
        yield warning(cause=cause, evidence=evidence, is_persistent=True)


CHECKS = (
    Check(DATA_CHECK, "swarm", "each volume has its data, and no second writer", _check_locations),
    Check("swarm.data", "swarm", "no service puts its data at risk", _check_data),
    Check("swarm.postponed", "swarm", "no restart or update is postponed", _check_postponed),
    Check("swarm.images", "swarm", "the images from `deploy` are there", _check_stored_images),
    Check("swarm.backups", "swarm", "the cluster has a recent backup", _check_backups),
    Check("swarm.volumes", "swarm", "this node's volumes are backed up", _check_volume_backups),
)
