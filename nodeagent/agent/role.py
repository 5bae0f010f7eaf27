"""The step `role`, which applies a change of the node's role or host name.

identity.json records the role and the name that the node has in its cluster. While the spec has a
different role, or the machine a different host name, the agent runs this step before all others.
The node gives up its old role or name, identity.json is updated last, and then the usual steps run
again.

- A worker that becomes a server needs the cluster's secrets; the usual steps do the rest.
- A server that becomes a worker must not keep the cluster's keys, which are also in Consul's data.
- A renamed worker needs a new token, because a token is valid for only one name.

The node stays in the Swarm throughout, and its containers keep running.
"""

from __future__ import annotations

import json
from dataclasses import field
from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    RemoveFile,
    RemoveTree,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.departure import (
    AWAITED_DEMOTION,
    DepartureState,
    demote,
    deregister_services,
    leave_consul,
    objection_to_leaving,
    observe,
    start_consul,
    start_system_engine,
)
from nodeagent.agent.steps.identity import recorded_role
from nodeagent.core import json_text, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.cluster_secrets import ServerSecrets, dump, for_workers
from nodeagent.spec.spec import NodeSpec

_PROVIDE_SECRETS_FIX = (
    f"install a server's secrets.json: nodeagent install --spec {paths.SPEC} --secrets FILE; or go "
    "back to role: worker"
)


@frozen_dataclass
class ReduceSecrets:
    """Reduce a server's secrets to those of a worker, when it becomes one."""

    path: Path
    secrets: ServerSecrets = field(repr=False)
    spec: NodeSpec

    def __str__(self) -> str:
        return f"take the cluster's key out of {self.path}: a worker may not have it"

    def apply(self, host: Host) -> None:
        now = host.clock.now()
        worker_secrets = for_workers(self.secrets, self.spec, host.pki, now)
        text = dump(worker_secrets).reveal()
        host.files.write(self.path, text, 0o600)


def _diff_role_or_hostname(spec: NodeSpec, state: DepartureState) -> Plan:
    """Plan a pending change of role, or else of host name."""
    if state.new_name and state.role == spec.role:
        return _rename(spec, state)
    return change_role(spec, state)


def _rename(spec: NodeSpec, state: DepartureState) -> Plan:
    """Leave Consul under the old name; the usual steps then join it under the new one."""
    plan = (
        start_system_engine(state)
        or start_consul(state)
        or deregister_services(state)
        or _leave_old_name(spec, state)
        or leave_consul(state)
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
    keys = KvKeys(spec.key_prefix)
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
            f"this worker cannot become a server yet: {state.secrets_problem}",
            fix=_PROVIDE_SECRETS_FIX,
        )
    return change(_update_identity(state, "role", spec.role))


def _become_worker(spec: NodeSpec, state: DepartureState) -> Plan:
    if state.server_data_directories:
        directories = " and ".join(state.server_data_directories)
        return block(
            f"{directories} may hold the cluster's keys, which a worker may not have",
            fix="move that data to another machine, or remove it",
        )
    if objection := objection_to_leaving(spec, state, "demote"):
        return block(objection.message, fix=objection.fix)
    return (
        start_system_engine(state)
        or start_consul(state)
        or _give_up_server_name(spec, state)
        or deregister_services(state)  # else another server makes it a manager again
        or _stop_managing(state)
        or leave_consul(state)
        or _remove_server_files(spec, state)
    )


def _give_up_server_name(spec: NodeSpec, state: DepartureState) -> Plan | None:
    keys = KvKeys(spec.key_prefix)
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
        return demote(own, has_tasks=state.tasks > 0)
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


ROLE_STEP = Step("role", requires=(), observe=observe, diff=_diff_role_or_hostname)
