"""Delays each start of a classic Swarm's Engine until its cluster store, Consul, has a quorum.

docker.service calls it. Such an Engine keeps its networks in Consul. At boot both may start at the
same time. The Engine would then start its containers before their networks exist, and not try
again. An Engine that was upgraded past 20.10 has no cluster store, and does not start with the
options for one, so they are removed from daemon.json first.

The unit's drop-in, `DROP_IN` in port.py, defines when this is called.
"""

from __future__ import annotations

import logging

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge import pause
from nodeagent.agent.converge.changes import KEEP_MODE
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError, as_host_error
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host
from nodeagent.spec import daemon_json

log = logging.getLogger(__name__)

# How long an Engine is delayed for a quorum that may never come. Machines that were all switched on
# at once have a quorum after a third of that.
QUORUM_TIMEOUT_S = 60.0
RETRY_S = 0.2


def prepare(host: Host) -> None:
    """Remove the cluster store from daemon.json if this Engine cannot use it; else wait for it.

    Raises HostError when dockerd or its options cannot be read. Never takes the agent's lock,
    because the agent may be waiting for the Engine to start.
    """
    file_text = host.files.read(paths.DAEMON_JSON)
    record_text = host.files.read(paths.ENGINE_RECORD)
    with as_host_error("read", paths.DAEMON_JSON, ValueError):
        present = daemon_json.parse(file_text)
        record = daemon_json.EngineOptionsRecord.parse(record_text)
    if present.get("cluster-store") != daemon_json.CLUSTER_STORE_URL:
        return
    reason = swarm_mode.why_not_classic(host)
    if reason:
        _remove_store_options(host, present, record, reason)
    else:
        _wait_for_quorum(host)


def _remove_store_options(
    host: Host, present: daemon_json.Options, record: daemon_json.EngineOptionsRecord, reason: str
) -> None:
    """Remove the store options that nodeagent wrote to daemon.json, unless the node is paused."""
    ours: list[str] = []
    for key in daemon_json.CLUSTER_STORE_OPTIONS:
        value = present.get(key)
        if record.is_ours(key, value):
            ours.append(key)
    if not ours:
        return
    if pause.read(host.files) is not None:
        return
    names = ", ".join(sorted(ours))
    log.warning("taken out of %s: %s (%s)", paths.DAEMON_JSON, names, reason)
    rest = {key: value for key, value in present.items() if key not in ours}
    text = daemon_json.dump(rest)
    host.files.write(paths.DAEMON_JSON, text, KEEP_MODE)


def _wait_for_quorum(host: Host) -> None:
    """Wait until Consul has a quorum, for QUORUM_TIMEOUT_S at most.

    After a timeout, the marker paths.CLUSTER_STORE_MISSED makes the agent restart the Engine once
    there is a quorum.
    """
    for _ in polling.attempts(host.clock, interval_s=RETRY_S, timeout_s=QUORUM_TIMEOUT_S):
        if _has_quorum(host):
            host.files.remove(paths.CLUSTER_STORE_MISSED)  # an earlier start may have timed out
            return
    log.warning("the Engine starts without its store: Consul has no quorum")
    host.files.write(paths.CLUSTER_STORE_MISSED, "", 0o600)


def _has_quorum(host: Host) -> bool:
    try:
        host.consul.get(classic_swarm.LEADER_KEY)  # consistent: only a leader with a quorum answers
    except HostError:
        return False
    return True
