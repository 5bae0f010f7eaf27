"""Machines, daemons and containers that have reached a limit."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from nodeagent.core.quantities import MIB
from nodeagent.diagnose.limits.counters import Usage
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.host import deleted
from tests.unit.diagnose.cases.units import FAILED, unit

ENGINE = "docker.service"
TASK: dict[str, Any] = {"container": "web.1.x7", "service": "web"}


def reached(kind: str, limit: int, **values: Any) -> dict[str, Any]:
    usage = Usage(**{"kind": kind, "limit": limit, "used": limit, "source": "a file", **values})
    return {"limits.containers" if usage.container else "limits.node": [asdict(usage)]}


ZOMBIES = {**TASK, "count": 400, "parent": "node", "is_parent_first": True}
CASES = (
    Case("zombies", "use.limits", "web has 400 zombie processes", {"limits.zombies": [ZOMBIES]}),
    Case("conntrack", "host.limits", "65536 of 65536 in use", reached("conntrack", 65536)),
    Case(
        "files",
        "host.limits",
        "docker.service has reached its limit of open files (LimitNOFILE)",
        {**reached("open-files", 64, unit=ENGINE), "engine.socket": {"state": "timeout"}},
    ),
    Case("slice", "host.limits", "system.slice has", reached("tasks", 99, unit="system.slice")),
    Case(
        "killed",
        "host.limits",
        "(MemoryMax): 40 MiB, and has ended",
        {
            **reached("memory", 40 * MIB, unit=ENGINE, used=None, refused_s_ago=0, is_down=True),
            "units": unit(ENGINE, **{**FAILED, "Result": "oom-kill"}),
            "units.logs": {ENGINE: []},
        },
    ),
    Case(
        "run", "host.limits", "/run is full", reached("space", MIB, subject="/run", is_tmpfs=True)
    ),
    Case(
        "deleted-in-run",
        "host.disk.space",
        "holds a deleted file",
        {**reached("space", MIB, subject="/run", is_tmpfs=True), **deleted()},
    ),
    Case("pool", "host.limits", "31 of 31", reached("subnets", 31)),
    Case("tasks", "use.limits", "service web has reached", reached("tasks", 20, **TASK)),
    Case(
        "files",
        "use.limits",
        "container db has reached its limit of open files",
        reached("open-files", 64, container="db", pid=900, container_id="c0ffee"),
    ),
    Case(
        "child",
        "use.limits",
        "memory: 64 MiB, and the kernel killed php",
        reached(
            "memory", 64 * MIB, container="db", refused_s_ago=9, refusal="the kernel killed php"
        ),
    ),
)
