"""The step `volumes`: each node gets what it needs to back up its volumes, and reports on them.

A node publishes its secret and its report, and keeps a copy of the grant with which the servers
answer. grants.py and hold_services.py are the servers' part.
"""

from __future__ import annotations

from dataclasses import field, replace
from typing import ClassVar

from nodeagent.agent.converge.changes import RemoveFile, WriteSecret
from nodeagent.agent.converge.consul_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.volumes import grants, hold_services, node_files
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.hold_services import Swarm
from nodeagent.agent.steps.secrets.secret_files import read_node_secrets
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.backup_names import repository_name
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.volume_records import Grant, NodeVolumes
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec

MAX_NOTICES = 3  # of services that wait, in the status line
# The job is started after a round, and its last run may not have ended when the servers answer it.
RESTORE_POLL_S = 2.0


@frozen_dataclass
class VolumesState:
    """This node's files and keys, and on a manager those of the whole cluster."""

    node: str
    grant_text: str | None = field(repr=False)
    published_text: str = field(default="", repr=False)
    entries: Entries = field(default_factory=dict)
    is_classic: bool = False
    now: float = 0.0
    cluster: tuple[ClusterRecords, Swarm, ServerSecrets] | None = None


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
    text = node_files.published_text(host)
    state = replace(state, published_text=text, entries=readable_entries(spec, host))
    secrets = read_node_secrets(spec, host)[0].secrets
    if not isinstance(secrets, ServerSecrets):
        return state
    cluster = (ClusterRecords.read(spec, host), Swarm.read(host), secrets)
    return replace(state, now=host.clock.now(), cluster=cluster)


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
    if grant_text and grant_text != state.grant_text:
        return change(WriteSecret(paths.VOLUMES_GRANT, Secret(grant_text)))
    if state.cluster is None:
        plan = _done(state, has_grant=bool(grant_text), waiting=[])
        is_restoring = grant_text and json_records.load(Grant, grant_text).restores
        return replace(plan, is_pending=True, poll_s=RESTORE_POLL_S) if is_restoring else plan
    records, swarm, secrets = state.cluster
    changes = [*grants.changes(records, swarm, secrets)]
    changes += hold_services.changes(records, swarm, state.now)
    # A server of release 0.3.0 writes other grants, and would undo these for ever.
    if changes and not records.outdated_servers:
        return change(*changes)
    waiting = list(
        holds.describe(swarm.services, swarm.nodes, records.restores, holds.directory_name(spec))
    )
    is_pending = any(each.state != "ended" for each in records.restores)
    is_pending |= any(map(holds.is_held, swarm.services))
    return _done(state, has_grant=bool(grant_text), waiting=waiting, is_pending=is_pending)


def _own_grant(state: VolumesState, text: str) -> str:
    """Return "" for the grant of an earlier machine with this name: its repository is not ours."""
    grant = json_records.parse(Grant, text)
    secret = json_records.load(NodeVolumes, state.published_text).secret
    return text if grant and grant.repository == repository_name(state.node, secret) else ""


def _done(
    state: VolumesState, *, has_grant: bool, waiting: list[str], is_pending: bool = False
) -> Plan:
    """Return the result, with a notice of services that wait, and of backups that fail."""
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


STEP = Step("volumes", requires=("services",), observe=observe, diff=diff, is_vital=False)
