"""The command `backup`: list, create, download, inspect or unpack cluster backups."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from nodeagent.commands.arguments import require_root
from nodeagent.commands.cluster_argument import (
    add_found_cluster_argument,
    is_cluster_directory,
    is_node,
    not_a_cluster_error,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.parser import add_command
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError

if TYPE_CHECKING:
    from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
    from nodeagent.shared.backups.contents import Backup
    from nodeagent.shared.backups.restore_source import RestoreSource
    from nodeagent.shared.reports.backup_list import BackupListing

NOW_TIMEOUT_S = 600.0  # how long --now waits for other work on the backups to end
RETRY_S = 0.2
# argparse before Python 3.13 cannot wrap a group of options.
USAGE = """\
%(prog)s [-h] [--now | --unpack DIR | --download DIR | --json |
                        --forget-missing] [--secrets FILE] [CLUSTER] [FILE]"""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "backup", run, example="nodeagent backup demo --now")
    add_found_cluster_argument(parser, "omit it on a node")
    parser.finds_cluster = lambda operands, options: (
        not (operands or "--unpack" in options or "--secrets" in options)  # those are for a file
    )
    about = (
        "a cluster backup, by path or by its name in the list; without options, show its contents"
    )
    parser.add_argument("file", type=Path, metavar="FILE", nargs="?", help=about)
    actions = parser.add_mutually_exclusive_group()
    parser.set_defaults(only_reads=_only_reads)
    actions.add_argument(
        "--now", action="store_true", help="take a backup on a server now, and send it"
    )
    parser.usage = USAGE
    about = "extract the files of backups.before into DIR, from FILE or from the newest backup"
    actions.add_argument("--unpack", type=Path, metavar="DIR", help=about)
    about = "with CLUSTER: download FILE, or the newest backup, into DIR"
    actions.add_argument("--download", type=Path, metavar="DIR", help=about)
    actions.add_argument("--json", action="store_true", help="print the list as JSON")
    about = "stop reporting the services that have vanished from the Swarm since a backup"
    actions.add_argument("--forget-missing", action="store_true", help=about)
    about = "the cluster's secrets.json, needed to decrypt FILE on a machine that is not a server"
    parser.add_argument("--secrets", type=Path, metavar="FILE", dest="secrets_file", help=about)


def _only_reads(given: argparse.Namespace) -> bool:
    return not (given.now or given.download or given.unpack or given.forget_missing)


def run(arguments: argparse.Namespace) -> int:
    """Return the exit code; raises UsageError for options that cannot be combined."""
    _assign_single_word(arguments)
    if arguments.file is not None and (arguments.now or arguments.json):
        raise UsageError("--now and --json take no FILE: leave it out")
    if arguments.file is not None and arguments.forget_missing:
        raise UsageError("--forget-missing takes no FILE: leave it out")
    if arguments.directory is not None:
        return _run_over_ssh(arguments)
    if arguments.download is not None:
        raise UsageError("--download needs the cluster directory: specify it before the option")
    if arguments.file is not None or arguments.unpack is not None:
        _show_backup(arguments)
    elif arguments.now:
        _take_now()
    elif arguments.forget_missing:
        _forget_missing()
    else:
        from nodeagent.agent.features.cluster_backups import listing

        return _print_list(listing.read_stored_backups(local_backup_job()), is_json=arguments.json)
    return Exit.OK


def _assign_single_word(arguments: argparse.Namespace) -> None:
    """Treat a single argument as FILE, unless it is a cluster directory."""
    word = arguments.directory
    if word is None or arguments.file is not None or is_cluster_directory(word):
        return
    is_meant_as_file = word.suffix == ".backup" or arguments.secrets_file or arguments.unpack
    is_file = os.path.exists(word) and not os.path.isdir(word)
    if not (is_meant_as_file or is_file or is_node()):
        raise not_a_cluster_error(word)
    arguments.directory, arguments.file = None, word


def _run_over_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import backup
    from nodeagent.laptop.ssh.cluster import run_command, say_output
    from nodeagent.laptop.status import find_server

    refuse_options(
        {"--unpack": arguments.unpack, "--secrets": arguments.secrets_file},
        "is for a file on this computer: --download it, then name it without the directory",
    )
    cluster = open_cluster(arguments.directory)
    name = backup.listed_name(cluster, arguments.file) if arguments.file else ""
    if arguments.download is not None:
        backup.run(cluster, name, arguments.download)
        listing = backup.read_listing_if_possible(cluster)
        note = "This file does not contain the data of volumes."
        if listing is not None and listing.stored_volumes:
            note += " Their backups stay in the storage at backups.volumes.repository."
        _print_wrapped([note], sys.stderr)
        _say_volumes(listing)
        return Exit.OK
    words = [str(paths.BACKUPS / name)] if name else []
    if arguments.now:
        words.append("--now")
    if arguments.forget_missing:
        words.append("--forget-missing")
    if words:
        server, _ = find_server(cluster)
        say_output(cluster, server, run_command(cluster, server, "backup", *words))
        if arguments.now:
            _say_volumes(backup.read_listing_if_possible(cluster))
        return Exit.OK
    machine, listed = backup.read_listing(cluster)
    if not arguments.json:
        print(f"on {machine.name}:")
    return _print_list(listed, is_json=arguments.json)


def local_backup_job(command: str = "backup") -> BackupJob:
    """Return this node's backup job, with the spec as the agent resolves it."""
    require_root(command)
    from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
    from nodeagent.agent.steps import node_spec
    from nodeagent.machine.backup.tools import LocalBackupTools
    from nodeagent.machine.host_wrappers import without_sd_notify
    from nodeagent.machine.local_host import local_host

    host = without_sd_notify(local_host())
    return BackupJob(node_spec.load(host), host, LocalBackupTools())


