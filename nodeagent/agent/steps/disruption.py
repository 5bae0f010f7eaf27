"""Checks on a node whether it may be restarted, rebooted or drained now, and postpones such plans.

`agent/step_order.py` wraps the steps with `guarded`, so that no step has to remember this check. A
step that first takes the lock or reports to another node also calls `own_objection` beforehand. A
restart also waits for the maintenance lock, and for a move or a restore that is using the node.

This module collects the facts that shared/disruption.py decides on, for the steps and for the
commands that disrupt a node. Only a manager can list services, and only a node knows its own shared
storage. So each node publishes that storage, and one server publishes `LocalData` for the workers.

A daemon that is down, hangs or has no leader has nothing to lose, and is left out of the view. So a
restart that is meant to repair it is never delayed.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import (
    Change,
    DisableUnit,
    Reboot,
    RemoveContainer,
    RestartContainer,
    RestartUnit,
    RunContainer,
    StopUnit,
)
from nodeagent.agent.converge.cluster_changes import ChangeSwarmNode, SetSwarmNode, TakeLock
from nodeagent.agent.converge.plan import AnyStep, Plan, change, done, wait
from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.consul_config import CONTAINER
from nodeagent.agent.steps.quorum import uses_own_token
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, MANAGER_SERVICE, EngineInfo, Entries
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.machine.volumes.listings import Volume
from nodeagent.machine.volumes.new_files import has_new_file
from nodeagent.shared.disruption import (
    ClusterView,
    Disruption,
    Objection,
    Voters,
    drain_objection,
    find_anonymous_data,
    find_local_data,
    find_stopped_data,
    may_leave_data,
    objection,
    reported_anonymous,
)
from nodeagent.shared.jobs import running_jobs
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.backup_records import MissingVolume
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    AnonymousVolume,
    Grant,
    RestoreResult,
    SaveResult,
    VolumeReport,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.anonymous import find_written
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.locks import describe_use, nodes_in_use, prefixes_of_users
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, SharedStorage
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec, Spec

# Longer than a drain, plus the time for which an Engine may hang with new options, plus its restart
# with the old ones. A machine that dies loses its sessions at once, when its health check fails.
LOCK_TTL_S = 600

_DISRUPTION_BY_UNIT: dict[str, Disruption] = {
    paths.ENGINE_UNIT: "restart-engine",
    paths.ENGINE_SOCKET_UNIT: "restart-engine",  # docker.service requires it
    paths.CONTAINERD_UNIT: "restart-engine",
    paths.CONSUL_UNIT: "restart-consul",
}
_DISRUPTION_NAMES: dict[Disruption, str] = {
    "drain": "the drain",
    "restart-consul": "the restart of Consul",
    "restart-engine": "the restart of the Engine",
    "reboot": "the reboot",
}


@frozen_dataclass
class _LocalDataRecord:
    services: tuple[LocalData, ...]


# -- Postponing plans


def guarded(step: AnyStep) -> AnyStep:
    return replace(step, guard=_postpone_if_harmful)


def disruption_of(planned: Change) -> Disruption | None:
    """Return what a change does to a node's daemons or tasks; None if it leaves them running."""
    match planned:
        case Reboot():
            return "reboot"
        case RestartUnit(unit=unit) | StopUnit(unit=unit) | DisableUnit(unit=unit):
            return _DISRUPTION_BY_UNIT.get(unit)
        case RestartContainer(name=name) | RemoveContainer(name=name) if name == CONTAINER:
            return "restart-consul"
        case RunContainer(container=container) if container.name == CONTAINER:
            return "restart-consul"
        case SetSwarmNode(availability="drain") if planned.node.availability != "drain":
            return "drain"
        case ChangeSwarmNode(availability="drain"):
            return "drain"
    return None


def postponed(disruption: Disruption, objection: Objection) -> Plan:
    """Return the plan of a step whose change has to wait.

    Consul's restart is postponed only while it has a leader, so the later steps can continue. One
    of them removes the missing server.
    """
    reason = objection.summary
    if disruption == "restart-consul":
        notice = f"{_DISRUPTION_NAMES[disruption]} is postponed: {reason}"
        return done(notice, notice=notice, code=objection.code)
    return wait(
        f"{_DISRUPTION_NAMES[disruption]}, which is postponed",
        private=f": {reason}",
        code=objection.code,
    )


def _postpone_if_harmful(spec: NodeSpec, host: Host, plan: Plan) -> Plan:
    for planned in plan.changes:
        disruption = disruption_of(planned)
        if disruption is None:
            continue
        if isinstance(planned, (SetSwarmNode, ChangeSwarmNode)):
            obstacle = _objection_to_drain(spec, host, planned)
        else:
            obstacle = own_objection(spec, host, disruption)
        if obstacle is not None:
            return postponed(disruption, obstacle)
        if disruption == "restart-consul" and _is_consul_in_service(spec, host):
            return _lock_for_consul(spec, host) or plan
    return plan


def read_lock(spec: Spec, host: Host) -> MaintenanceLock:
    keys = KvKeys(spec.key_prefix)
    return MaintenanceLock.among(keys, host.consul.get(keys.restart_lock, keys.update_slot))


