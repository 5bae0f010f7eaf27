"""`backup --restore-object volume/NAME`, on a server or from the owner's computer."""

from __future__ import annotations

import argparse
import calendar
import contextlib
import time

from nodeagent.commands.arguments.cluster_argument import open_cluster
from nodeagent.commands.messages import say
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.core.durations import DAY_S, MINUTE_S
from nodeagent.core.errors import Exit, RefusedError, UsageError

#: The forms of --at, each with the seconds that it stands for.
_TIME_FORMATS = {"%Y-%m-%d": DAY_S, "%Y-%m-%d %H:%M": MINUTE_S, "%Y-%m-%d %H:%M:%S": 1}


def run(arguments: argparse.Namespace, name: str) -> int:
    """Return the exit code; raises UsageError, RefusedError and HostError."""
    if arguments.file is not None or arguments.secrets_file is not None:
        raise UsageError("a volume comes from restic: leave out FILE and --secrets")
    before = _end_of(arguments.at) if arguments.at else 0.0
    if arguments.directory is not None:
        return _run_over_ssh(arguments)
    require_root("backup")
    from nodeagent.agent.features.volumes import request_backup_or_restore
    from nodeagent.agent.steps.node import resolve_spec
    from nodeagent.core.control_characters import one_line
    from nodeagent.machine.host_wrappers import without_sd_notify
    from nodeagent.machine.local_host import local_host

    host = without_sd_notify(local_host())
    spec = resolve_spec.load(host)
    if not spec.is_server:
        raise RefusedError("only a server can have a volume restored: run it on one")
    if not spec.backups.volumes.repository:
        raise RefusedError("the spec has no backups.volumes.repository to restore a volume from")
    request = request_backup_or_restore.RestoreRequest(
        name, arguments.node.lower(), arguments.source, before
    )
    request_backup_or_restore.restore(spec, host, request, lambda line: say(one_line(line)))
    return Exit.OK


def _run_over_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop.fetch_status import find_server
    from nodeagent.laptop.ssh.remote_verbs import relay_verb

    cluster = open_cluster(arguments.directory)
    options = {
        "--restore-object": arguments.restore_object,
        "--node": arguments.node,
        "--from": arguments.source,
        "--at": arguments.at,
    }
    words = [f"{option}={value}" for option, value in options.items() if value]
    return relay_verb(cluster, find_server(cluster)[0], "backup", *words)


def _end_of(text: str) -> float:
    """Return the last second of a day, a minute or a second; raises UsageError."""
    for pattern, length_s in _TIME_FORMATS.items():
        with contextlib.suppress(ValueError):
            start = time.strptime(text.removesuffix(" UTC").replace("T", " "), pattern)
            return max(calendar.timegm(start) + length_s - 1, 1)
    raise UsageError("--at needs a day or a minute in UTC, such as 2026-12-24 or 2026-12-24T18:00")