def _take_now() -> None:
    """Take a backup and send it; raises HostError, even if only a command of the spec fails."""
    from nodeagent.agent.features.cluster_backups.listing import read_stored_backups
    from nodeagent.agent.features.cluster_backups.schedule import COMMANDS
    from nodeagent.agent.features.volumes.backup import backup_command
    from nodeagent.machine import polling

    job = local_backup_job()
    if not job.spec.is_server:
        raise RefusedError("only servers take backups: run it on one")
    if job.spec.rehearsal:
        raise RefusedError(
            "a rehearsal takes no backups: they could be mistaken for the real cluster's"
        )
    problems = []
    if job.spec.backups.volumes.repository:  # first, so that the cluster backup records them
        problems = backup_command.back_up_now(job.spec, job.host)
    for _ in polling.attempts(job.host.clock, interval_s=RETRY_S, timeout_s=NOW_TIMEOUT_S):
        with job.host.files.try_lock(paths.BACKUP_LOCK) as is_ours:
            taken = job.take() if is_ours else None
            if taken is not None:
                print(paths.BACKUPS / taken.name, flush=True)
                _say_volumes(read_stored_backups(job))
                failures = job.send().failures
                for command in failures.keys() & COMMANDS:
                    raise HostError("run", command, failures[command].error)
                if problems:
                    raise HostError("back up", "all volumes", "; ".join(problems))
                return
    raise HostError("take", "a backup", "a server is still working on another backup")


def _forget_missing() -> None:
    """Accept that the Swarm lacks some backed-up services; raises HostError."""
    from nodeagent.shared.backups import backed_up_services
    from nodeagent.shared.records.kv_keys import KvKeys

    job = local_backup_job()
    if not job.spec.is_server:
        raise RefusedError("only servers know the Swarm's services: run it on one")
    present = {service.name for service in job.host.engine.swarm_services()}
    keys = KvKeys(job.spec.key_prefix)
    backed_up_services.forget(job.host.consul, keys, lambda name, _stack: name not in present)
    print("Missing services are no longer reported. Their backups expire as usual.")


def _say_volumes(listing: BackupListing | None) -> None:
    """Print each volume's last backup, and the volumes that have none.

    This goes to stderr, since scripts take a backup's path from stdout.
    """
    from nodeagent.shared.backups import backup_volumes
    from nodeagent.shared.reports import backup_list

    if listing is not None:
        _print_wrapped(backup_list.volume_lines(listing.stored_volumes, time.time()), sys.stderr)
    if sentence := backup_volumes.describe_missing(listing.volumes if listing else None):
        _print_wrapped([sentence], sys.stderr)


def _print_list(listed: BackupListing, *, is_json: bool) -> int:
    """Return the exit code, which is 4 if the list has a failure."""
    from nodeagent.shared.reports import backup_list

    if is_json:
        print(json.dumps({"schema_version": 1, **json_records.to_json(listed)}, indent=2))
    else:
        _print_wrapped(backup_list.lines(listed, time.time()))
    return Exit.WARNINGS if listed.failures else Exit.OK


