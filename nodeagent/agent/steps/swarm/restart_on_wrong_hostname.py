"""Has the Engine restarted when the Swarm lists it under another name than its machine's hostname.

During an election, a request can be forwarded by two managers. The leader then attributes it to the
first of them (swarmkit ca/forward.go), and may list that manager with the name and the labels of
the requesting node, until it registers again. The other managers make it do so
(`reconnect_falsely_down.py`), unless it is their leader. Also, an Engine with a hostname of its own
(ProtectHostname=) keeps the one that the machine had when the Engine started.

Tasks that are pinned to a name then run on the wrong machine. So the step `restart` restarts the
Engine, once for each wrong name in a boot.
"""

from __future__ import annotations

import contextlib

from nodeagent.agent.converge.changes import Change, WriteFile
from nodeagent.agent.converge.grace_period import GracePeriod
from nodeagent.agent.steps.engine.engine_state import PendingAction
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import EngineInfo
from nodeagent.machine.protocols import Host
from nodeagent.shared import swarm_nodes

# An Engine reports a new name after 20 s, and the other managers cut its connections after 60 s.
GRACE_PERIOD_S = 150.0
_RESTARTED = " (restarted)"  # appended to the wrong name in the marker file


@frozen_dataclass
class HostnameState:
    """The name that the Swarm has for this node if that is wrong, and since when it is."""

    wrong_name: str | None = None  # "": the name is right; None: it is unknown at the moment
    grace_period: GracePeriod = GracePeriod(paths.HOSTNAME_MISMATCH)  # its fault is the wrong name

    @property
    def message(self) -> str:
        """The notice for the node's status line; "" if the name is right."""
        return f"the Swarm calls this node {self.wrong_name}" if self.wrong_name else ""

    @property
    def is_restart_untried(self) -> bool:
        """Whether the name is wrong, and the Engine has not been restarted for it yet."""
        return bool(self.wrong_name) and self.grace_period.fault != f"{self.wrong_name}{_RESTARTED}"


def observe(host: Host, engine: EngineInfo | None) -> HostnameState:
    name = None
    with contextlib.suppress(HostError):  # other steps report an Engine that does not answer
        name = _name_in_swarm(host, engine)
    if name == host.network.hostname():
        name = ""
    return HostnameState(name, GracePeriod.observe(host, paths.HOSTNAME_MISMATCH))


def _name_in_swarm(host: Host, engine: EngineInfo | None) -> str | None:
    """Return this node's name in the Swarm; None if it is unknown.

    A manager reads it in the Swarm's list. A worker can only see the name that its Engine reports.
    """
    if engine is None or engine.swarm.state != "active":
        return None
    if not engine.swarm.is_manager:
        return engine.name or None
    entry = swarm_nodes.by_id(host.engine.swarm_nodes(), engine.swarm.node_id)
    if entry is None or entry.state != swarm_nodes.READY:
        return None
    return entry.name or None


def plan_restart(state: HostnameState) -> tuple[Change, ...]:
    """Return the changes that start or end the grace period, and mark a restart once it is over."""
    grace_period, wrong_name = state.grace_period, state.wrong_name
    if wrong_name == "" and grace_period.is_started:
        return (grace_period.clear(),)
    if not wrong_name or not state.is_restart_untried:
        return ()
    elapsed_s = grace_period.elapsed_s(wrong_name)
    if elapsed_s is None:
        return (grace_period.start(wrong_name),)
    if elapsed_s < GRACE_PERIOD_S:
        return ()
    restart = PendingAction("restart", grace_period.now_s)
    return (
        WriteFile(paths.ENGINE_RESTART_PENDING, restart.dump(), 0o600),
        grace_period.start(f"{wrong_name}{_RESTARTED}"),
    )
