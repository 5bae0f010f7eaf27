"""The internal verbs of the backups of volumes, which systemd and other verbs run."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

from nodeagent.commands.change.backup import local_backup_job
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError


def add_to(verbs: Any) -> None:
    job = add_verb(verbs, "volumes-here", run_job, example="sudo nodeagent volumes-here")
    about = "only remove the copies that a killed job has left"
    job.add_argument("--tidy", action="store_true", help=about)
    example = "sudo nodeagent unpause-containers 4c01db0b339c"
    unpause = add_verb(verbs, "unpause-containers", run_unpause, example=example)
    unpause.add_argument("ids", nargs="*", metavar="ID", help="the id of a container")
    example = "sudo nodeagent send-to-restic demo.backup"
    send = add_verb(verbs, "send-to-restic", run_send, example=example)
    send.add_argument("file", type=Path, metavar="FILE", help="a backup of the cluster")
    add_verb(verbs, "wait-for-volumes", run_wait, example="sudo nodeagent wait-for-volumes")


def run_job(arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes import consistent_copy
    from nodeagent.agent.features.volumes.job import VolumeJob
    from nodeagent.machine.volumes.containers import VolumeEngine

    local = local_backup_job()
    with local.host.files.try_lock(paths.VOLUMES_LOCK) as is_ours:
        if is_ours:
            consistent_copy.remove_copies(local.host)  # there may be some after a power cut, too
        if is_ours and not arguments.tidy:
            VolumeJob(local.spec, local.host, VolumeEngine()).run_due_tasks()
    return Exit.OK


def run_unpause(arguments: argparse.Namespace) -> int:
    require_root("unpause-containers")
    from nodeagent.machine.volumes.containers import VolumeEngine

    VolumeEngine().unpause(arguments.ids)
    return Exit.OK


def run_send(arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.backups.take_backup import load_node_secrets
    from nodeagent.agent.features.volumes import send_cluster_backup
    from nodeagent.spec.cluster_secrets import ServerSecrets

    local = local_backup_job()
    secrets = load_node_secrets(local.spec, local.host)
    if not isinstance(secrets, ServerSecrets) or not local.spec.backups.volumes.repository:
        raise RefusedError("only a server with backups.volumes.repository sends backups to restic")
    send_cluster_backup.send(local.spec, local.host, secrets, Path(os.path.abspath(arguments.file)))
    return Exit.OK


def run_wait(_arguments: argparse.Namespace) -> int:
    from nodeagent.agent.features.volumes import request_backup_or_restore

    local = local_backup_job()
    request_backup_or_restore.wait_for_restored_cluster(local.spec, local.host, print)
    return Exit.OK
