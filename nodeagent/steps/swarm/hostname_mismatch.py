"""An Engine that is in its Swarm under another name than that of its machine.

During an election, a request can be passed on by two managers. The leader then takes it for one of
the first of them (swarmkit ca/forward.go), and may list that manager with the name and the labels
of the node that asked, until it registers again. The other managers bring that about (`unheard`),
but not for their leader. An Engine with a host name of its own (ProtectHostname=) keeps the one
that the machine had at its start.

Tasks that are pinned to a name run on the wrong machine then. So the Engine is restarted in its
turn (`restart`), once for each wrong name in a boot.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.converge.grace_period import noted_s
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.steps.engine.engine_state import Pending
from nodeagent.steps.swarm import swarm_nodes

# An Engine tells a new name after 20 s, and the other managers cut its connections after a minute.
MISNAMED_S = 150.0
_RESTARTED = " (restarted)"  # behind the name in paths.MISNAMED


@dataclass(frozen=True)
class Naming:
    """What the Swarm calls this node, and since when that is wrong."""

    wrong_name: str | None = None  # "": it has the right one; None: nobody can tell now
    note: str | None = None  # the text of paths.MISNAMED: the time, and the wrong name
    now_s: float = 0.0  # by the monotonic clock

    @property
    def message(self) -> str:
        """What everybody has to hear; "" where the name is right."""
        return f"the Swarm calls this node {self.wrong_name}" if self.wrong_name else ""

    @property
    def noted_name(self) -> str:
        return (self.note or "").partition(" ")[2]

    @property
    def is_watched(self) -> bool:
        """Whether the name is wrong, and the Engine has not been restarted for it yet."""
        return bool(self.wrong_name) and self.noted_name != f"{self.wrong_name}{_RESTARTED}"


def observe(host: Host) -> Naming:
    name = None
    with contextlib.suppress(HostError):  # other steps tell of an Engine that does not answer
        name = _name_in_swarm(host)
    if name == host.network.hostname():
        name = ""
    return Naming(name, host.files.read(paths.HOSTNAME_MISMATCH), host.clock.monotonic())


def _name_in_swarm(host: Host) -> str | None:
    """A manager reads it in the Swarm's list; a worker can only ask its Engine what it tells."""
    engine = host.engine.info()
    if engine is None or engine.swarm.state != "active":
        return None
    if not engine.swarm.is_manager:
        return engine.name or None
    entry = swarm_nodes.by_id(host.engine.swarm_nodes(), engine.swarm.node_id)
    if entry is None or entry.state != swarm_nodes.READY:
        return None
    return entry.name or None


def correct(naming: Naming) -> tuple[Change, ...]:
    """Return what notes a wrong name, and has the Engine restarted once that has lasted."""
    if naming.wrong_name == "" and naming.note is not None:
        return (RemoveFile(paths.HOSTNAME_MISMATCH),)
    if not naming.is_watched:
        return ()
    now_s = naming.now_s
    note = f"{now_s:.0f} {naming.wrong_name}"
    since_s = noted_s(naming.note)
    if since_s is None or naming.noted_name != naming.wrong_name:
        return (WriteFile(paths.HOSTNAME_MISMATCH, note, 0o600),)
    if now_s - since_s < MISNAMED_S:
        return ()
    restart = Pending("restart", now_s)
    return (
        WriteFile(paths.ENGINE_RESTART_PENDING, restart.dump(), 0o600),
        WriteFile(paths.HOSTNAME_MISMATCH, f"{note}{_RESTARTED}", 0o600),
    )