def _show_backup(arguments: argparse.Namespace) -> None:
    """Print what is in a backup, and with --unpack write its files to a directory."""
    from nodeagent.machine import case_conflicts
    from nodeagent.shared.reports import backup_list

    path = backup_path(arguments.file) if arguments.file else _newest_path()
    backup = open_backup(path, arguments.secrets_file)
    _print_wrapped(backup_list.describe_backup(backup))
    if arguments.unpack is not None:
        if not backup.files:
            raise RefusedError(
                "this backup contains no files of yours: they come from backups.before in the spec"
            )
        _keep_unpacked_out(arguments.unpack, backup.files)
        # It is unpacked in a second pass, now that it is known to be intact.
        unpacked = open_backup(path, arguments.secrets_file, into=arguments.unpack)
        for name, saved in zip(backup.files, unpacked.files, strict=True):
            if Path(saved) != Path(name):
                print(case_conflicts.describe(arguments.unpack / name, Path(saved)))
        print(f"the files are in {arguments.unpack}")


def _keep_unpacked_out(directory: Path, names: Sequence[str]) -> None:
    from nodeagent.commands.messages import say_on_stderr
    from nodeagent.laptop.ignore_files import keep_out
    from nodeagent.laptop.ignore_patterns import Private, Wildcard
    from nodeagent.machine import case_conflicts
    from nodeagent.machine.linux.files import LocalFiles

    private: list[Private] = [directory / name for name in names]
    for parent in dict.fromkeys((directory / name).parent for name in names):
        private.append(Wildcard(parent, f"*.{case_conflicts.MARK}-*"))
    if not os.path.lexists(directory):  # so it contains nothing else
        private = [directory]
    keep_out(LocalFiles(), "the backup's files", private, say_on_stderr)


def backup_path(file: Path) -> Path:
    """Return the path of a backup that is specified by its path, or by its name in the list."""
    from nodeagent.shared.backups import backup_names

    is_listed_name = backup_names.taken_at(str(file)) and not os.path.exists(file)
    return paths.BACKUPS / file if is_listed_name else file


def _newest_path() -> Path:
    """Return the path of this node's newest backup; raises RefusedError if it has none."""
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.shared.backups import backup_names

    require_root("backup")
    names = backup_names.backup_names(LocalFiles().names(paths.BACKUPS))
    if not names:
        raise RefusedError(f"there is no backup in {paths.BACKUPS}: name a FILE")
    return paths.BACKUPS / names[-1]


def open_backup(path: Path, secrets_file: Path | None, into: Path | None = None) -> Backup:
    """Decrypt a backup with the keys in `secrets_file`, or else with this server's keys."""
    from nodeagent.machine.backup.tools import LocalBackupTools
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.pki.local_pki import LocalPki
    from nodeagent.shared.backups import contents
    from nodeagent.spec.cluster_secrets import has_cluster_key, load

    files, pki = LocalFiles(), LocalPki()
    if secrets_file is None and files.exists(paths.SECRETS):
        require_root("backup")
        if has_cluster_key(files.read(paths.SECRETS) or ""):
            secrets_file = paths.SECRETS
    keys = load(secrets_file, "server", files, pki) if secrets_file else None
    return contents.read(LocalBackupTools(), path, contents.encryption_key(keys, pki), into)


def open_restore_source(path: Path, cluster: str, secrets_file: Path | None) -> RestoreSource:
    """Decrypt the backup that a cluster is to be restored from, and describe it on stderr."""
    from nodeagent.machine.backup.tools import LocalBackupTools
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.pki.local_pki import LocalPki
    from nodeagent.shared.backups.restore_source import open_local_file
    from nodeagent.shared.reports import backup_list

    files = LocalFiles()
    if not files.exists(path):
        raise UsageError(f"there is no file {path}: name a backup of the cluster")
    opened = open_local_file(path, cluster, secrets_file, LocalBackupTools(), files, LocalPki())
    _print_wrapped(backup_list.describe_backup(opened.backup), sys.stderr)
    return opened


def _print_wrapped(lines: Iterable[str], file: TextIO | None = None) -> None:
    """Print lines wrapped to the terminal; indented ones are rows of a table, and stay whole."""
    from nodeagent.core.control_characters import one_line
    from nodeagent.core.wrap_text import columns, wrap_paragraph

    for line in lines:
        is_row = line.startswith(" ")
        print(line if is_row else "\n".join(wrap_paragraph(one_line(line), columns())), file=file)
