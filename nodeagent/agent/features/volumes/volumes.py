"""The step `volumes`: gives each node what it needs to back up its volumes, and reports on them.

A node publishes its secret and its report. The servers answer with a grant, which contains the name
and the password of the node's repository and any restore to carry out, and the node keeps a copy of
it. On servers, the step also applies the changes that restore_coordinator.py plans.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from dataclasses import field, replace
from typing import ClassVar

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteSecret
from nodeagent.agent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import restore_coordinator
from nodeagent.agent.steps.secrets import read_node_secrets
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import DEFAULT_STOP_GRACE_S
from nodeagent.machine.volumes.listings import Volume
from nodeagent.shared import jobs
from nodeagent.shared.backups import holds, restore_advice
from nodeagent.shared.backups.backup_names import password, repository_name
from nodeagent.shared.backups.backup_volumes import backed_up_mounts, backup_labels
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.volume_records import (
    Grant,
    GrantedRestore,
    GrantedSave,
    LocalVolumes,
    NodeVolumes,
    RegistryLogins,
    VolumeRestore,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec

MAX_NOTICES = 3  # of services that wait, in the status line
# The job is started after a round, and its previous run may still be active when the servers
# answer.
RESTORE_POLL_S = 2.0


@frozen_dataclass
class VolumesState:
    """This node's files and Consul keys and, on a server, the whole cluster's records."""

    node: str
    grant_text: str | None = field(repr=False)
    published_text: str = field(default="", repr=False)
    entries: Entries = field(default_factory=dict)
    is_classic: bool = False
    has_reserve: bool = False
    now: float = 0.0
    cluster: tuple[ClusterRecords, SwarmListing, ServerSecrets] | None = None


@frozen_dataclass
class CreateSecret:
    """Create the secret that the name of this machine's repository is derived from."""

    leaves_daemons_alone: ClassVar[bool] = True

    def __str__(self) -> str:
        return "choose a name for this machine's restic repository"

    def apply(self, host: Host) -> None:
        host.files.write(paths.VOLUMES_SECRET, host.pki.seed().reveal(), 0o600)


def observe(spec: NodeSpec, host: Host) -> VolumesState:
    state = VolumesState(host.network.hostname(), host.files.read(paths.VOLUMES_GRANT))
    if not spec.backups.volumes.repository:
        return state
    if (host.files.read(paths.SWARM_MODE) or "").strip() == "classic":
        return replace(state, is_classic=True)
    state = replace(state, entries=readable_entries(spec, host))
    text = schedule.published_text(host, _removed_volumes(spec, host, state))
    state = replace(state, published_text=text)
    state = replace(state, has_reserve=host.files.exists(paths.VOLUMES_RESERVE))
    secrets = read_node_secrets(spec, host)[0].secrets
    if not isinstance(secrets, ServerSecrets):
        return state
    cluster = (ClusterRecords.read(spec, host), SwarmListing.read(host), secrets)
    return replace(state, now=host.clock.now(), cluster=cluster)


def _removed_volumes(spec: NodeSpec, host: Host, state: VolumesState) -> set[str]:
    """Return the volumes that were deleted on purpose since this node's last backup.

    The servers would list them as lost if the node were removed before its next backup.
    """
    entry = state.entries.get(KvKeys(spec.key_prefix).local_volumes(state.node), ABSENT)
    active = {each.name for each in schedule.read_report(host.files).volumes if each.is_active}
    local = json_records.parse(LocalVolumes, entry.value) if active else None
    grant = json_records.parse(Grant, state.grant_text) if local else None
    if local is None or grant is None or grant.restores or grant.saves:
        return set()
    missing = {name for name in active if not name.startswith("/") and name not in local.names}
    missing = (missing | active.intersection(local.deleted)) - grant.deleted.keys()
    if missing:
        with contextlib.suppress(HostError):  # the entry may be older than a volume
            return missing - {Volume(each).name for each in host.engine.volumes()}
    return set()


