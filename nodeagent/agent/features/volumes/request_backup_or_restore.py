"""What the owner asks for on a server: a backup of all volumes now, or the restore of one."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator

from nodeagent.agent.features.backups.restore import labels_for_new_nodes
from nodeagent.agent.features.volumes import hold_services
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.steps.disruption.observe_quorums_and_data import swarm_local_data
from nodeagent.core import json_records
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups.mounts_to_back_up import backed_up_mounts, is_source_of
from nodeagent.shared.disruption.quorum_and_data_rules import data_objection
from nodeagent.shared.records.volume_records import Repository, RestoreOrder
from nodeagent.shared.reports.backup_description import format_time
from nodeagent.spec.spec import NodeSpec

POLL_S = 0.5
START_TIMEOUT_S = 120.0  # for a node to begin; it may be paused, or its agent may not run
OUTAGE_TIMEOUT_S = 60.0  # for Consul to answer again
RETRY_TIMEOUT_S = 45.0  # for a node to get new credentials, and to try them
Say = Callable[[str], None]


@frozen_dataclass
class RestoreRequest:
    """The arguments of `backup --restore-object volume/NAME`; "" and 0 where none is given."""

    volume: str
    node: str = ""
    source: str = ""  # a repository's name, or a node's
    before: float = 0.0


def back_up_now(spec: NodeSpec, host: Host) -> list[str]:
    """Have all nodes back up their volumes; return a line for each thing that has gone wrong."""
    records = ClusterRecords.read(spec, host)
    requested_at = int(max(host.clock.now(), records.requested_at + 1))
    host.consul.transact(Op("set", records.keys.volumes_requested, str(requested_at)))
    members = {member.name for member in host.consul.members() if member.alive}
    for waited_s, records in _poll(spec, host):
        reports = {name: node.report for name, node in records.nodes.items()}
        begun = {name for name, each in reports.items() if each.requested_at >= requested_at}
        is_running = any(report.is_running for report in reports.values())
        if not is_running and (members <= begun or waited_s > START_TIMEOUT_S):
            break
    lines = [f"{name}: it has not begun; see its status" for name in sorted(members - begun)]
    for name in sorted(begun):
        report = reports[name]
        if report.error:
            lines.append(f"{name}: {report.error}")
        else:
            for volume in report.volumes:
                lines += [f"{volume.name} on {name}: {problem}" for problem in volume.problems]
    return lines


def restore(spec: NodeSpec, host: Host, request: RestoreRequest, say: Say) -> None:
    """Have a node restore a volume, and wait for that. Raises RefusedError and HostError."""
    records, swarm = ClusterRecords.read(spec, host), hold_services.Swarm.read(host)
    source = choose_source(records, request)
    node = request.node or source.node
    if node not in records.nodes:
        names = ", ".join(sorted(records.nodes))
        raise RefusedError(
            f"{node} is no live node that backs up volumes: add --node with one of {names}"
        )
    services = [
        service
        for service in swarm.services
        if any(is_source_of(mount.source, request.volume) for mount in backed_up_mounts(service))
    ]
    local_data = swarm_local_data(spec, host, swarm.nodes, services)
    if objection := data_objection([each for each in local_data if each.node == node]):
        raise RefusedError(objection.describe("Then run this again: a restore replaces the tasks."))
    order = RestoreOrder(
        secrets.token_hex(4),
        host.clock.now(),
        node,
        records.nodes[node].consul_id,
        source.name,
        request.volume,
        tuple(service.name for service in services),
        request.before,
    )
    host.consul.transact(Op("set", records.keys.restore_order(order.id), json_records.dump(order)))
    order = _wait_for_order(spec, host, order)
    if order.state == "failed":
        raise HostError("restore a volume on", node, order.message)
    say(order.message)
    node_ids = {each.id for each in swarm.nodes if each.name == node}
    with_tasks = {
        task.service_id for task in swarm.tasks if task.is_wanted and task.node_id in node_ids
    }
    for service in services:
        if service.id not in with_tasks and not hold_services.is_held(service):
            say(f"{service.name} has no task on {node}: see that only {node} meets its constraints")


def choose_source(records: ClusterRecords, request: RestoreRequest) -> Repository:
    """Return the one repository that can be meant; raises RefusedError.

    The newest backup may be that of an empty volume, so it is never simply taken.
    """
    having = [
        (repository, volume)
        for repository in records.repositories
        for volume in repository.volumes
        if volume.name == request.volume and volume.taken_at
    ]
    if request.source:
        for repository in records.repositories:
            if repository.name == request.source:  # restic may have more than the servers know of
                return repository
        meant = [pair for pair in having if pair[0].node == request.source]
    else:
        current = list(records.volumes())
        meant = [pair for pair in having if pair in current] or having
        of_node_or_lost = [
            pair for pair in meant if pair[0].node == request.node or not records.is_live(pair[0])
        ]
        meant = of_node_or_lost if request.node and of_node_or_lost else meant
    if len(meant) == 1:
        return meant[0][0]
    if not having:
        raise RefusedError(f"no node has backed up a volume {request.volume}: see nodeagent backup")
    lines = [f"say which backup of {request.volume} is meant, by adding one of these:"]
    for repository, volume in having:
        lost = "" if records.is_live(repository) else ", lost"
        lines.append(f"  --from {repository.name}  # {format_time(volume.taken_at)}{lost}")
    raise RefusedError("\n".join(lines))


def _wait_for_order(spec: NodeSpec, host: Host, order: RestoreOrder) -> RestoreOrder:
    for _, records in _poll(spec, host):
        order = next((each for each in records.orders if each.id == order.id), order)
        if order.state != "pending":
            break
        if order.node not in records.nodes:
            raise HostError("wait for", order.node, "it is down, and goes on when it is back")
    return order


def wait_for_restored_cluster(spec: NodeSpec, host: Host, say: Say) -> None:
    """Return when the machines of a restored cluster have their volumes; raises HostError."""
    for waited_s, records in _poll(spec, host):
        restored = records.restored
        if restored is None or not spec.backups.volumes.repository:
            return
        orders = [each for each in records.orders if not each.volume and each.at >= restored.at]
        for order in orders:
            failure = order.message if order.node in records.nodes else "it does not report"
            # An early failure may be that of the credentials which the backup had.
            if order.state != "done" and failure and waited_s > RETRY_TIMEOUT_S:
                hint = "it tries again while a service waits; see nodeagent backup"
                raise HostError("restore the volumes on", order.node, failure, hint)
        members = [member for member in host.consul.members() if member.alive]
        is_assigning = labels_for_new_nodes.can_assign(restored, members)
        if not is_assigning and all(order.state == "done" for order in orders):
            break
    for order in orders:
        for line in order.message.splitlines():
            say(f"{order.node}: {line}")
    restored_services = {service for order in orders for service in order.services}
    for service in host.engine.swarm_services():
        if hold_services.is_held(service) and service.name not in restored_services:
            say(f"{service.name} waits for the node that had its volumes: see nodeagent backup")


def _poll(spec: NodeSpec, host: Host) -> Iterator[tuple[float, ClusterRecords]]:
    """Yield the records for ever, with the time that has passed. An election is waited out."""
    answered_s = 0.0
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S):
        try:
            records = ClusterRecords.read(spec, host)
        except HostError:
            if waited_s - answered_s > OUTAGE_TIMEOUT_S:
                raise
            continue
        answered_s = waited_s
        yield waited_s, records
