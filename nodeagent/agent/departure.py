"""The observed state and the plans that the steps `leave` and `role` share.

Both steps start from the observed state, so they can continue where an earlier run was killed:

- The node is in a cluster as long as identity.json exists. That file is removed last.
- Consul has not left its cluster as long as its container exists or its unit is enabled.
- The key `nodes/NODE/leaving` in Consul records the progress, for this node and for the servers.

The shared plan functions return None if they have nothing left to do. A step calls them in order,
and uses the first plan. See `docs/decisions.md#leaving`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from typing import Any

from nodeagent.agent.classic import classic_swarm, port
from nodeagent.agent.converge import swarm_copies
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableRestartPolicy,
    DisableUnit,
    RemoveContainer,
    RemoveFile,
    StartContainer,
    StartUnit,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import (
    CLUSTER_LABEL,
    DemoteThisNode,
    DeregisterService,
    LeaveConsul,
)
from nodeagent.agent.converge.plan import AnyStep, Plan, change, wait
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.steps import consul_config, engine
from nodeagent.agent.steps.disruption import own_swarm_view
from nodeagent.agent.steps.identity import former_name, recorded_role
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry, SwarmInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import ClusterView, Disruption, Objection, objection
from nodeagent.shared.records import swarm_records
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.spec.cluster_secrets import ServerSecrets, load
from nodeagent.spec.spec import NodeSpec

# The files, other than identity.json, that are obsolete once this node has left its cluster.
CLUSTER_FILES = (
    paths.SWARM_MODE,
    paths.NODE_TOKEN,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.ADOPTED,
)

# The containers that the System Engine runs for a cluster.
_CONTAINERS = (
    consul_config.CONTAINER,
    classic_swarm.JOIN_CONTAINER,
    classic_swarm.MANAGER_CONTAINER,
)

_NO_UNIT = Unit("not-found", "inactive")

NO_RESTART_DROP_IN = "[Service]\nRestart=no\n"
# What a demoted node waits for.
AWAITED_DEMOTION = "the Swarm's managers to accept this node as a worker"


@frozen_dataclass
class DepartureState:
    """This node's part in its cluster; a field is empty if its source does not answer."""

    node: str  # its name in the cluster
    identity: str | None  # the text of identity.json; None: it is in no cluster
    role: str  # server | worker: its recorded role in the cluster
    agent: Unit
    new_name: str = ""  # of a worker whose machine was renamed
    now_s: float = 0.0  # since 1970

    swarm: SwarmInfo | None = None  # None: the Engine does not answer
    nodes: tuple[SwarmNode, ...] | None = None  # None: not a manager, or no quorum
    tasks: int = 0  # of services, on this node; as a manager counts them
    has_last_copy: bool = False  # of the state of the cluster's Swarm
    has_tasks: bool = False  # according to its own Engine
    local_data: Sequence[LocalData] = ()  # on a worker, as a server has last published it
    # The steps of a classic Swarm, each with its observed state.
    classic_steps: tuple[tuple[AnyStep, Any], ...] = ()

    system_engine: Unit = _NO_UNIT
    containers: Mapping[str, str] = field(default_factory=dict)  # the System Engine's, with status
    is_system_engine_unreachable: bool = False  # it does not answer, so its containers are unknown
    consul_unit: Unit = _NO_UNIT

    consul_answers: bool = False
    leader: str = ""  # Consul's; also "" while a new cluster's first leader creates its tokens
    voters: tuple[str, ...] = ()  # Consul's servers with a vote; only for a server
    alive: tuple[str, ...] = ()  # Consul's servers that answer; only for a server
    entries: Entries | None = None  # None: no leader, or it does not know our token
    machine: str = ""  # this node's id in Consul, if a server can move its tasks
    services: tuple[str, ...] = ()  # the ids of this node's services in Consul

    consul_data: tuple[str, ...] = ()  # names in Consul's data directory
    cluster_files: tuple[str, ...] = ()  # the CLUSTER_FILES that exist
    secrets: ServerSecrets | None = field(default=None, repr=False)  # only for a server
    secrets_problem: str = ""  # why the secrets of a server cannot be read
    secrets_copies: tuple[str, ...] = ()  # file names of saved earlier versions of secrets.json
    # Where `recover` or a cloned disk has left a server's data.
    server_data_directories: tuple[str, ...] = ()

    @property
    def was_server(self) -> bool:
        return self.role == "server"

    @property
    def own_swarm_node(self) -> SwarmNode | None:
        """This node as the managers list it."""
        if self.swarm is None or self.nodes is None:
            return None
        return swarm_nodes.by_id(self.nodes, self.swarm.node_id)

    @property
    def has_consul(self) -> bool:
        """Whether there is a Consul here that may still be a member of its cluster."""
        if consul_config.CONTAINER in self.containers:
            return True
        return self.consul_unit.enabled == "enabled"

    def entry(self, key: str) -> Entry:
        """Return a key of Consul's KV; ABSENT if it is not there, or Consul could not be asked."""
        if self.entries is None:
            return ABSENT
        return self.entries.get(key, ABSENT)


