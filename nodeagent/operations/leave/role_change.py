"""A node takes up the role of its spec, or the name of its machine.

The node's record (identity.json) has the role and the name that it has in its cluster. While the
spec or the machine has another one, the agent runs this step before all others, and the node first
gives up what it was. The record is written last, and then the usual steps begin anew.

- A worker that is to be a server needs the cluster's secrets; the rest is up to the steps.
- A server that is to be a worker must not keep the cluster's keys, which Consul's data hold, too.
- A worker with a new name needs a new token, because a token is good for one name.

It stays in the Swarm throughout, and its containers run on.
"""

from __future__ import annotations

import json

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile, RemoveTree, WriteFile
from nodeagent.converge.cluster_changes import DeleteKeys, ReduceSecrets, UpdateRecord
from nodeagent.converge.plan import Plan, block, change, done, wait
from nodeagent.machine import json_text
from nodeagent.operations.leave import departure
from nodeagent.operations.leave.departure_state import DepartureState
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node.identity import recorded_role
from nodeagent.steps.records import kv_keys

_BRING_SECRETS = (
    f"bring a server's secrets.json: nodeagent install --spec {paths.SPEC} --secrets FILE; or put "
    f"role: worker back"
)


def settle(spec: NodeSpec, state: DepartureState) -> Plan:
    """Be in the cluster in the role of the spec, and under the name of the machine."""
    if state.new_name and state.role == spec.role:
        return _rename(spec, state)
    return change_role(spec, state)


def _rename(spec: NodeSpec, state: DepartureState) -> Plan:
    """End what was there under the old name; the steps begin anew under the new one."""
    plan = (
        departure.start_system_engine(state)
        or departure.start_consul(state)
        or departure.deregister_services(state)
        or _leave_old_name(spec, state)
        or departure.leave_consul(state)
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
    """Tell the servers that nobody has the old name any more, so that they forget it."""
    if state.entries is None:
        return None
    keys = kv_keys.Keys(spec.key_prefix)
    key = keys.leaving(state.node)
    notice = state.entry(key)
    if notice.value.startswith("left "):
        return None
    swarm_id = "-"  # for none
    if state.swarm and state.swarm.node_id:
        swarm_id = state.swarm.node_id
    reason = f"tell the servers that {state.node} is {state.new_name} now"
    return change(UpdateRecord(key, f"left {swarm_id}", notice.index, reason))


def change_role(spec: NodeSpec, state: DepartureState) -> Plan:
    """Leave the role that the record names, so that the one of the spec can be taken up."""
    present_role = recorded_role(state.identity)
    if present_role in ("", spec.role):
        return done(f"{spec.role}, as its spec says")
    if spec.is_server:
        return _become_server(spec, state)
    return _become_worker(spec, state)


def _become_server(spec: NodeSpec, state: DepartureState) -> Plan:
    if state.problem:
        return block(f"this worker is to be a server: {state.problem}", fix=_BRING_SECRETS)
    return change(_update_identity(state, "role", spec.role))


def _become_worker(spec: NodeSpec, state: DepartureState) -> Plan:
    if state.kept:
        directories = " and ".join(state.kept)
        return block(
            f"{directories} may hold the cluster's keys, which a worker may not have",
            fix="move that to another machine, or remove it",
        )
    return (
        departure.keep_quorum(spec, state, departure.MORE_SERVERS)
        or departure.start_system_engine(state)
        or departure.start_consul(state)
        or _give_up_server_name(spec, state)
        or departure.deregister_services(state)  # else another server makes it a manager again
        or _stop_managing(state)
        or departure.leave_consul(state)
        or _remove_server_files(spec, state)
    )


def _give_up_server_name(spec: NodeSpec, state: DepartureState) -> Plan | None:
    keys = kv_keys.Keys(spec.key_prefix)
    server_keys = (keys.server(state.node), keys.release(state.node))
    present_keys = tuple(key for key in server_keys if key in (state.entries or {}))
    if not present_keys:
        return None
    reason = f"release the server name {state.node}"
    return change(DeleteKeys(present_keys, reason))


def _stop_managing(state: DepartureState) -> Plan | None:
    """Be a worker in the Swarm."""
    own = state.own
    if own is not None and own.role == "manager":
        return departure.demote(own)
    if state.swarm is not None and state.swarm.is_manager:
        return wait(departure.DEMOTION)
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