def take_lock(lock: MaintenanceLock, node: str, disruption: Disruption) -> Plan | None:
    """Return the plan that takes the lock or waits for it; None if it is held for this node."""
    holders = lock.holders
    if lock.entry.session and holders[0].node == node:  # by its agent, or by a command
        return None
    if others := [holder for holder in holders if holder.node != node]:
        return _wait_for_lock(disruption, str(others[0]))
    reason = f"take the maintenance lock, for {_DISRUPTION_NAMES[disruption]}"
    return change(TakeLock(lock.keys.restart_lock, node, lock.unchanged, reason, LOCK_TTL_S))


def own_data_work(spec: NodeSpec, host: Host) -> str:
    """Describe the move or restore that is using this node; "" for none. Raises HostError.

    A worker cannot read the servers' records, and goes by its grant. As in `nodes_in_use`, work
    that has failed does not count.
    """
    node = host.network.hostname()
    if spec.is_server:
        keys = KvKeys(spec.key_prefix)
        return nodes_in_use(keys, host.consul.get(*prefixes_of_users(keys))).get(node, "")
    grant = json_records.parse(Grant, host.files.read(paths.VOLUMES_GRANT))
    if grant is None:
        return ""
    report = VolumeReport.parse(host.files.read(paths.VOLUMES_REPORT))
    for save in grant.saves:
        if report.saves.get(save.id, SaveResult()).state != "failed":
            return describe_use(node, save.names, is_move=save.is_move)
    for restore in grant.restores:
        if report.restores.get(restore.id, RestoreResult()).state != "failed":
            names = [volume.name for volume in restore.volumes]
            return describe_use(node, names, is_move=restore.is_move or restore.is_precopy)
    return ""


def own_running_job(host: Host, engine: EngineInfo) -> str:
    """Describe the job that needs this manager; "" for none. A worker relies on its drain."""
    if engine.swarm.is_manager:
        with contextlib.suppress(HostError):  # the restart may be what repairs the Swarm
            return str(running_jobs(SwarmListing.read(host)).get(host.network.hostname(), ""))
    return ""


def wait_for_data_work(disruption: Disruption, work: str) -> Plan:
    return wait(f"{_DISRUPTION_NAMES[disruption]}, which is postponed", private=f": {work}")


def _wait_for_lock(disruption: Disruption, reason: str) -> Plan:
    if disruption == "restart-consul":  # later steps continue, since the holder may need them
        notice = f"{_DISRUPTION_NAMES[disruption]} waits for the maintenance lock: {reason}"
        return done(notice, notice=notice, is_pending=True)
    return wait("the maintenance lock", private=f": {reason}")


def _lock_for_consul(spec: NodeSpec, host: Host) -> Plan | None:
    try:
        lock = read_lock(spec, host)
    except HostError:
        return _wait_for_lock("restart-consul", "it cannot be read")
    return take_lock(lock, host.network.hostname(), "restart-consul")


def _is_consul_in_service(spec: NodeSpec, host: Host) -> bool:
    """Whether this node's Consul works. If not, its restart is a repair, and needs no lock."""
    with contextlib.suppress(HostError):
        agent = host.consul.self() if host.files.exists(paths.SWARM_MODE) else None
        if agent and agent.node_name == host.network.hostname() and host.consul.leader():
            if not spec.is_secured:
                return True
            is_admitted = spec.is_server or uses_own_token(spec, host)
            return is_admitted and bool(host.consul.knows_token())
    return False


def _objection_to_drain(
    spec: NodeSpec, host: Host, planned: SetSwarmNode | ChangeSwarmNode
) -> Objection | None:
    """Return why a node must not be drained now, or None. A manager can drain any node."""
    if planned.is_forced:
        return None
    node_id = planned.node.id if isinstance(planned, SetSwarmNode) else planned.node_id
    nodes = host.engine.swarm_nodes()
    name = next((node.name for node in nodes if node.id == node_id), "")
    return drain_objection(swarm_local_data(spec, host, nodes), name)


# -- Collecting the view


def dump_local_data(found: Sequence[LocalData]) -> str:
    """Return the value of `KvKeys.local_data`; "" for no key."""
    return json.dumps(kv_keys.to_json(_LocalDataRecord(tuple(found)))) if found else ""


def parse_local_data(text: str) -> tuple[LocalData, ...]:
    record = json_records.parse(_LocalDataRecord, text)
    return record.services if record else ()


def own_shared_storage(host: Host) -> SharedStorage:
    """Return this node's shared storage; raises HostError."""
    return SharedStorage.find(host.files.read(paths.MOUNT_TABLE) or "", host.engine.volumes())


