"""The verb `update-here`, which nodeagent-update.service runs. Nobody has to type it."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit


def add_to(verbs: Any) -> None:
    add_verb(
        verbs,
        "update-here",
        run,
        example="systemctl start nodeagent-update.service",
    )


def run(_arguments: argparse.Namespace) -> int:
    """Return 0 once it has checked for updates, whether or not they succeeded."""
    require_root("update-here")
    from nodeagent.agent.features.updates.job import UpdateJob
    from nodeagent.commands.change.update import spec_with_updates
    from nodeagent.machine.linux.apt import Apt
    from nodeagent.machine.local_host import local_host

    host = local_host()
    spec = spec_with_updates(host)
    UpdateJob(spec, host, Apt(host.clock)).run()
    return Exit.OK