# -- Observation


def observe(spec: NodeSpec, host: Host) -> DepartureState:
    state = _observe_machine(spec, host)
    state = _with_containers(host, state)
    state = _with_classic_steps(spec, host, state)
    is_or_was_server = spec.is_server or state.was_server
    if spec.is_secured and is_or_was_server:
        state = _with_secrets(host, state)
    state = _with_swarm_nodes(host, state)
    state = _with_consul(spec, host, state)
    if state.swarm is None:
        return state
    if _is_clusters_swarm(spec, host, state, state.swarm):
        state = replace(state, has_last_copy=swarm_copies.is_last_copy(host))
        return _with_tasks(spec, host, _with_local_data(spec, host, state))
    return replace(state, swarm=SwarmInfo(), nodes=None, tasks=0)  # it stays in the owner's Swarm


def _observe_machine(spec: NodeSpec, host: Host) -> DepartureState:
    """Read this machine's own files and units, and query its Engine."""
    engine_info = host.engine.info()
    identity = host.files.read(paths.IDENTITY)
    host_name = host.network.hostname()
    old_name = former_name(spec, host)
    return DepartureState(
        node=old_name or host_name,
        new_name=host_name if old_name else "",
        identity=identity,
        role=recorded_role(identity) or spec.role,
        agent=host.systemd.unit(paths.AGENT_UNIT),
        swarm=engine_info.swarm if engine_info else None,
        system_engine=host.systemd.unit(paths.SYSTEM_ENGINE_UNIT),
        consul_unit=host.systemd.unit(paths.CONSUL_UNIT),
        consul_data=host.files.names(paths.CONSUL_DATA),
        cluster_files=_cluster_files(host),
        secrets_copies=_secrets_copies(host),
        server_data_directories=_server_data_directories(host),
        now_s=host.clock.now(),
    )


def _cluster_files(host: Host) -> tuple[str, ...]:
    files = [str(path) for path in CLUSTER_FILES if host.files.exists(path)]
    return tuple(files)


def _secrets_copies(host: Host) -> tuple[str, ...]:
    originals = host.files.names(paths.ORIGINALS)
    prefix = f"{paths.SECRETS.name}."
    copies = [name for name in originals if name.startswith(prefix)]
    return tuple(copies)


def _server_data_directories(host: Host) -> tuple[str, ...]:
    directories = []
    for directory in (paths.RECOVERY_COPIES, paths.QUARANTINE):
        if host.files.names(directory):
            directories.append(str(directory))
    return tuple(directories)


def _with_containers(host: Host, state: DepartureState) -> DepartureState:
    unit = state.system_engine
    if not unit.is_active or host.system_engine.info() is None:
        has_consul_marker = host.files.exists(paths.CONSUL_IN_ENGINE)
        is_unreachable = unit.exists and (unit.enabled == "enabled" or has_consul_marker)
        return replace(state, is_system_engine_unreachable=is_unreachable)
    containers = {}
    for name in _CONTAINERS:
        container = host.system_engine.container(name)
        if container is not None:
            containers[name] = container.status
    return replace(state, containers=containers)


