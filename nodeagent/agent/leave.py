"""Takes this node out of its cluster (`nodeagent leave`).

Other nodes take over first: its tasks move, and it gives up its votes. Only then does it leave the
Swarm. It leaves Consul last, because it communicates with the servers through Consul. `diff` has
the order.

Its tasks move without downtime if a server can arrange that (`agent/features/drain/`). In any case,
a worker asks the servers to drain it, and they confirm when no task is left on it. A server drains
itself and leaves the managers' quorum. `--without-quorum` is for a cluster that no longer answers,
or that would lose its quorum without this node.

The last part observes the node. The part before it has the plans that are shared with a
change of role or name (the step `role` of the agent's loop).
"""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from typing import Any

from nodeagent.agent.classic import classic_swarm, port
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableRestartPolicy,
    DisableUnit,
    MoveFile,
    RemoveContainer,
    RemoveFile,
    RemoveTree,
    StartContainer,
    StartUnit,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import (
    CLUSTER_LABEL,
    ChangeSwarmNode,
    DeleteKeys,
    DemoteThisNode,
    DeregisterService,
    LeaveConsul,
    LeaveSwarm,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, block, change, done, wait
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.steps import consul_config, engine
from nodeagent.agent.steps.disruption import own_swarm_view
from nodeagent.agent.steps.identity import former_name, recorded_role
from nodeagent.agent.steps.secrets import ReduceSecrets
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Entry, SwarmInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption as shared_disruption
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import Disruption, LocalData, Objection, data_objection
from nodeagent.shared.records import kv_keys, swarm_records
from nodeagent.shared.records.drain_records import LEAVE, DrainRequest, DrainStatus
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.cluster_secrets import ServerSecrets, load
from nodeagent.spec.spec import NodeSpec

_LEAVE_ANYWAY = "nodeagent leave --without-quorum"
_LEAVE_SWARM = LeaveSwarm("this node leaves its cluster")


def diff(
    spec: NodeSpec,
    state: DepartureState,
    *,
    without_quorum: bool = False,
    is_forced: bool = False,
    attempt: str = "1",
) -> Plan:
    """Leave the cluster: the Swarm first, then Consul, and this node's record last.

    With `is_forced`, services may start elsewhere without the data that they have here.
    `attempt` is a number that distinguishes this run from earlier ones.
    """
    if state.identity is None:
        return done(
            f"this node is in no cluster; its Engine keeps running, and {paths.SECRETS} stays"
        )
    is_asking_servers = bool(state.machine) and not without_quorum  # they know its data best
    if is_forced or is_asking_servers:
        state = replace(state, local_data=())
    return (
        _prepare(spec, state, without_quorum=without_quorum)
        or (None if without_quorum else _move_tasks(spec, state, attempt, is_forced=is_forced))
        or _stop_agent(state)
        or _leave_swarm(spec, state, without_quorum=without_quorum)
        or _undo_classic_swarm(spec, state)
        or _report_departure(spec, state)
        or _leave_consul(state)
        or _forget_cluster(state)
    )


def _prepare(spec: NodeSpec, state: DepartureState, *, without_quorum: bool) -> Plan | None:
    """Check that the cluster can spare this node, and start the daemons that are needed."""
    if objection := _objection_to_leaving(spec, state, "leave", has_quorums=not without_quorum):
        return _block_on(objection)
    plan = _start_system_engine(state)
    if plan or without_quorum:
        return plan
    return _start_consul(state, f"; to leave anyway: {_LEAVE_ANYWAY}")


def _block_on(objection: Objection) -> Plan:
    regardless = "nodeagent leave --force" if objection.local_data else _LEAVE_ANYWAY
    return block(objection.message, fix=f"{objection.fix}; or {regardless}")


def _move_tasks(
    spec: NodeSpec, state: DepartureState, attempt: str, *, is_forced: bool
) -> Plan | None:
    """Have the servers move this node's tasks to others while it is still a regular member."""
    if not state.machine:
        return None
    keys = KvKeys(spec.key_prefix)
    request_entry = state.entry(keys.drain_request(state.node))
    request = DrainRequest(attempt, LEAVE, state.machine, is_forced=is_forced)
    if DrainRequest.parse(request_entry.value) != request:
        if not state.has_tasks:
            return None
        reason = "ask the servers to start this node's tasks on others"
        return change(
            UpdateRecord(
                keys.drain_request(state.node), request.dump(), request_entry.index, reason
            )
        )
    answer = DrainStatus.parse(state.entry(keys.drain_status(state.node)).value)
    if answer is None or answer.id != attempt:
        return wait("a server to move this node's tasks")
    if objection := data_objection(answer.local_data):
        return _block_on(objection)
    if answer.state == "stopped":
        return block(answer.message, fix="correct that; or first: nodeagent drain --force")
    return None if answer.state == "done" else wait(answer.message.removeprefix("waiting for "))


def _stop_agent(state: DepartureState) -> Plan | None:
    """Stop the agent's loop, which would join the cluster again."""
    agent = state.agent
    has_ended = agent.active in ("inactive", "failed")
    if has_ended and agent.enabled != "enabled":
        return None
    return change(DisableUnit(paths.AGENT_UNIT))


def _leave_swarm(spec: NodeSpec, state: DepartureState, *, without_quorum: bool) -> Plan | None:
    """Drain, demote, leave; None once this Engine is in no Swarm."""
    if state.swarm is None:
        if without_quorum:
            return None
        return wait("docker.service to answer on its socket")
    if state.swarm.state == "inactive":
        return None
    if state.swarm.is_manager:
        return _leave_swarm_as_manager(spec, state, without_quorum=without_quorum)
    record = _read_leaving_record(spec, state)
    if record.phase == "drained" or without_quorum:  # the Swarm moves its tasks when it is gone
        return change(_LEAVE_SWARM)
    if state.entries is None:
        drain = f"docker node update --availability drain {state.node}"
        return block(
            "the servers do not know this node's token any more, so it cannot ask them for "
            "anything",
            fix=f"on a server: {drain}; then here: {_LEAVE_ANYWAY}",
        )
    if record.phase != "asked":
        reason = "ask the servers to move this node's tasks to others"
        return _write_leaving_record(record, "asked", reason)
    return wait("a server to confirm that no task of a service is left on this node")


def _leave_swarm_as_manager(spec: NodeSpec, state: DepartureState, *, without_quorum: bool) -> Plan:
    """Drain this manager and demote it to a worker, which can leave."""
    own = state.own_swarm_node
    record = _read_leaving_record(spec, state)
    is_recorded_as_drained = record.phase == "drained"
    if own is None:
        if without_quorum:
            return change(_LEAVE_SWARM)
        if is_recorded_as_drained:  # it is demoted, so the managers no longer answer its Engine
            return wait(AWAITED_DEMOTION)
        return wait("the Swarm's managers to have a quorum")
    if own.availability != "drain":
        reason = f"drain {own.name}, which leaves"
        return change(ChangeSwarmNode(own.id, reason, availability="drain"))
    if state.tasks:
        return wait(f"{state.tasks} tasks of services to move to other nodes")
    is_manager = own.role == "manager"
    if is_manager and not _can_demote(state):
        return change(_LEAVE_SWARM)  # only with --without-quorum; otherwise `_prepare` has blocked
    if state.entries is not None and not is_recorded_as_drained:
        reason = "record that this node is drained"
        return _write_leaving_record(record, "drained", reason)
    if is_manager:
        return demote(own)
    return wait(AWAITED_DEMOTION)


def _undo_classic_swarm(spec: NodeSpec, state: DepartureState) -> Plan | None:
    """Remove a classic Swarm's containers, and the Engine's options for that Swarm.

    In a classic Swarm the Engine stores its networks in Consul, so it cannot keep those options.
    The options of a native Swarm stay until `nodeagent reset`.
    """
    removals = []
    for name in state.containers:
        if name != consul_config.CONTAINER:
            removals.append(RemoveContainer(name))
    if removals:
        return change(*removals)
    for step, step_state in state.classic_steps:
        assert step.undo is not None
        plan = step.undo(spec, step_state)
        if not plan.is_done:
            return plan
    return None


def _report_departure(spec: NodeSpec, state: DepartureState) -> Plan | None:
    """Deregister this node's services from Consul, and record there that it has left."""
    if state.entries is None:
        return None
    if state.services:
        return _deregister_services(state)
    record = _read_leaving_record(spec, state)
    if record.phase == "left":
        return None
    reason = "tell the servers that this node has left"
    return _write_leaving_record(record, "left", reason)


def _forget_cluster(state: DepartureState) -> Plan:
    """Prepare to join any cluster: move Consul's data away, and remove identity.json last."""
    changes: list[Change] = []
    unit = state.system_engine
    is_in_use = unit.enabled == "enabled" or unit.is_active
    if unit.exists and is_in_use:
        changes.append(DisableUnit(paths.SYSTEM_ENGINE_UNIT))
    if state.consul_data:
        directory = paths.QUARANTINE / f"consul-{state.now_s:.0f}"
        changes.append(MoveFile(paths.CONSUL_DATA, directory))
    changes.append(RemoveTree(paths.CONSUL_CONFIG.parent))
    changes.append(RemoveTree(paths.CONSUL_TOKENS))
    for path in CLUSTER_FILES:
        if str(path) in state.cluster_files:
            changes.append(RemoveFile(path))
    changes.append(RemoveFile(paths.IDENTITY))
    return change(*changes)


def leave_step(*, without_quorum: bool, is_forced: bool = False, attempt: str = "1") -> AnyStep:
    """Return the one step of `nodeagent leave`."""
    leave_cluster = functools.partial(
        diff, without_quorum=without_quorum, is_forced=is_forced, attempt=attempt
    )
    return Step("leave", requires=(), observe=observe, diff=leave_cluster)


# -- Changes a node's role to that of its spec, or its name to the machine's host name.
#
# The node's record (identity.json) has the role and the name that it has in its cluster. While the
# spec or the machine has a different one, the agent runs this step before all others, and the node
# first gives up its old role or name. The record is written last, and then the usual steps run
# again.
#
# - A worker that becomes a server needs the cluster's secrets; the usual steps do the rest.
# - A server that becomes a worker must not keep the cluster's keys, which are also in Consul's
#   data.
# - A worker with a new name needs a new token, because a token is valid for one name.
#
# The node stays in the Swarm throughout, and its containers keep running.

_PROVIDE_SECRETS_FIX = (
    f"bring a server's secrets.json: nodeagent install --spec {paths.SPEC} --secrets FILE; or go "
    "back to role: worker"
)


def _diff_role_or_hostname(spec: NodeSpec, state: DepartureState) -> Plan:
    """Plan a pending change of role, or else of host name."""
    if state.new_name and state.role == spec.role:
        return _rename(spec, state)
    return change_role(spec, state)


def _rename(spec: NodeSpec, state: DepartureState) -> Plan:
    """Leave Consul under the old name; the usual steps then join it under the new one."""
    plan = (
        _start_system_engine(state)
        or _start_consul(state)
        or _deregister_services(state)
        or _leave_old_name(spec, state)
        or _leave_consul(state)
    )
    if plan is not None:
        return plan
    return change(
        RemoveTree(paths.CONSUL_DATA / "node-id"),
        RemoveTree(paths.CONSUL_CONFIG.parent),
        RemoveTree(paths.CONSUL_TOKENS),
        RemoveFile(paths.NODE_TOKEN),
        _update_identity(state, "hostname", state.new_name),
    )


def _leave_old_name(spec: NodeSpec, state: DepartureState) -> Plan | None:
    """Record that the node with the old name has left, so that the servers remove it."""
    if state.entries is None:
        return None
    keys = kv_keys.KvKeys(spec.key_prefix)
    key = keys.leaving(state.node)
    entry = state.entry(key)
    if entry.value.startswith("left "):
        return None
    swarm_id = "-"  # for none
    if state.swarm and state.swarm.node_id:
        swarm_id = state.swarm.node_id
    reason = f"tell the servers that {state.node} is {state.new_name} now"
    return change(UpdateRecord(key, f"left {swarm_id}", entry.index, reason))


def change_role(spec: NodeSpec, state: DepartureState) -> Plan:
    """Give up the recorded role, so that the usual steps can set up the role of the spec."""
    present_role = recorded_role(state.identity)
    if present_role in ("", spec.role):
        return done(f"{spec.role}, as its spec says")
    if spec.is_server:
        return _become_server(spec, state)
    return _become_worker(spec, state)


def _become_server(spec: NodeSpec, state: DepartureState) -> Plan:
    if state.secrets_problem:
        return block(
            f"this worker is to be a server: {state.secrets_problem}", fix=_PROVIDE_SECRETS_FIX
        )
    return change(_update_identity(state, "role", spec.role))


def _become_worker(spec: NodeSpec, state: DepartureState) -> Plan:
    if state.server_data_directories:
        directories = " and ".join(state.server_data_directories)
        return block(
            f"{directories} may hold the cluster's keys, which a worker may not have",
            fix="move that to another machine, or remove it",
        )
    if objection := _objection_to_leaving(spec, state, "demote"):
        return block(objection.message, fix=objection.fix)
    return (
        _start_system_engine(state)
        or _start_consul(state)
        or _give_up_server_name(spec, state)
        or _deregister_services(state)  # else another server makes it a manager again
        or _stop_managing(state)
        or _leave_consul(state)
        or _remove_server_files(spec, state)
    )


def _give_up_server_name(spec: NodeSpec, state: DepartureState) -> Plan | None:
    keys = kv_keys.KvKeys(spec.key_prefix)
    server_keys = (keys.server(state.node), keys.release(state.node))
    present_keys = tuple(key for key in server_keys if key in (state.entries or {}))
    if not present_keys:
        return None
    reason = f"release the server name {state.node}"
    return change(DeleteKeys(present_keys, reason))


def _stop_managing(state: DepartureState) -> Plan | None:
    """Demote this node to a worker in the Swarm, and wait until that has taken effect."""
    own = state.own_swarm_node
    if own is not None and own.role == "manager":
        return demote(own)
    if state.swarm is not None and state.swarm.is_manager:
        return wait(AWAITED_DEMOTION)
    return None


def _remove_server_files(spec: NodeSpec, state: DepartureState) -> Plan:
    """Remove what only a server may have, and record the new role; Consul's node id stays."""
    server_files = []
    for name in state.consul_data:
        if name != "node-id":
            server_files.append(paths.CONSUL_DATA / name)
    server_files.append(paths.CONSUL_CONFIG.parent)
    server_files.append(paths.CONSUL_TOKENS)
    for name in state.secrets_copies:
        server_files.append(paths.ORIGINALS / name)

    changes: list[Change] = [RemoveTree(path) for path in server_files]
    if state.secrets:
        reduce_secrets = ReduceSecrets(paths.SECRETS, state.secrets, spec)
        changes.append(reduce_secrets)
    changes.append(_update_identity(state, "role", spec.role))
    return change(*changes)


def _update_identity(state: DepartureState, key: str, value: str) -> Change:
    """Change one field of identity.json, and keep the others."""
    identity = json_text.parse(state.identity or "{}")
    identity[key] = value
    text = json.dumps(identity) + "\n"
    return WriteFile(paths.IDENTITY, text, 0o600)


# -- The plans that `nodeagent leave` shares with a change of role or host name.
#
# Each function returns a plan, or None if it has nothing left to do. They are called in order, and
# the first plan is used.

NO_RESTART_DROP_IN = "[Service]\nRestart=no\n"
# What a demoted node waits for.
AWAITED_DEMOTION = "the Swarm's managers to accept this node as a worker"


# -- the record that this node and the servers exchange


@frozen_dataclass
class LeavingRecord:
    """The key `nodes/NODE/leaving` in Consul, which records how far this node has left."""

    key: str
    index: int  # the key's ModifyIndex, for compare-and-set
    phase: str  # asked (to be drained) | drained | left; "": nothing yet
    swarm_id: str  # the id of its Engine in the Swarm; "-" for none


def _read_leaving_record(spec: NodeSpec, state: DepartureState) -> LeavingRecord:
    """Read this node's record; one about an earlier Swarm id of this Engine counts as empty."""
    keys = kv_keys.KvKeys(spec.key_prefix)
    key = keys.leaving(state.node)
    entry = state.entry(key)
    phase, _, recorded_id = entry.value.partition(" ")
    own_id = state.swarm.node_id if state.swarm else ""
    if own_id and own_id != recorded_id:
        return LeavingRecord(key, entry.index, "", own_id)
    return LeavingRecord(key, entry.index, phase, recorded_id or "-")


def _write_leaving_record(record: LeavingRecord, phase: str, reason: str) -> Plan:
    """Return the plan that advances the record to another phase, by compare-and-set."""
    text = f"{phase} {record.swarm_id}"
    return change(UpdateRecord(record.key, text, record.index, reason))


# -- the quorums, and the services' data


def _objection_to_leaving(
    spec: NodeSpec, state: DepartureState, disruption: Disruption, *, has_quorums: bool = True
) -> Objection | None:
    """Return why this node must not leave or be demoted now; None if it may.

    A worker has no vote in Consul, but somebody may have promoted it to a manager by hand.
    """
    view = shared_disruption.ClusterView(local_data=state.local_data, servers=spec.servers)
    if has_quorums:
        alive = {*state.alive, state.node}
        servers = {name: name in alive for name in state.voters if state.was_server}
        view = replace(view, consul_servers=servers, managers=_managers(state))
    return shared_disruption.objection(view, state.node, disruption)


def _can_demote(state: DepartureState) -> bool:
    """Whether the Swarm's managers will have a quorum without this node."""
    view = shared_disruption.ClusterView(managers=_managers(state))
    return shared_disruption.objection(view, state.node, "demote") is None


def _managers(state: DepartureState) -> shared_disruption.Voters:
    """This node is listed by its name in the cluster, and answers: its Engine gave the list."""
    own = state.own_swarm_node
    nodes = [
        replace(node, name=state.node, is_reachable=True) if node == own else node
        for node in state.nodes or ()
    ]
    return shared_disruption.reachable_managers(nodes)


def demote(own: SwarmNode) -> Plan:
    return change(DemoteThisNode(own.id, own.name))


# -- Consul


def _start_system_engine(state: DepartureState) -> Plan | None:
    """Start the System Engine, or wait for it: its containers cannot be listed otherwise."""
    if not state.is_system_engine_unreachable:
        return None
    if state.system_engine.active == "inactive":
        return change(StartUnit(paths.SYSTEM_ENGINE_UNIT))
    return wait("the System Engine to answer on its socket")


def _start_consul(state: DepartureState, hint: str = "") -> Plan | None:
    """Start Consul and wait for a leader, without which the other nodes cannot be informed.

    `hint` is appended to the waiting message, and says how to continue without Consul.
    """
    if not state.has_consul:
        return None
    if state.consul_answers:
        if state.leader:
            return None
        return wait(f"Consul to have a leader, or no other node learns of this{hint}")
    container_status = state.containers.get(consul_config.CONTAINER)
    if container_status in ("created", "exited"):
        return change(StartContainer(consul_config.CONTAINER))
    unit = state.consul_unit
    if unit.enabled == "enabled" and unit.active == "inactive":
        return change(StartUnit(paths.CONSUL_UNIT))
    return wait(f"Consul to answer on {port_numbers.CONSUL_HTTP}{hint}")


def _deregister_services(state: DepartureState) -> Plan | None:
    if not state.services:
        return None
    changes = [DeregisterService(service) for service in state.services]
    return change(*changes)


def _leave_consul(state: DepartureState) -> Plan | None:
    """Have Consul leave its cluster and stop, so that the other nodes do not count it as failed.

    Consul exits by itself when it has left, so restarts of its container or unit are disabled
    first.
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


# -- Observes a node before it leaves its cluster, or gives up its role or name there.
#
# Every run starts from the observed state, so that it can continue where an earlier run was killed:
#
# - The node's record (identity.json) says that it is in a cluster. It is removed last of all.
# - Consul's container, or its enabled unit, means that Consul has not left its cluster yet.
# - The key `nodes/NODE/leaving` in Consul records the progress, for this node and the servers.
#
# See `docs/decisions/0016-leaving-by-what-is-there.md`.

# The files, other than identity.json, that are obsolete once this node has left its cluster.
CLUSTER_FILES = (
    paths.SWARM_MODE,
    paths.NODE_TOKEN,
    paths.ENGINE_REQUEST,
    paths.ENGINE_SIGNED,
    paths.ADOPTED,
)

# What the System Engine runs for a cluster.
_CONTAINERS = (
    consul_config.CONTAINER,
    classic_swarm.JOIN_CONTAINER,
    classic_swarm.MANAGER_CONTAINER,
)

_NO_UNIT = Unit("not-found", "inactive")


@frozen_dataclass
class DepartureState:
    """This node's part in its cluster; a field is empty if its source does not answer."""

    node: str  # its name in the cluster
    identity: str | None  # the text of identity.json; None: it is in no cluster
    role: str  # server | worker: what it has been in its cluster
    agent: Unit
    new_name: str = ""  # of a worker whose machine was renamed
    now_s: float = 0.0  # since 1970

    swarm: SwarmInfo | None = None  # None: the Engine does not answer
    nodes: tuple[SwarmNode, ...] | None = None  # None: no manager, or one without a quorum
    tasks: int = 0  # of services, on this node; as a manager counts them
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
    services: tuple[str, ...] = ()  # ids of what this node has registered in Consul

    consul_data: tuple[str, ...] = ()  # names in Consul's data directory
    cluster_files: tuple[str, ...] = ()  # those of CLUSTER_FILES that are there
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
        return _with_tasks(spec, host, _with_local_data(spec, host, state))
    return replace(state, swarm=SwarmInfo(), nodes=None, tasks=0)  # it stays in the owner's Swarm


ROLE_STEP = Step("role", requires=(), observe=observe, diff=_diff_role_or_hostname)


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
    if swarm.cluster_id in record.value:  # also if a join never finished, and there is no id yet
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
