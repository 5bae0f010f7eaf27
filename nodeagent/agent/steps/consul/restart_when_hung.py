"""Restarts a Consul or a System Engine that hangs, or a Consul that has read outdated keys."""

from __future__ import annotations

from nodeagent.agent.converge.changes import (
    Change,
    RestartContainer,
    RestartUnit,
)
from nodeagent.agent.converge.plan import Plan, wait
from nodeagent.agent.steps.consul.consul_config import (
    CONTAINER,
)
from nodeagent.agent.steps.consul.consul_state import (
    ConsulState,
    is_running,
)
from nodeagent.core import paths, port_numbers
from nodeagent.spec.spec import NodeSpec

# The values of `ConsulState.hang`. They are stored in the marker file, which other releases read.
CONSUL = "Consul"
SYSTEM_ENGINE = "the System Engine"
# Consul has loaded another recovery token than the one in its files, because node-token.json was
# replaced after its start. It then denies every request to reload them.
OUTDATED_KEYS = "Consul's keys"
# For how long Consul or the System Engine may hang before it is restarted. By then a request that
# depends on no other node has failed ten times in a row, each after 10 s (docs/decisions/0018).
HANG_GRACE_S = 180.0
OUTDATED_KEYS_GRACE_S = 20.0


def restart_after_hang(spec: NodeSpec, state: ConsulState) -> Plan:
    """Restart a daemon of ours that hangs or has outdated keys, after a grace period."""
    minutes = f"{HANG_GRACE_S / 60:.0f} minutes"
    reason = f"no answer for {minutes}"
    awaited = f"{state.hang} to answer: it hangs, and is restarted after {minutes} of that"
    grace_s = HANG_GRACE_S
    if state.hang == OUTDATED_KEYS:
        reason = "it has read other keys than this node has now"
        awaited = f"Consul's restart after {OUTDATED_KEYS_GRACE_S:.0f} seconds: {reason}"
        grace_s = OUTDATED_KEYS_GRACE_S
    is_ours = state.unit.is_active
    restart: Change
    if state.hang == SYSTEM_ENGINE:
        restart = RestartUnit(paths.SYSTEM_ENGINE_UNIT, reason)
    elif spec.consul.runtime != "container":
        restart = RestartUnit(paths.CONSUL_UNIT, reason)
    else:
        is_ours = is_running(state.container)
        restart = RestartContainer(CONTAINER, reason)
    if not is_ours:
        return wait(f"an answer from what listens on {port_numbers.CONSUL_HTTP}")
    return state.hang_grace.act_after(grace_s, fault=state.hang, awaited=awaited, remedy=restart)