def _with_classic_steps(spec: NodeSpec, host: Host, state: DepartureState) -> DepartureState:
    """In a classic Swarm, add the states of the steps that gave the Engine its port and options."""
    recorded_mode = host.files.read(paths.SWARM_MODE) or ""
    if recorded_mode.strip() != "classic":
        return state
    native_spec = as_native_spec(spec)
    classic_steps = []
    for step in (port.STEP, engine.STEP):
        step_state = step.observe(native_spec, host)
        classic_steps.append((step, step_state))
    return replace(state, classic_steps=tuple(classic_steps))


def _with_secrets(host: Host, state: DepartureState) -> DepartureState:
    try:
        secrets = load(paths.SECRETS, "server", host.files, host.pki)
    except SpecError as error:
        problem = error.problems[0]._replace(hint="")
        return replace(state, secrets_problem=str(problem))
    if not isinstance(secrets, ServerSecrets):
        return state
    return replace(state, secrets=secrets)


def _with_swarm_nodes(host: Host, state: DepartureState) -> DepartureState:
    if state.swarm is None or not state.swarm.is_manager:
        return state
    try:
        tasks = host.engine.swarm_active_task_count(state.swarm.node_id)
        nodes = host.engine.swarm_nodes()
    except HostError:
        return state  # the managers have no quorum, or this one is just being demoted
    return replace(state, nodes=nodes, tasks=tasks)


def _with_consul(spec: NodeSpec, host: Host, state: DepartureState) -> DepartureState:
    if not state.has_consul:
        return state
    agent = host.consul.self()
    if agent is None:
        return state
    state = replace(state, consul_answers=True)
    leader = host.consul.leader()
    if not leader:
        return state
    if spec.is_secured:
        is_token_known = host.consul.knows_token()
        if is_token_known is None:
            return state
        if not is_token_known:
            return replace(state, leader=leader)
    entries = host.consul.get(spec.key_prefix)
    services = host.consul.services()
    state = replace(
        state,
        leader=leader,
        entries=entries,
        services=tuple(sorted(services)),
    )
    if agent.server:
        return _with_consul_servers(host, state)
    return state


def _with_tasks(spec: NodeSpec, host: Host, state: DepartureState) -> DepartureState:
    drainer = DrainClient(spec, host, state.node)
    if state.entries is None or not state.agent.is_active or not drainer.is_drain_supported():
        return state
    return replace(state, has_tasks=host.engine.has_tasks(), machine=drainer.machine_id())


def _with_local_data(spec: NodeSpec, host: Host, state: DepartureState) -> DepartureState:
    try:
        return replace(state, local_data=own_swarm_view(spec, host).local_data)
    except HostError:
        return state  # the managers have no quorum, or this one is just being demoted


def _with_consul_servers(host: Host, state: DepartureState) -> DepartureState:
    members = host.consul.members()
    servers = [member for member in members if member.server]
    alive = [server.name for server in servers if server.alive]
    voters = host.consul.voters()
    return replace(
        state,
        voters=tuple(voters.values()),
        alive=tuple(alive),
    )


def as_native_spec(spec: NodeSpec) -> NodeSpec:
    """Return this node's spec with `swarm.mode: native`.

    With it, the steps `port` and `engine` undo their changes for a classic Swarm without needing
    the cluster's keys and tokens, which may be gone already.
    """
    native_swarm = replace(spec.swarm, mode="native")
    return replace(spec, swarm=native_swarm)


def _is_clusters_swarm(spec: NodeSpec, host: Host, state: DepartureState, swarm: SwarmInfo) -> bool:
    """Whether this Engine's Swarm is the cluster's, and not one of the machine's owner."""
    keys = swarm_records.SwarmKeys.from_spec(spec)
    record = state.entry(keys.worker_entry)
    if swarm.cluster_id in record.value:  # even if a join never finished, and there is no id yet
        return True
    if swarm.labels.get(CLUSTER_LABEL) == spec.cluster:
        return True
    return is_registered_in_consul(host, swarm)


