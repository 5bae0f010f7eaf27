"""The step `swarm`: makes this node a member of the cluster's one Swarm.

There are two kinds: the Engine's own (`init_join.py`), and a classic one, which runs in containers
(`classic/swarm_containers.py`). The first server that gets here records the cluster's kind in
Consul, and each node records its own on its disk; neither changes by itself. This module makes the
two agree, and leaves the rest to the module of that kind. A node that has no kind of its own yet
follows the cluster; one that became the other kind earlier, or does not support this one, is
blocked.
"""

from __future__ import annotations

from nodeagent.agent.converge.changes import RemoveContainer, WriteFile
from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, block, change, wait
from nodeagent.agent.steps.classic import swarm_containers
from nodeagent.agent.steps.classic.swarm_containers import MembershipState
from nodeagent.agent.steps.swarm import init_join, init_join_state
from nodeagent.agent.steps.swarm import native_or_classic as mode
from nodeagent.agent.steps.swarm.init_join_state import NativeState
from nodeagent.agent.steps.swarm.native_or_classic import Kind, Mode
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Entry
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import readable_entries
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class SwarmState:
    """This node's membership in its Swarm, and which kind of Swarm the cluster has agreed on."""

    mode: Mode  # this node's kind of Swarm
    agreed: Entry | None  # the cluster's kind, as Consul has it; None before a server recorded it
    member: NativeState | MembershipState | None  # None if the Engine does not support the kind
    containers: tuple[str, ...] = ()  # left over on a node whose Swarm was classic before


def observe(spec: NodeSpec, host: Host) -> SwarmState:
    engine = host.engine.info()
    chosen = mode.decide(spec, host, engine)
    agreed = readable_entries(spec, host).get(mode.cluster_mode_key(spec))
    if chosen.is_classic:
        classic_state = swarm_containers.observe(spec, host)
        return SwarmState(chosen, agreed, classic_state)
    containers = _left_over_containers(host, chosen)
    if chosen.kind == "classic":
        return SwarmState(chosen, agreed, None, containers)
    native_state = init_join_state.observe(spec, host, engine)
    return SwarmState(chosen, agreed, native_state, containers)


def _left_over_containers(host: Host, chosen: Mode) -> tuple[str, ...]:
    if chosen.recorded != "classic":
        return ()
    if host.system_engine.info() is None:
        return ()
    containers = swarm_containers.existing_containers(host)
    return tuple(containers)


def diff(spec: NodeSpec, state: SwarmState) -> Plan:
    if state.containers:
        removals = [RemoveContainer(name) for name in state.containers]
        return change(*removals)
    kind = state.mode.kind
    if kind == "classic" and state.mode.classic_obstacle:
        return block(
            "this node's Engine runs, and can be in no classic Swarm: "
            f"{state.mode.classic_obstacle}",
            fix="install a Docker Engine 20.10 that can, or give every node `swarm.mode: native`",
        )
    disagreement = _agree_on_kind(spec, state)
    if disagreement is not None:
        return disagreement
    if state.mode.recorded != kind:
        return change(WriteFile(paths.SWARM_MODE, f"{kind}\n", 0o600))
    if isinstance(state.member, NativeState):
        return init_join.diff(spec, state.member)
    assert state.member is not None
    return swarm_containers.diff(spec, state.member)


def _agree_on_kind(spec: NodeSpec, state: SwarmState) -> Plan | None:
    """Return the plan that makes the cluster's kind and this node's agree; None once they do."""
    chosen = state.mode
    if state.agreed is None:
        return _record_kind(spec, chosen.kind)
    agreed = state.agreed.value
    if agreed == chosen.kind:
        return None
    if mode.should_follow_cluster(spec, chosen, agreed):
        return change(WriteFile(paths.SWARM_MODE, "native\n", 0o600))
    return _block_on_other_kind(spec, chosen, agreed)


def _record_kind(spec: NodeSpec, kind: Kind) -> Plan | None:
    """Have a server record the cluster's kind; a node in a native Swarm need not wait for it."""
    if spec.is_server:
        key = mode.cluster_mode_key(spec)
        reason = f"record that the cluster's Swarm is {kind}"
        return change(UpdateRecord(key, kind, 0, reason))
    if kind == "classic":
        return wait("a server to record which Swarm the cluster has")
    return None


def _block_on_other_kind(spec: NodeSpec, chosen: Mode, agreed: str) -> Plan:
    key = mode.cluster_mode_key(spec)
    delete_key = f"nodeagent consul kv delete {key}"
    if agreed not in ("classic", "native"):
        problem = f"Consul's key {key} says neither classic nor native"
        return block(problem, fix=delete_key)
    problem = f"the cluster's Swarm is {agreed}, and this node's is {chosen.kind}"
    if chosen.classic_obstacle:
        problem += f": {chosen.classic_obstacle}"
    return block(
        problem,
        fix=f"give every node the same swarm.mode in {paths.SPEC}; if that is to be "
        f"{chosen.kind}: {delete_key}",
    )


STEP = Step(
    "swarm",
    requires=("engine", "access", "signing", "guard", "ports", "encryption", "awaited"),
    observe=observe,
    diff=diff,
    is_in_status_line=True,
)
