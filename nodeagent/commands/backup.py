"""The verb `backup`: list the cluster's backups, take one, or get something out of one."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from nodeagent import paths
from nodeagent.commands.arguments import add_verb
from nodeagent.commands.common import need_root
from nodeagent.errors import Exit, HostError, RefusedError, UsageError
from nodeagent.machine import records

if TYPE_CHECKING:
    from nodeagent.features.backups.contents import Backup
    from nodeagent.features.backups.job import Keeper
    from nodeagent.features.backups.restore_source import Source

PATIENCE_S = 600.0  # for which --now waits for other work on the backups
AGAIN_S = 0.2


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "backup", run, example="sudo nodeagent backup --bring-back secret/db")
    about = "a backup, by its path or its name in the list; alone, say what is in it"
    parser.add_argument("file", type=Path, metavar="FILE", nargs="?", help=about)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--now", action="store_true", help="take one, on a server, and send it")
    about = (
        "create a service, secret, config or network again that has been removed; from FILE, or "
        "from the newest backup that has it"
    )
    actions.add_argument("--bring-back", metavar="KIND/NAME", help=about)
    about = "write the files of backups.before to this directory; from FILE, or the newest backup"
    actions.add_argument("--unpack", type=Path, metavar="DIR", help=about)
    actions.add_argument("--json", action="store_true", help="the list as JSON")
    about = "the cluster's secrets.json, to open FILE anywhere but on a server"
    parser.add_argument("--secrets", type=Path, metavar="FILE", dest="secrets_file", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0; raises UsageError where the options do not go together."""
    if arguments.file is not None and (arguments.now or arguments.json):
        raise UsageError("--now and --json take no FILE: leave it out")
    if arguments.bring_back is not None:
        _bring_back(arguments)
    elif arguments.file is not None or arguments.unpack is not None:
        _show(arguments)
    elif arguments.now:
        _take_now()
    else:
        _list(is_json=arguments.json)
    return Exit.OK


def this_keeper() -> Keeper:
    """Return this node's, with the spec as the agent has it."""
    need_root("backup")
    from nodeagent.features.backups.job import Keeper
    from nodeagent.machine.adapters.backup_tools import LocalBackupTools
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.protocols import without_sd_notify
    from nodeagent.steps.node import node_spec

    host = without_sd_notify(local_host())
    return Keeper(node_spec.load(host), host, LocalBackupTools())


def _take_now() -> None:
    from nodeagent.features.backups import retention

    keeper = this_keeper()
    files, clock = keeper.host.files, keeper.host.clock
    if not keeper.spec.is_server:
        raise RefusedError("only servers take backups: run it on one")
    deadline = clock.monotonic() + PATIENCE_S
    while clock.monotonic() < deadline:
        with files.try_lock(paths.BACKUP_LOCK) as is_ours:
            taken = keeper.take() if is_ours else None
            if taken is not None:
                print(paths.BACKUPS / taken.name, flush=True)
                failures = keeper.send().failures
                for command in failures.keys() & {retention.BEFORE, retention.SEND}:
                    raise HostError("run", command, failures[command].words)
                return
        clock.wait(AGAIN_S)
    raise HostError("take", "a backup", "a server is still at work on another one")


def _list(*, is_json: bool) -> None:
    from nodeagent.features.backups import listing

    listed = listing.read(this_keeper())
    if is_json:
        print(json.dumps({"schema_version": 1, **records.to_json(listed)}, indent=2))
    else:
        say(listing.lines(listed))


def _show(arguments: argparse.Namespace) -> None:
    from nodeagent.features.backups import contents

    backup = _open(arguments, _paths(arguments)[0])
    say(contents.describe(backup))
    if arguments.unpack is not None:
        if not backup.files:
            raise RefusedError(
                "it has no files of yours: they come from backups.before in the spec"
            )
        _open(arguments, _paths(arguments)[0], into=arguments.unpack)  # now that it is known whole
        print(f"the files are in {arguments.unpack}")


def _bring_back(arguments: argparse.Namespace) -> None:
    from nodeagent.features.backups import contents, restore_object

    kind, _, name = arguments.bring_back.partition("/")
    if kind not in contents.KINDS or not name:
        kinds = ", ".join(contents.KINDS)
        raise UsageError(f"--bring-back needs KIND/NAME, such as secret/db; the kinds: {kinds}")
    keeper = this_keeper()
    if not keeper.spec.is_server:
        raise RefusedError("only a server can change the Swarm: run it on one")
    for backup in _each_whole(arguments):
        if name in backup.named(kind) or arguments.file is not None:
            restore_object.bring_back(kind, name, backup, keeper.tools, print)
            return
    raise RefusedError(f"no backup here has a {kind} {name}: name an older FILE, if you have one")


def _each_whole(arguments: argparse.Namespace) -> Iterator[Backup]:
    """Yield the backup that is named, or else this node's that can be opened, the newest first."""
    for path in _paths(arguments):
        with contextlib.suppress(*(() if arguments.file else (RefusedError,))):
            yield _open(arguments, path)


def _paths(arguments: argparse.Namespace) -> list[Path]:
    from nodeagent.features.backups import retention
    from nodeagent.machine.adapters.files import LocalFiles

    files = LocalFiles()
    if arguments.file is not None:
        is_of_list = retention.taken_at(str(arguments.file)) and not files.exists(arguments.file)
        return [paths.BACKUPS / arguments.file if is_of_list else arguments.file]
    need_root("backup")
    names = retention.backups_among(files.names(paths.BACKUPS))
    if not names:
        raise RefusedError(f"there is no backup in {paths.BACKUPS}: name a FILE")
    return [paths.BACKUPS / name for name in reversed(names)]


def _open(arguments: argparse.Namespace, path: Path, into: Path | None = None) -> Backup:
    from nodeagent.features.backups import contents
    from nodeagent.machine.adapters.backup_tools import LocalBackupTools
    from nodeagent.machine.adapters.files import LocalFiles
    from nodeagent.machine.adapters.pki import LocalPki
    from nodeagent.spec import secrets

    files, pki = LocalFiles(), LocalPki()
    secrets_file = arguments.secrets_file
    if secrets_file is None and files.exists(paths.SECRETS):
        need_root("backup")
        if secrets.has_cluster_key(files.read(paths.SECRETS) or ""):
            secrets_file = paths.SECRETS
    keys = secrets.load(secrets_file, "server", files, pki) if secrets_file else None
    return contents.read(LocalBackupTools(), path, contents.key_of(keys, pki), into)


def open_source(path: Path, cluster: str, secrets_file: Path | None) -> Source:
    """Open the backup that a cluster is to be restored from, and say on stderr what is in it."""
    from nodeagent.features.backups import contents, restore_source
    from nodeagent.machine.adapters.backup_tools import LocalBackupTools
    from nodeagent.machine.adapters.files import LocalFiles
    from nodeagent.machine.adapters.pki import LocalPki

    files = LocalFiles()
    if not files.exists(path):
        raise UsageError(f"there is no file {path}: name a backup of the cluster")
    opened = restore_source.open_here(
        path, cluster, secrets_file, LocalBackupTools(), files, LocalPki()
    )
    say(contents.describe(opened.backup), sys.stderr)
    return opened


def say(sentences: Iterable[str], file: TextIO | None = None) -> None:
    """Print each in lines that fit the terminal."""
    from nodeagent.agent.status import columns, paragraph
    from nodeagent.machine.terminal_text import one_line

    for sentence in sentences:
        is_row = sentence.startswith(" ")
        print(
            sentence if is_row else "\n".join(paragraph(one_line(sentence), columns())), file=file
        )
