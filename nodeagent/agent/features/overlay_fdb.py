"""Keeps the job of `overlay_fdb_job.py` running, on Engines that are known to lose FDB entries.

It is a separate job because the agent's sandbox cannot enter network namespaces.
"""

from __future__ import annotations

import logging

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

RESTART_S = 30.0  # between two starts, and after a failure
REPAIR_FDB = StartTransientUnit(
    paths.FDB_REPAIR_UNIT,
    "restore missing VXLAN forwarding (FDB) entries",
    (str(paths.LAUNCHER), "repair-fdb"),
    (
        # The job has to stop before the Engine does, or its next request on the socket would start
        # the Engine again.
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


def loses_fdb_entries(engine_version: str) -> bool:
    """Whether this Engine fails to write an FDB entry that the kernel has already learned.

    https://github.com/moby/moby/pull/53663 fixes the bug in 29.9.0. 25.0.13 contains the code of
    29.0.
    """
    version = version_numbers(engine_version)[:3]
    return (29,) <= version < (29, 9) or (25, 0, 13) <= version < (25, 1)


class FdbRepairTimer:
    """Starts the job if it is needed and not running. On a paused node the job exits."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, REPAIR_FDB, RESTART_S)
        self._invocation: str | None = None  # systemd's invocation id of the Engine last checked
        self._is_needed = False

    def after_round(self, _spec: NodeSpec, _cycle: Cycle) -> None:
        files = self._host.files
        if not self._job.may_start or files.exists(paths.PAUSED):
            return
        if not files.exists(paths.SWARM_MODE):
            return
        try:
            if self._engine_needs_repair() and self._job.start():
                log.info("%s", REPAIR_FDB)
        except HostError:
            self._job.postpone()  # an Engine that hangs would delay every round
            raise

    def _engine_needs_repair(self) -> bool:
        """Whether an affected Engine is running. Stops the job once an upgrade fixes the bug."""
        host = self._host
        if not self._is_needed and not loses_fdb_entries(host.engine_program.version()):
            return False  # unlike a query to systemd, this starts no process
        engine_unit = host.systemd.unit(paths.ENGINE_UNIT)
        if not engine_unit.is_active:
            return False
        if engine_unit.invocation != self._invocation:
            engine = host.engine.info()
            if engine is None:
                return False
            was_needed = self._is_needed
            self._is_needed = loses_fdb_entries(engine.version)
            self._invocation = engine_unit.invocation
            if was_needed and not self._is_needed:
                host.systemd.stop(REPAIR_FDB.unit)
        return self._is_needed
