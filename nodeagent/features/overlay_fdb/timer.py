"""Keeps the job of `repair.py` running, on Engines that are known to lose FDB entries.

It is a job of its own because the agent's sandbox lets it into no network namespace.
"""

from __future__ import annotations

import logging

from nodeagent import paths
from nodeagent.converge.background_job import BackgroundJob
from nodeagent.converge.changes import StartTransientUnit
from nodeagent.converge.cycle import Cycle
from nodeagent.errors import HostError
from nodeagent.machine.overlay_fdb import loses_rows
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

RESTART_S = 30.0  # between two starts, and after a failure
REPAIR_FDB = StartTransientUnit(
    paths.FDB_REPAIR_UNIT,
    "restore missing VXLAN forwarding (FDB) entries",
    (str(paths.LAUNCHER), "repair-fdb"),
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


class FdbRepairTimer:
    """Starts the job where it is needed and does not run. On a paused node it ends by itself."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, REPAIR_FDB, RESTART_S)
        self._invocation: str | None = None  # of the Engine that was asked for its version
        self._is_needed = False

    def after_round(self, _spec: NodeSpec, _cycle: Cycle) -> None:
        files = self._host.files
        if not self._job.may_start or files.exists(paths.PAUSED):
            return
        if not files.exists(paths.SWARM_MODE):
            return
        try:
            if self._engine_needs_it() and self._job.start():
                log.info("%s", REPAIR_FDB)
        except HostError:
            self._job.postpone()  # an Engine that hangs would delay every round
            raise

    def _engine_needs_it(self) -> bool:
        """Whether an Engine runs that loses entries. The job is stopped once it was upgraded."""
        host = self._host
        if not self._is_needed and not loses_rows(host.engine_program.version()):
            return False  # this starts no process, as a question to systemd does
        engine_unit = host.systemd.unit(paths.ENGINE_UNIT)
        if not engine_unit.is_active:
            return False
        if engine_unit.invocation != self._invocation:
            engine = host.engine.info()
            if engine is None:
                return False
            was_needed = self._is_needed
            self._is_needed = loses_rows(engine.version)
            self._invocation = engine_unit.invocation
            if was_needed and not self._is_needed:
                host.systemd.stop(REPAIR_FDB.unit)
        return self._is_needed
