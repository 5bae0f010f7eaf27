"""What runs before each start of the Engine of a classic Swarm; docker.service calls it.

Such an Engine keeps its networks in Consul. At boot, Consul may start beside the Engine, which then
starts its containers before their networks are there, and not again: so the Engine is held until
Consul has a quorum. An Engine that was upgraded past 20.10 has no such store, and does not start
with the options for it: they are taken out of daemon.json first.

The unit's drop-in, `DROP_IN` in `steps.classic.port`, says when this is called.
"""

from __future__ import annotations

import logging

from nodeagent import paths
from nodeagent.converge import pause
from nodeagent.converge.changes import KEEP_MODE
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec import engine_options
from nodeagent.spec.engine_options import Options, Record
from nodeagent.steps.classic import membership
from nodeagent.steps.swarm import mode

log = logging.getLogger(__name__)

# How long an Engine is held for a quorum that may not come. Machines that were all switched on at
# once are together after a third of that.
LONGEST_S = 60.0
RETRY_S = 0.2


def prepare(host: Host) -> None:
    """Take out of daemon.json what this Engine cannot have; else wait for its store, bounded.

    Raises HostError when the Engine's program or its options cannot be read. Never takes the
    agent's lock: the agent may be the one who waits for the Engine to start.
    """
    daemon_json = host.files.read(paths.DAEMON_JSON)
    record_text = host.files.read(paths.ENGINE_RECORD)
    try:
        present = engine_options.parse(daemon_json)
        record = Record.parse(record_text)
    except ValueError as error:
        raise HostError("read", paths.DAEMON_JSON, error) from error
    if present.get("cluster-store") != engine_options.STORE_URL:
        return
    reason = mode.why_not(host)
    if reason:
        _take_out_store(host, present, record, reason)
    else:
        _wait_for_quorum(host)


def _take_out_store(host: Host, present: Options, record: Record, reason: str) -> None:
    """Remove the store that we have put into daemon.json, unless the agent is paused."""
    ours: list[str] = []
    for key in engine_options.STORE:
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
    text = engine_options.dump(rest)
    host.files.write(paths.DAEMON_JSON, text, KEEP_MODE)


def _wait_for_quorum(host: Host) -> None:
    """Hold the Engine until Consul has a quorum, for LONGEST_S at most.

    If there was none, STORE_MISSED tells the agent to restart the Engine once there is.
    """
    end = host.clock.monotonic() + LONGEST_S
    while not _has_quorum(host):
        if host.clock.monotonic() >= end:
            log.warning("the Engine starts without its store: Consul has no quorum")
            host.files.write(paths.STORE_MISSED, "", 0o600)
            return
        host.clock.wait(RETRY_S)
    host.files.remove(paths.STORE_MISSED)  # an earlier start had to do without


def _has_quorum(host: Host) -> bool:
    try:
        host.consul.get(membership.LEADER)  # consistent: only a leader with a quorum answers
    except HostError:
        return False
    return True