def diff(spec: NodeSpec, state: VolumesState) -> Plan:
    keys = KvKeys(spec.key_prefix)
    report_key, grant_key = keys.node_volumes(state.node), keys.volume_grant(state.node)
    if state.is_classic:
        message = "volumes are not backed up, because a classic Swarm has no services"
        return done(message, notice=message)
    if not spec.backups.volumes.repository:
        if state.grant_text is None:
            return done("the spec asks for no backups of volumes")
        reason = "tell the servers that this node backs up no volumes"
        return change(DeleteKeys((report_key, grant_key), reason), RemoveFile(paths.VOLUMES_GRANT))
    if not state.published_text:
        return change(CreateSecret())
    published = state.entries.get(report_key, ABSENT)
    if published.value != state.published_text:
        reason = "report on this node's volumes to the servers"
        return change(UpdateRecord(report_key, state.published_text, published.index, reason))
    grant_text = _own_grant(state, state.entries.get(grant_key, ABSENT).value)
    grant = json_records.parse(Grant, grant_text)
    if grant and grant.saves and state.has_reserve:
        return change(RemoveFile(paths.VOLUMES_RESERVE))
    if grant_text and grant_text != state.grant_text:
        return change(WriteSecret(paths.VOLUMES_GRANT, Secret(grant_text)))
    if state.cluster is None:
        plan = _done(state, has_grant=bool(grant_text), waiting=[])
        is_restoring = grant and (grant.restores or grant.saves)
        return replace(plan, is_pending=True, poll_s=RESTORE_POLL_S) if is_restoring else plan
    return _diff_on_server(spec, state, *state.cluster, has_grant=bool(grant_text))


def _diff_on_server(
    spec: NodeSpec,
    state: VolumesState,
    records: ClusterRecords,
    swarm: SwarmListing,
    secrets: ServerSecrets,
    *,
    has_grant: bool,
) -> Plan:
    """Plan the grants and restores of the whole cluster, once this node's own part is done."""
    changes = [*_grant_changes(records, swarm, secrets)]
    changes += restore_coordinator.changes(records, swarm, state.now)
    # A server with an earlier release writes different grants, and would keep undoing these.
    if changes and not records.outdated():
        return change(*changes)
    waiting = list(
        restore_advice.describe(
            swarm.services, swarm.nodes, records.restores, restore_advice.directory_name(spec)
        )
    )
    is_pending = any(each.state != "ended" for each in records.restores)
    is_pending |= any(map(holds.is_held, swarm.services))
    return _done(state, has_grant=has_grant, waiting=waiting, is_pending=is_pending)


def _own_grant(state: VolumesState, text: str) -> str:
    """Return the grant, or "" if it belongs to an earlier machine with this name."""
    grant = json_records.parse(Grant, text)
    secret = json_records.load(NodeVolumes, state.published_text).secret
    return text if grant and grant.repository == repository_name(state.node, secret) else ""


def _done(
    state: VolumesState, *, has_grant: bool, waiting: list[str], is_pending: bool = False
) -> Plan:
    """Return the finished plan, with a notice about waiting services and failing backups."""
    notices = waiting[:MAX_NOTICES]
    if len(waiting) > MAX_NOTICES:
        notices.append(f"{len(waiting) - MAX_NOTICES} more services wait: see nodeagent backup")
    report = json_records.load(NodeVolumes, state.published_text).report
    notices += [f"the backup of its volumes fails: {each}" for each in report.failures(state.node)]
    if notices:
        notice = "; ".join(map(safe_line, notices))
        return done(notice, notice=notice, is_pending=is_pending)
    if not has_grant:
        return done("the servers have not given this node a repository yet", is_pending=True)
    return done("this node backs up its volumes", is_pending=is_pending)


# -- Grants


def _grant_changes(
    records: ClusterRecords, swarm: SwarmListing, secrets: ServerSecrets
) -> Iterator[Change]:
    """Yield the changes that give each node its grant and record what the nodes report.

    Every server plans the same changes, and applies them by compare-and-set.
    """
    keys = records.keys
    for repository in records.repositories:
        reason = f"record which volumes of {repository.node} are backed up"
        yield from records.write(
            keys.repository(repository.name), json_records.dump(repository), reason
        )
    running = [each for each in records.restores if each.is_running]
    locations = records.locations(swarm)
    strays, deleted = _strays_by_node(locations), locations.deleted_volumes
    news: list[object] = [records.requested_at]
    for name, node in sorted(records.nodes.items()):
        machine = (name, node.consul_id)
        own = [each for each in running if (each.node, each.consul_id) == machine]
        own = [each for each in own if each.state not in ("copying", "returning")]
        saves = [each for each in running if (each.source, each.source_id) == machine]
        grant = Grant(
            node.repository,
            password(secrets, node.repository),
            records.credentials,
            _service_labels(name, swarm),
            records.requested_at,
            restores=tuple(_granted(restore, records, swarm, secrets) for restore in own),
            saves=tuple(_granted_save(restore, swarm) for restore in saves),
            strays=tuple(strays.get(name, ())),
            deleted={volume: at.identity for volume, at in deleted.items() if at.node == name},
            without_container=_volumes_without_container(name, locations),
        )
        news += [(each.id, each.may_exchange) for each in grant.restores]
        news += [(each.id, each.action) for each in grant.saves]
        reason = f"give {name} what it needs to back up its volumes"
        yield from records.write(keys.volume_grant(name), json_records.dump(grant), reason)
    # Workers do not watch their own keys, and would otherwise see a grant only in their next round.
    digest = hashlib.sha256(repr(news).encode()).hexdigest()[:16]
    reason = "wake the workers for a backup or a restore of volumes"
    yield from records.write(keys.volumes_news, digest, reason)