def swarm_local_data(
    spec: NodeSpec,
    host: Host,
    nodes: Sequence[SwarmNode],
    services: Sequence[SwarmService] | None = None,
    fresh: Mapping[str, Sequence[AnonymousVolume]] | None = None,
) -> tuple[LocalData, ...]:
    """On a manager, return the services that could start away from their data, on any node.

    `fresh` takes the place of what these nodes have reported on their anonymous volumes.
    """
    services = host.engine.swarm_services() if services is None else services
    keys = KvKeys(spec.key_prefix)
    entries = _read_if_possible(host, keys.prefix)
    reported = reported_anonymous(keys, entries, nodes) | dict(fresh or {})
    if not any(reported.values()) and not any(may_leave_data(each, nodes) for each in services):
        return ()
    swarm = SwarmListing(services, host.engine.swarm_service_tasks(), nodes)
    shared = shared_storage_by_node(keys, entries, nodes)
    anonymous = (*find_anonymous_data(swarm, reported), *find_stopped_data(swarm, reported))
    return (*find_local_data(swarm, shared), *anonymous)


def own_anonymous_volumes(host: Host) -> tuple[AnonymousVolume, ...]:
    """Return the anonymous volumes in which this node's tasks have data now; raises HostError."""
    containers = host.engine.listed_containers()
    if not any(mount.volume and not mount.source for each in containers for mount in each.mounts):
        return ()
    volumes = {each.name: each for each in map(Volume, host.engine.volumes())}
    return find_written(containers, volumes, has_new_file)


def anonymous_without_backup(spec: Spec, host: Host) -> list[MissingVolume]:
    """Return the anonymous volumes with data, as a server has last published them."""
    found = []
    for data in _published_local_data(spec, host):
        found += [MissingVolume(data.service, "anonymous", str(each)) for each in data.anonymous]
    return list(dict.fromkeys(found))


def _published_local_data(spec: Spec, host: Host) -> tuple[LocalData, ...]:
    key = KvKeys(spec.key_prefix).local_data
    return parse_local_data(_read_if_possible(host, key).get(key, ABSENT).value)


def shared_storage_by_node(
    keys: KvKeys, entries: Entries, nodes: Sequence[SwarmNode]
) -> dict[str, SharedStorage]:
    shared = {}
    for node in nodes:
        text = entries.get(keys.shared_storage(node.name), ABSENT).value
        shared[node.name] = json_records.parse(SharedStorage, text) or NOTHING_SHARED
    return shared


def own_objection(spec: NodeSpec, host: Host, disruption: Disruption) -> Objection | None:
    """Return why this node must not be disrupted in this way now, or None. Raises HostError."""
    view = ClusterView() if disruption == "restart-consul" else own_swarm_view(spec, host)
    view = replace(view, consul_servers=_consul_servers(spec, host), servers=spec.servers)
    return objection(view, host.network.hostname(), disruption)


def own_swarm_view(spec: NodeSpec, host: Host) -> ClusterView:
    """Return a view with the managers and the local data, which lists this node by its host name.

    The Swarm may know it by another name until its Engine is restarted.
    """
    info = _running_engine(host)
    if info is None:
        return ClusterView()
    if swarm_mode.decide(spec, host, info).is_classic:
        return ClusterView(managers=_classic_managers(spec, host))
    name, swarm = host.network.hostname(), info.swarm
    if swarm.state != "active" or (swarm.is_manager and swarm.error):
        return ClusterView()
    if not swarm.is_manager:
        published = _published_local_data(spec, host)
        own = [replace(each, node=name) for each in published if each.node in (name, info.name)]
        if own and not host.engine.has_tasks():
            own = [each for each in own if each.is_stopped]
        return ClusterView(local_data=own or ())
    nodes = [
        replace(node, name=name) if node.id == swarm.node_id else node
        for node in host.engine.swarm_nodes()
    ]
    fresh = {}
    with contextlib.suppress(HostError):  # a volume plugin may hang
        fresh[name] = own_anonymous_volumes(host)
    return ClusterView.of(nodes=nodes, local_data=swarm_local_data(spec, host, nodes, fresh=fresh))


def _running_engine(host: Host) -> EngineInfo | None:
    if not host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
        return None
    try:
        return host.engine.info()
    except HostError:
        return None


def _consul_servers(spec: NodeSpec, host: Host) -> Voters:
    with contextlib.suppress(HostError):
        agent = host.consul.self()
        has_leader = agent is not None and agent.server and host.consul.leader()
        # A Consul whose ACL system has not started serves nobody, although it has a leader.
        if has_leader and (not spec.is_secured or host.consul.knows_token() is not None):
            alive = {member.name for member in host.consul.members() if member.alive}
            return {name: name in alive for name in host.consul.voters().values()}
    return {}


def _classic_managers(spec: NodeSpec, host: Host) -> Voters:
    """Return a classic Swarm's managers: this node by name, the others by `ADDRESS:PORT`."""
    own_prefix = f"{node_address(spec, host)}:"
    managers = {}
    with contextlib.suppress(HostError):
        for endpoint, is_passing in host.consul.instances(MANAGER_SERVICE).items():
            is_own = endpoint.startswith(own_prefix)
            managers[host.network.hostname() if is_own else endpoint] = is_passing
    return managers


def _read_if_possible(host: Host, prefix: str) -> Entries:
    try:
        return host.consul.get(prefix)
    except HostError:
        return {}
