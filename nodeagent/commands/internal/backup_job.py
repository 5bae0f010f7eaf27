"""The internal verbs `backup-here` and `restore-here`, which the agent runs in transient units."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.change.backup import local_backup_job
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError


def add_to(verbs: Any) -> None:
    add_verb(verbs, "backup-here", run_backup_here, example="sudo nodeagent backup-here")
    add_verb(verbs, "restore-here", run_restore_here, example="sudo nodeagent restore-here")


def run_backup_here(_arguments: argparse.Namespace) -> int:
    job = local_backup_job()
    with job.host.files.try_lock(paths.BACKUP_LOCK) as is_ours:
        if is_ours:
            job.run_due_tasks()
    return Exit.OK


def run_restore_here(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.converge.cycle import apply_change
    from nodeagent.agent.features.backups.restore.whole_cluster import Restorer

    job = local_backup_job()
    if not job.spec.is_server:
        raise RefusedError("only servers restore a cluster: workers come back by themselves")
    Restorer(job.host, job.tools, apply_change).run(lambda: local_backup_job().spec)
    return Exit.OK