def _strays_by_node(locations: Locations) -> dict[str, list[str]]:
    """Return each node's stray volumes, even future ones, so that a first backup is marked too."""
    strays: dict[str, list[str]] = {}
    for volume in locations.volumes:
        for node in locations.strays_of(volume):
            if node.state == "ready":
                strays.setdefault(node.name, []).append(volume)
    return strays


def _volumes_without_container(node: str, locations: Locations) -> dict[str, tuple[str, ...]]:
    """Return the services with 0 replicas by their volumes on a node, where they have no container.

    A volume whose service was removed before its first backup is listed without any.
    """
    unused = [name for name in locations.volumes if name not in locations.mounted_by]
    found: dict[str, tuple[str, ...]] = {
        name: ()
        for name in unused
        if not name.startswith("/") and [each.name for each in locations.nodes_of(name)] == [node]
    }
    idle = [each for each in locations.swarm.services if not (each.is_global or each.replicas)]
    for service in sorted(idle, key=lambda each: each.name):
        for name in dict.fromkeys(mount.data_name for mount in backed_up_mounts(service)):
            homes = locations.nodes_of(name) or locations.nodes_with_copy(name)
            if any(each.name == node for each in homes):
                found[name] = (*found.get(name, ()), service.name)
    return found


def _service_labels(node: str, swarm: SwarmListing) -> dict[str, dict[str, str]]:
    """Return the backup labels of only this node's services: a dump command may hold a password."""
    node_ids = {each.id for each in swarm.nodes if each.name == node}
    service_ids = {task.service_id for task in swarm.tasks if task.node_id in node_ids}
    labels = {
        service.name: backup_labels(service.labels)
        for service in swarm.services
        if service.id in service_ids
    }
    return {name: labels[name] for name in sorted(labels) if labels[name]}


def _granted(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing, secrets: ServerSecrets
) -> GrantedRestore:
    repository = next(each.backup.repository for each in restore.volumes if each.backup)
    are_held = all(map(holds.is_held, jobs.services_to_hold(swarm, restore)))
    return GrantedRestore(
        restore.id,
        restore.volumes,
        password(secrets, repository),
        restore.keeps_existing,
        is_retried=restore.is_automatic,
        may_exchange=restore.state == "exchanging" and are_held,
        is_precopy=restore.is_move and restore.state != "exchanging",
        is_move=restore.is_move,
        images=_images_to_pull(restore, records, swarm),
        planned=restore.services,
        relocates=restore.relocates,
    )


def _images_to_pull(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
) -> dict[str, str]:
    if restore.state != "downloading" or not restore.changes_node:
        return {}
    text = records.value(records.keys.registry_logins(restore.id))
    logins = (json_records.parse(RegistryLogins, text) or RegistryLogins({})).by_service
    services = sorted(
        jobs.services_to_hold(swarm, restore), key=lambda each: (each.name in logins, each.name)
    )
    return {
        each.template.image: logins.get(each.name, "") for each in services if each.template.image
    }


def _granted_save(restore: VolumeRestore, swarm: SwarmListing) -> GrantedSave:
    services = jobs.services_to_hold(swarm, restore)
    graces = [each.template.stop_grace_period_s or DEFAULT_STOP_GRACE_S for each in services]
    save = GrantedSave(
        restore.id,
        tuple(restore.names),
        "wait",
        tuple(service.name for service in services),
        max(graces, default=0.0),
        restore.is_move,
        restore.changes_node,
        planned=restore.services,
    )
    if restore.state == "copying":
        return replace(save, action="copy")
    if restore.state == "saving" and all(map(holds.is_held, services)):
        return replace(save, action="save")
    return replace(save, action="return") if restore.state == "returning" else save


STEP = Step("volumes", requires=("services",), observe=observe, diff=diff, is_vital=False)
