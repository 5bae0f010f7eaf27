"""When the agent has rows of overlay networks put back (features/overlay_fdb/repair.py).

That takes a process beside it, for its own sandbox lets it into no network namespace. Beside an
Engine that loses no rows there is none.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import RunBeside
from nodeagent.errors import HostError
from nodeagent.machine.overlay_fdb import loses_rows
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec

log = logging.getLogger(__name__)

AGAIN_S = 30.0  # after a start, or a failure
MEND = RunBeside(
    paths.ROWS_UNIT,
    "put back rows that overlay networks lose",
    (str(paths.LAUNCHER), "mend-rows"),
    (
        # It ends before the Engine does, which a question on its socket would start again.
        f"BindsTo={paths.ENGINE_UNIT}",
        f"After={paths.ENGINE_UNIT}",
        "CapabilityBoundingSet=CAP_SYS_ADMIN CAP_NET_ADMIN CAP_NET_BROADCAST",
        "NoNewPrivileges=yes",
        "RestrictAddressFamilies=AF_UNIX AF_NETLINK",
        "RestrictNamespaces=net",
        "SystemCallFilter=@system-service",
        "SystemCallErrorNumber=EPERM",
    ),
)


@dataclass
class Rows:
    """Keeps that process running where it is needed. On a paused node it ends by itself."""

    host: Host
    _invocation: str | None = None  # of the Engine that was asked for its version
    _is_needed: bool = False
    _not_before: float = float("-inf")  # by the monotonic clock

    def follow(self, _spec: Spec) -> None:
        """A round is over."""
        if self.host.clock.monotonic() < self._not_before:
            return
        try:
            self._settle()
        except HostError as error:
            log.debug("%s", error)
            self._not_before = self.host.clock.monotonic() + AGAIN_S

    def _settle(self) -> None:
        host = self.host
        if host.files.exists(paths.PAUSED) or not host.files.exists(paths.SWARM_MODE):
            return
        if not self._is_needed and not loses_rows(host.engine_program.version()):
            return  # which costs no process, as a question to systemd does
        engine_unit = host.systemd.unit(paths.ENGINE_UNIT)
        if not engine_unit.is_active:
            return
        if engine_unit.invocation != self._invocation:
            engine = host.engine.info()
            if engine is None:
                return
            was_needed = self._is_needed
            self._is_needed = loses_rows(engine.version)
            self._invocation = engine_unit.invocation
            if was_needed and not self._is_needed:
                host.systemd.stop(MEND.unit)
        if self._is_needed and not host.systemd.unit(MEND.unit).is_active:
            self._not_before = host.clock.monotonic() + AGAIN_S
            log.info("%s", MEND)
            MEND.apply(host)
