"""The verbs `backup-here` and `restore-here`, which the agent runs. Nobody has to type them."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent import paths
from nodeagent.commands.arguments import add_verb
from nodeagent.commands.backup import this_keeper
from nodeagent.errors import Exit, RefusedError


def add_to(verbs: Any) -> None:
    add_verb(verbs, "backup-here", run_backup_here, example="sudo nodeagent backup-here")
    add_verb(verbs, "restore-here", run_restore_here, example="sudo nodeagent restore-here")


def run_backup_here(_arguments: argparse.Namespace) -> int:
    keeper = this_keeper()
    with keeper.host.files.try_lock(paths.BACKUP_LOCK) as is_ours:
        if is_ours:
            keeper.do_what_is_due()
    return Exit.OK


def run_restore_here(_arguments: argparse.Namespace) -> int:
    from nodeagent.converge.cycle import apply_change
    from nodeagent.features.backups.restore import Restorer

    keeper = this_keeper()
    if not keeper.spec.is_server:
        raise RefusedError("only servers restore a cluster: workers come back by themselves")
    Restorer(keeper.host, keeper.tools, apply_change).run(lambda: this_keeper().spec)
    return Exit.OK
