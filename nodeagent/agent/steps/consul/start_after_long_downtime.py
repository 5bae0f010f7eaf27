"""Lets a Consul server start after it was off for a week or more, which Consul would refuse."""

from __future__ import annotations

from nodeagent.agent.converge.changes import (
    Change,
    RemoveFile,
    RestartContainer,
    RestartUnit,
)
from nodeagent.agent.converge.plan import Plan, change
from nodeagent.agent.steps.consul.consul_config import (
    CONTAINER,
)
from nodeagent.agent.steps.consul.consul_state import (
    ConsulState,
)
from nodeagent.core import json_text, paths
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

# Since 1.15, a server does not start if this file says that it was down for a week, even if it is
# the only server or all were down (https://github.com/hashicorp/consul/issues/20110). Nor does it
# start if a power cut has left the file empty. The file can safely be removed: a server that was
# replaced meanwhile has lost its vote anyway.
SERVER_METADATA = paths.CONSUL_DATA / "server_metadata.json"
MAX_DOWNTIME_S = 6 * DAY_S  # a day less than the limit, server_rejoin_age_max
_LONG_DOWNTIME_REASON = "it was off for too long, and would wait before it exits"


def was_down_too_long(host: Host) -> bool:
    """Whether a Consul server would refuse to start because of SERVER_METADATA."""
    text = host.files.read(SERVER_METADATA)
    if text is None:
        return False
    try:
        last_seen = float(json_text.parse(text)["last_seen_unix"])
    except (ValueError, TypeError, KeyError):
        return True  # Consul cannot read that either
    return host.clock.now() - last_seen > MAX_DOWNTIME_S


def remove_server_metadata(spec: NodeSpec, state: ConsulState) -> Plan:
    """Remove the file that keeps a server from starting after a long downtime.

    Consul reads it, waits a minute and then exits, so one that has already started is restarted.
    """
    changes: list[Change] = [RemoveFile(SERVER_METADATA)]
    if spec.consul.runtime != "container":
        if state.unit.active in ("active", "activating"):
            changes.append(RestartUnit(paths.CONSUL_UNIT, _LONG_DOWNTIME_REASON))
    elif state.container is not None and state.container.status in ("running", "restarting"):
        changes.append(RestartContainer(CONTAINER, _LONG_DOWNTIME_REASON))
    return change(*changes)