def is_registered_in_consul(host: Host, swarm: SwarmInfo) -> bool:
    """Whether this node has registered its Engine's id in this Swarm with Consul.

    Consul's agent stores its registrations on disk, so this needs neither a running Consul nor a
    quorum.
    """
    services = paths.CONSUL_DATA / "services"
    for name in host.files.names(services):
        file = services / name
        registration = host.files.read(file) or ""
        if swarm.node_id in registration:
            return True
    return False


# -- Quorum checks


def objection_to_leaving(
    spec: NodeSpec, state: DepartureState, disruption: Disruption, *, has_quorums: bool = True
) -> Objection | None:
    """Return why this node must not leave or be demoted now; None if it may.

    A worker has no vote in Consul, but somebody may have promoted it to a manager by hand.
    """
    view = ClusterView.of(
        voters=state.voters if has_quorums and state.was_server else (),
        alive={*state.alive, state.node},
        nodes=_swarm_nodes(state) if has_quorums else (),
        local_data=state.local_data,
        servers=spec.servers,
    )
    return objection(view, state.node, disruption)


def can_demote(state: DepartureState) -> bool:
    """Whether the Swarm's managers will have a quorum without this node."""
    view = ClusterView.of(nodes=_swarm_nodes(state))
    return objection(view, state.node, "demote") is None


def _swarm_nodes(state: DepartureState) -> list[SwarmNode]:
    """Return the Swarm's nodes, with this node under its name in the cluster.

    This node counts as reachable, because its own Engine returned the list.
    """
    own = state.own_swarm_node
    return [
        replace(node, name=state.node, is_reachable=True) if node == own else node
        for node in state.nodes or ()
    ]


# -- Shared plans


def demote(own: SwarmNode, *, has_tasks: bool = False) -> Plan:
    return change(DemoteThisNode(own.id, own.name, has_tasks))


def start_system_engine(state: DepartureState) -> Plan | None:
    """Start the System Engine, or wait for it: its containers cannot be listed otherwise."""
    if not state.is_system_engine_unreachable:
        return None
    if state.system_engine.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    return wait("the System Engine to answer on its socket")


def start_consul(state: DepartureState, hint: str = "") -> Plan | None:
    """Start Consul and wait for a leader, without which the other nodes cannot be informed.

    `hint` is appended to the waiting message, and explains how to continue without Consul.
    """
    if not state.has_consul:
        return None
    if state.consul_answers:
        if state.leader:
            return None
        return wait("Consul to have a leader, or no other node learns of this", private=hint)
    container_status = state.containers.get(consul_config.CONTAINER)
    if container_status in ("created", "exited"):
        return change(StartContainer(consul_config.CONTAINER))
    unit = state.consul_unit
    if unit.enabled == "enabled" and unit.active == "inactive":
        return change(StartUnit(paths.CONSUL_UNIT))
    return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}", private=hint)


def deregister_services(state: DepartureState) -> Plan | None:
    if not state.services:
        return None
    changes = [DeregisterService(service) for service in state.services]
    return change(*changes)


def leave_consul(state: DepartureState) -> Plan | None:
    """Make Consul leave its cluster and stop, so that the other nodes do not count it as failed.

    Consul exits once it has left, so restarts of its container or unit are disabled first.
    """
    if not state.has_consul:
        return None
    if consul_config.CONTAINER in state.containers:
        return _leave_and_remove_container(state)
    return _leave_and_disable_unit(state)


def _leave_and_remove_container(state: DepartureState) -> Plan:
    name = consul_config.CONTAINER
    if not state.consul_answers:
        return change(RemoveContainer(name))
    return change(DisableRestartPolicy(name), LeaveConsul(), RemoveContainer(name))


def _leave_and_disable_unit(state: DepartureState) -> Plan:
    changes: list[Change] = [
        WriteFile(paths.CONSUL_NO_RESTART_DROP_IN, NO_RESTART_DROP_IN, 0o644),
        DaemonReload(),
    ]
    if state.consul_answers:
        changes.append(LeaveConsul())
    changes += [
        DisableUnit(paths.CONSUL_UNIT),
        RemoveFile(paths.CONSUL_NO_RESTART_DROP_IN),
        DaemonReload(),
    ]
    return change(*changes)
