"""Calls the heartbeat URL every few minutes while the cluster is healthy: silence is the alarm.

The acting server runs the job in a transient unit, because a request may hang. All state is in
Consul, so another server takes over if the acting server is lost. Without a quorum, no server calls
the URL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.location.locations import read_locations
from nodeagent.agent.steps import acting_server, swarm_mode
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import safe_line
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.backup_records import BackupSummary, is_backup_overdue
from nodeagent.shared.records.heartbeat_records import INTERVAL_S, HeartbeatRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes import problems
from nodeagent.spec.spec import NodeSpec

JOB = StartTransientUnit(
    paths.HEARTBEAT_UNIT,
    "call the heartbeat's address if all is well",
    (str(paths.LAUNCHER), "heartbeat-here"),
    ("LogLevelMax=notice", "RuntimeMaxSec=90"),
)
MIN_START_INTERVAL_S = 10.0  # of a job that fails before it has written its record


class HeartbeatTimer:
    """On a server, copies the record for `status`. The acting server starts the job when due."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, JOB, MIN_START_INTERVAL_S)

    def after_round(self, spec: NodeSpec, cycle: Cycle) -> None:
        # A rehearsal has the URL from its backup, and would hide the loss of the real cluster.
        if not spec.is_server or spec.rehearsal or cycle.is_partial:
            return
        host, keys = self._host, KvKeys(spec.key_prefix)
        entries = host.consul.get(keys.heartbeat)
        if not entries.get(keys.heartbeat_url, ABSENT).value.strip():
            host.files.remove(paths.HEARTBEAT)
            return
        record = HeartbeatRecord.parse(entries.get(keys.heartbeat_record, ABSENT).value)
        if host.files.read(paths.HEARTBEAT) != json_records.dump(record):
            host.files.write(paths.HEARTBEAT, json_records.dump(record), 0o644)
        is_due = abs(host.clock.now() - record.checked_at) >= INTERVAL_S
        if is_due and not cycle.paused:
            servers = acting_server.observe_servers(host)
            if servers.acting == servers.node:
                self._job.start()


def run_job(spec: NodeSpec, host: Host, call: Callable[[str], None]) -> None:
    """Check the cluster, call the URL if there is no problem, and record the result.

    While Consul has no leader, raises HostError without calling the URL.
    """
    keys = KvKeys(spec.key_prefix)
    entries = host.consul.get(keys.heartbeat)
    url = entries.get(keys.heartbeat_url, ABSENT).value.strip()
    if not url:
        return
    record = HeartbeatRecord.parse(entries.get(keys.heartbeat_record, ABSENT).value)
    try:
        problem = next(find_problems(spec, host), "")
        if not problem:
            call(url)
            record = replace(record, called_at=host.clock.now())
    except HostError as error:
        problem = f"it {error}"
    record = replace(
        record,
        checked_at=host.clock.now(),
        server=host.network.hostname(),
        problem=safe_line(problem),
    )
    host.consul.transact(Op("set", keys.heartbeat_record, json_records.dump(record)))


def find_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    """Yield the cluster's problems, each worded to follow "because"; raises HostError."""
    yield from _data_problems(spec, host)
    yield from _node_problems(spec, host)
    yield from _service_problems(spec, host)
    yield from _backup_problems(spec, host)


def _node_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    """Also ask the Swarm, because a node that shuts down leaves Consul's catalogue."""
    servers = acting_server.observe_servers(host)
    not_ready = set(host.consul.registrations(NODE_SERVICE)) - (servers.passing & servers.alive)
    if not swarm_mode.decide(spec, host, host.engine.info()).is_classic:
        nodes = host.engine.swarm_nodes()
        not_ready |= {node.name for node in nodes if swarm_nodes.is_missing(node.state)}
    for name in sorted(not_ready):
        yield f"{name} is not ready"
    if len(servers.voters) < spec.servers:
        yield f"there are only {len(servers.voters)} of {spec.servers} servers"


def _data_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    if not swarm_mode.decide(spec, host, host.engine.info()).is_classic:
        locations = read_locations(spec, host, host.consul.get(spec.key_prefix))
        found = problems.find_problems(locations, spec.cluster)
        yield from (problem.message for problem in found if problem.is_fault)


def _service_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    from nodeagent.agent.features.service_failures.publish import FailurePublisher

    if swarm_mode.decide(spec, host, host.engine.info()).is_classic:
        return
    for failure in FailurePublisher(host).current_failures(KvKeys(spec.key_prefix)):
        if failure.severity == "fail" and not failure.is_transient:
            yield f"service {failure.service} is failing"


def _backup_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    """Leave out the error texts: they may quote a password, and any user can read the record."""
    now = host.clock.now()
    summary = BackupSummary.parse(host.files.read(paths.BACKUP_SUMMARY))
    if summary is None:
        yield "this server does not know the state of the backups yet"
    elif summary.error:
        yield f"the backups fail ({summary.error})"
    elif is_backup_overdue(summary, now):
        yield "the cluster backup is overdue"
    if spec.backups.volumes.repository:
        yield from _volume_problems(spec, host)


def _volume_problems(spec: NodeSpec, host: Host) -> Iterator[str]:
    now, records = host.clock.now(), ClusterRecords.read(spec, host)
    if records.maintenance.damage:
        yield "the storage for backups is damaged"
    for name, node in records.nodes.items():
        if node.report.failures(name):
            yield f"the backup of the volumes on {name} has failed"
        for volume in node.report.volumes:
            if volume.problems:
                yield f"the volume {volume.name} on {name} has a failed or inconsistent backup"
        for volume in node.report.overdue(spec.backups.every_s, now):
            yield f"the backup of the volume {volume.name} on {name} is overdue"
