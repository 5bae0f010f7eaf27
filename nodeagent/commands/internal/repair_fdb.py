"""The internal verb `repair-fdb`, which the agent runs (agent/features/overlay_fdb/)."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit


def add_to(verbs: Any) -> None:
    add_verb(verbs, "repair-fdb", run, example="sudo nodeagent repair-fdb")


def run(_arguments: argparse.Namespace) -> int:
    """Run until the process is stopped; return 0 when the node is paused."""
    require_root("repair-fdb")
    from nodeagent.agent.features.overlay_fdb.repair import FdbRepairer
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.swarm.overlay_netlink import KernelOverlays

    FdbRepairer(KernelOverlays(), LocalFiles(), SystemClock()).run()
    return Exit.OK
