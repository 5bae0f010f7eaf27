"""The command `restore`: list the backups, or restore a service, an object or the cluster."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from nodeagent.commands.cluster_argument import (
    add_found_cluster_argument,
    is_cluster_directory,
    is_node,
    not_a_cluster_error,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.messages import say, say_on_stderr
from nodeagent.commands.on_server import (
    add_relay_options,
    end_with_relay,
    question_for,
    relay_to_server,
)
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, RefusedError, UsageError
from nodeagent.machine.swarm.services import data_name
from nodeagent.machine.terminal import confirm

if TYPE_CHECKING:
    from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
    from nodeagent.machine.protocols import Host
    from nodeagent.shared.backups.choice import Selection
    from nodeagent.shared.backups.contents import Backup
    from nodeagent.shared.backups.storage import StoredBackups


KINDS = ("service", "stack", "volume", "secret", "config", "network")
USAGE = """\
%(prog)s [CLUSTER] [WHAT] [--list | --json]
       %(prog)s [CLUSTER] WHAT [--at TIME] [--from NAME] [--node NAME]
                         [--as NAME [--backup-first]]
                         [--keep VOLUME | --empty] [--plan]
       %(prog)s [CLUSTER] WHAT --download DIR [--path PATH]
                         [--at TIME] [--from NAME] [--keep VOLUME] [--plan]
       %(prog)s [CLUSTER] KIND/NAME --file FILE [--secrets FILE]
       %(prog)s CLUSTER --machines FILE [--at TIME] [--from NAME]
                         [--rehearse [--no-isolation]] [--file FILE] [--plan]"""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "restore", run, example="nodeagent restore demo site_db --plan")
    parser.usage = USAGE
    # A string, not a Path: on a server it is WHAT, in which `volume//srv` has to keep its slashes.
    unless = ("--machines", "--directory")  # a whole cluster is restored only by its name
    add_found_cluster_argument(parser, "omit it on a server", kind=str, unless=unless)
    parser.set_defaults(directory="")
    about = (
        "a service or stack to restore with its volumes, or volume/NAME, secret/NAME, "
        "config/NAME or network/NAME; omit it to list the backups"
    )
    parser.add_argument("what", metavar="WHAT", nargs="?", default="", help=about)
    about = "use the latest backups up to this date or time, in UTC"
    parser.add_argument("--at", metavar="TIME", default="", help=about)
    about = "use the backups of this node, repository or cluster; can be repeated"
    parser.add_argument("--from", metavar="NAME", action="append", dest="sources", help=about)
    about = "restore the volumes on this node"
    parser.add_argument("--node", metavar="NAME", default="", help=about)
    about = "restore under a different name"
    parser.add_argument("--as", metavar="NAME", default="", dest="new_name", help=about)
    about = "do not restore this volume; can be repeated"
    parser.add_argument("--keep", metavar="VOLUME", action="append", help=about)
    about = "restore no volumes, and let a service that is waiting for them start without its data"
    parser.add_argument("--empty", action="store_true", help=about)
    about = "restore the whole cluster onto the new machines listed in FILE"
    parser.add_argument("--machines", type=Path, metavar="FILE", help=about)
    about = "with --machines: test the restore, without affecting the running cluster"
    parser.add_argument("--rehearse", action="store_true", help=about)
    about = (
        "use this cluster backup: with --machines, a file on your computer; with KIND/NAME, a "
        "name that `backup` lists, or on a server any file"
    )
    parser.add_argument("--file", type=Path, metavar="FILE", help=about)
    about = "on a server, with --file: the secrets.json of the cluster that the backup is from"
    parser.add_argument("--secrets", type=Path, metavar="FILE", dest="secrets_file", help=about)
    about = "with --machines: the machines that become servers"
    parser.add_argument("--servers", metavar="NAME,…", default="", help=about)
    about = "with --machines: the release file to install"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "with --machines: continue even if the cluster does not close its own ports"
    parser.add_argument("--open", action="store_true", dest="may_be_open", help=about)
    parser.add_argument(
        "--plan", action="store_true", help="show what would be restored, without changing anything"
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--list", action="store_true", help="list all backups instead of restoring")
    parser.add_argument("--json", action="store_true", help="print that list as JSON")
    about = "with --as: back up the original volumes first, and restore those backups"
    parser.add_argument("--backup-first", action="store_true", help=about)
    add_relay_options(parser)
    about = "with --rehearse: start all services, and let them reach other machines"
    parser.add_argument("--no-isolation", action="store_true", help=about)
    about = "copy the volumes' backups into DIR on this computer, instead of restoring them"
    parser.add_argument("--download", type=Path, metavar="DIR", help=about)
    about = "with --download: copy only this file or directory of the volume"
    parser.add_argument("--path", type=_path_in_volume, default="", help=about)
    parser.set_defaults(only_reads=_only_reads)


def _path_in_volume(text: str) -> str:
    names = [name for name in text.split("/") if name not in ("", ".")]
    if ".." in names:
        raise argparse.ArgumentTypeError("give the path from the top of the volume, without ..")
    return "/".join(names)


def _only_reads(arguments: argparse.Namespace) -> bool:
    if arguments.download:  # only the receiver has files to remove if it is interrupted
        return bool(arguments.called)
    word = arguments.directory
    has_subject = arguments.what or (word and not is_cluster_directory(Path(word)))
    return bool(arguments.list or arguments.json or not (has_subject or arguments.machines))


def run(arguments: argparse.Namespace) -> int:
    """Return the exit code; raises UsageError, RefusedError and HostError."""
    from nodeagent.shared.backups.choice import Selection

    selection = Selection.parse(arguments.at, arguments.sources or ())
    if not arguments.rehearse:
        refuse_options({"--no-isolation": arguments.no_isolation}, "needs --rehearse")
    _check_download(arguments)
    word = arguments.directory
    is_here = arguments.called or not (word and is_cluster_directory(Path(word)))
    if is_here and not is_node():
        if word:
            raise not_a_cluster_error(Path(word))
        raise UsageError("this machine is not a node: specify the cluster directory")
    if not (is_here and arguments.file):
        refuse_options({"--secrets": arguments.secrets_file}, "works only on a server, with --file")
    if arguments.machines is not None and not is_here:
        return _restore_cluster(arguments, selection)
    options = {"--rehearse": arguments.rehearse, "--servers": arguments.servers}
    options |= {"--program": arguments.program}
    refuse_options(options | {"--open": arguments.may_be_open}, "needs --machines")
    refuse_options({"--machines": arguments.machines}, "needs the cluster directory")
    return _run_here(arguments, selection) if is_here else _relay(arguments, selection)


def _check_download(arguments: argparse.Namespace) -> None:
    if not arguments.download:
        refuse_options({"--path": arguments.path}, "needs --download")
        return
    options = _options_for_one_subject(arguments) | {"--keep": (), "--machines": arguments.machines}
    options |= {"--list": arguments.list, "--json": arguments.json}
    refuse_options(options, "cannot be combined with --download")
    if not arguments.called and os.path.isfile(arguments.download):
        raise UsageError(f"--download needs a directory, and {arguments.download} is a file")


def _options_for_one_subject(arguments: argparse.Namespace) -> dict[str, Any]:
    options = {"--node": arguments.node, "--as": arguments.new_name}
    options |= {"--backup-first": arguments.backup_first}
    return options | {"--keep": arguments.keep, "--empty": arguments.empty}


def parse_subject(text: str) -> tuple[str, str]:
    """Return the kind, or "", and the name in WHAT; raises UsageError."""
    kind, slash, name = text.partition("/")
    if not slash:
        return "", text
    if kind not in KINDS or not name:
        raise UsageError(
            f"{text} is not a valid KIND/NAME, such as secret/db; the kinds: {', '.join(KINDS)}"
        )
    return kind, (data_name(name) or name) if kind == "volume" else name


def _check_subject(arguments: argparse.Namespace, what: str, selection: Selection) -> None:
    kind, _ = parse_subject(what)
    if not what or kind in ("secret", "config", "network"):
        reason = "needs a service, a stack or volume/NAME"
        refuse_options({"--download": arguments.download}, reason)
    choosing = {"--at": selection.at, "--from": selection.sources, "--plan": arguments.plan}
    if not what or arguments.list or arguments.json:
        refuse_options(choosing | _options_for_one_subject(arguments), "does not apply to the list")
    if kind in ("secret", "config", "network"):
        options = _options_for_one_subject(arguments) | {"--as": ""}
        refuse_options(options | {"--list": arguments.list or arguments.json}, "is for volumes")
    if arguments.file:
        _check_file_option(arguments, kind, selection)
    if arguments.backup_first:
        refuse_options({"--at": selection.at}, "cannot be combined with --backup-first")
        refuse_options({"--backup-first": not arguments.new_name}, "needs --as")
    if arguments.empty:
        options = _options_for_one_subject(arguments) | {"--empty": False}
        refuse_options(options, "cannot be combined with --empty, which restores no volumes")


def _check_file_option(arguments: argparse.Namespace, kind: str, selection: Selection) -> None:
    """Raise UsageError wherever --file, or an option beside it, would have no effect."""
    from nodeagent.shared.backups.contents import OBJECT_KINDS

    if kind not in OBJECT_KINDS:
        raise UsageError(
            "--file needs --machines, or KIND/NAME such as secret/db; the kinds in a cluster "
            f"backup: {', '.join(OBJECT_KINDS)}"
        )
    options: dict[str, Any] = {"--list": arguments.list, "--json": arguments.json}
    options |= {"--download": arguments.download}
    if kind == "service":  # --at and --from choose the backups of its volumes
        options |= {"--as": arguments.new_name}
    else:
        options |= {"--at": selection.at, "--from": selection.sources}
    refuse_options(options, "cannot be combined with --file")


def _relay(arguments: argparse.Namespace, selection: Selection) -> int:
    _check_subject(arguments, arguments.what, selection)
    words = selection.words
    options = {"--node": arguments.node, "--as": arguments.new_name}
    options |= {"--download": arguments.download, "--path": arguments.path}
    for option, value in options.items():
        words += [f"{option}={value}"] if value else []
    words += [f"--keep={name}" for name in arguments.keep or ()]
    words += [f"--{flag}" for flag in ("empty", "plan", "list", "json") if getattr(arguments, flag)]
    words += ["--backup-first"] * arguments.backup_first
    if arguments.file:
        from nodeagent.laptop.backup import listed_name

        name = listed_name(open_cluster(Path(arguments.directory)), arguments.file)
        words.append(f"--file={paths.BACKUPS / name}")
    words += [arguments.what] if arguments.what else []
    if arguments.download:
        from nodeagent.laptop.relay import download_sender

        return _receive(download_sender(open_cluster(Path(arguments.directory)), words), arguments)
    return relay_to_server(arguments, "restore", words)


def _receive(sender: Callable[[BinaryIO], int], arguments: argparse.Namespace) -> int:
    from nodeagent.laptop.ignore_files import keep_out
    from nodeagent.laptop.ignore_patterns import Wildcard
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.volumes.download_stream import INCOMPLETE_PREFIX, receive

    directory: Path = arguments.download

    def ignore(names: Iterable[str]) -> None:
        incomplete = Wildcard(directory, f"{INCOMPLETE_PREFIX}*")
        private = [directory / name for name in names]
        keep_out(LocalFiles(), "the download", [*private, incomplete], say)

    return receive(sender, directory, say, is_plan=arguments.plan, before_writing=ignore)


def _run_here(arguments: argparse.Namespace, selection: Selection) -> int:
    from nodeagent.agent.operations.restore import restore
    from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
    from nodeagent.commands.backup import local_backup_job
    from nodeagent.shared.backups import restore_advice

    local = local_backup_job("restore")
    directory = arguments.called or restore_advice.directory_name(local.spec)
    words = [word for word in (arguments.directory, arguments.what) if word]
    if not arguments.called and words[:1] == [directory]:  # suggested commands include it
        del words[0]
    if len(words) > 1:
        raise UsageError(f"this is cluster {directory}, and {words[0]} is not a cluster directory")
    what = "".join(words)
    _check_subject(arguments, what, selection)
    request = RestoreRequest(
        *parse_subject(what),
        directory,
        selection,
        arguments.node.lower(),
        arguments.new_name,
        tuple(arguments.keep or ()),
        arguments.empty,
        arguments.plan,
        arguments.backup_first,
        str(arguments.download or ""),
        arguments.path,
    )
    if not what or arguments.list or arguments.json:
        _print_list(restore.read_all(local.spec, local.host, request), arguments, directory)
        return Exit.OK
    given = _open_given_backup(arguments, request, local.host) if arguments.file else None
    operation = restore.RestoreOperation(
        local.spec, local.host, local.tools, request, say, question_for(arguments), given
    ).with_full_name()
    if arguments.download and arguments.called:
        return operation.download(sys.stdout.buffer)
    if arguments.download:
        return _receive(operation.download, arguments)
    end_with_relay(arguments)
    operation.run()
    return Exit.OK


def _open_given_backup(
    arguments: argparse.Namespace, request: RestoreRequest, host: Host
) -> Backup:
    """Decrypt the backup of --file; raises RefusedError for a service that it would not replace."""
    from nodeagent.commands.backup import backup_path, open_backup

    name = request.name
    if request.kind == "service" and name in {each.name for each in host.engine.swarm_services()}:
        raise RefusedError(
            f"the Swarm has a service {name}: remove it first, if it is to be replaced. To "
            "restore only its volumes, leave out --file"
        )
    return open_backup(backup_path(arguments.file), arguments.secrets_file)


def _print_list(stored: StoredBackups, arguments: argparse.Namespace, directory: str) -> None:
    from nodeagent.shared.reports import restore_list

    if arguments.json:
        print(restore_list.as_json(stored))
        return
    for line in restore_list.lines(
        stored, shell_command("nodeagent", "restore", directory), is_short=not arguments.list
    ):
        say(line)


def _restore_cluster(arguments: argparse.Namespace, selection: Selection) -> int:
    from nodeagent.commands.bootstrap import make_bootstrap, read_request
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.laptop.restore import ClusterRestore
    from nodeagent.machine.backup.tools import LocalBackupTools
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.shared.backups.restore_advice import REHEARSAL_DIRECTORY

    options = _options_for_one_subject(arguments) | {arguments.what: arguments.what}
    refuse_options(options, "cannot be combined with --machines, which restores everything")
    directory = ClusterDirectory(Path(arguments.directory), LocalFiles())
    request = read_request(arguments, directory, directory.cluster_name(), is_restore=True)
    bootstrap, command = make_bootstrap(directory.path), _command_line(arguments, directory.path)
    restore = ClusterRestore(
        directory, bootstrap, request, LocalBackupTools(), command, file=arguments.file
    )
    if arguments.list or arguments.json:
        restore = replace(restore, bootstrap=make_bootstrap(directory.path, say_on_stderr))
        _print_list(restore.read_all(), arguments, str(directory.path))
        return Exit.OK
    if arguments.rehearse:
        rehearsal = make_bootstrap(directory.path / REHEARSAL_DIRECTORY)
        restore = replace(restore, bootstrap=rehearsal, command=[*restore.command, "--rehearse"])
    if arguments.no_isolation:
        restore = replace(restore, is_isolated=False, command=[*restore.command, "--no-isolation"])
    ask = partial(confirm, is_confirmed=arguments.yes)
    return replace(restore, selection=selection, confirm=ask).run()


def _command_line(arguments: argparse.Namespace, directory: Path) -> list[str]:
    """Return the words that repeat this restore of a cluster, without its choice of backups."""
    values = {"--machines": arguments.machines, "--file": arguments.file}
    values |= {"--servers": arguments.servers, "--program": arguments.program}
    command = ["nodeagent", "restore", str(directory)]
    for option, value in values.items():
        command += [option, str(value)] if value else []
    return command + ["--open"] * arguments.may_be_open
