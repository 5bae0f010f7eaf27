"""The argument CLUSTER: the cluster directory, which makes a command work over SSH."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import UsageError

if TYPE_CHECKING:
    from nodeagent.commands.parser import Parser
    from nodeagent.laptop.ssh.cluster import RemoteCluster


#: Any one identifies the directory.
CLUSTER_FILES = (paths.MACHINES_NAME, "cluster.yaml", "secrets.json")
CLUSTER_VARIABLE = "NODEAGENT_CLUSTER"

# The login and the role in a row of machines.txt as nodeagent writes it. They only tell where to
# log in early, because loading the real parser takes as long as starting Python on a node.
_TABLE_ROW = re.compile(r"(?m)^\w\S* +(\w[\w.@:\[\]-]*) +\S+ +(server|worker)$")
#: A `first_read` for the commands that ask which nodes there are.
READ_CLUSTER_STATUS = ("status", "--cluster", "--json")


def add_cluster_argument(parser: argparse.ArgumentParser, *, is_optional: bool = False) -> None:
    """Add CLUSTER, as `directory`. If it is optional and omitted, the command runs locally."""
    about = "the cluster directory, created by bootstrap or adopt"
    if is_optional:
        about = "the cluster directory, to work over SSH; omit it on a node"
    nargs = "?" if is_optional else None
    parser.add_argument("directory", type=Path, metavar="CLUSTER", nargs=nargs, help=about)


def add_found_cluster_argument(
    parser: Parser,
    on_node: str = "",
    *,
    kind: Callable[[str], object] = Path,
    unless: Collection[str] = (),
) -> None:
    """Add a CLUSTER that command_line.py fills in, `unless` one of these options is given.

    `on_node` ends its help.
    """
    about = f"the cluster directory (default: ${CLUSTER_VARIABLE}, or the only one here)"
    about += f"; {on_node}" if on_node else ""
    parser.add_argument("directory", type=kind, metavar="CLUSTER", nargs="?", help=about)
    parser.allows_options_between_positionals = True
    parser.finds_cluster = lambda _operands, options: not any(each in options for each in unless)


def find_cluster() -> Path:
    """Return the cluster directory of a command line that names none.

    That is $NODEAGENT_CLUSTER, or else the only one in the working directory. Raises UsageError if
    there are several or none, and on a node, where a command never looks for one.
    """
    if is_node():
        raise UsageError("on a node, specify the cluster directory as the first argument")
    if named := os.environ.get(CLUSTER_VARIABLE):
        if not is_cluster_directory(Path(named)):
            raise UsageError(
                f"{CLUSTER_VARIABLE} is {named}, which is not a cluster directory: correct or "
                "unset it"
            )
        return Path(named)
    found = clusters_here()
    if len(found) == 1:
        return found[0]
    problem = "there is no cluster directory here"
    if found:
        problem = f"there are {len(found)} cluster directories here ({', '.join(map(str, found))})"
    raise UsageError(f"{problem}: specify one as the first argument, or set {CLUSTER_VARIABLE}")


def clusters_here() -> list[Path]:
    """Return the cluster directories among the working directory and its subdirectories."""
    try:
        with os.scandir() as entries:
            names = sorted(each.name for each in entries if not each.is_file(follow_symlinks=False))
    except OSError:
        return []
    by_real_path: dict[str, Path] = {}
    for name in sorted((".", *names), key=os.path.islink):  # a link is not a second cluster
        if is_complete_cluster(Path(name)):
            by_real_path.setdefault(os.path.realpath(name), Path(name))
    return list(by_real_path.values())


def is_complete_cluster(path: Path) -> bool:
    """Whether it has both files that `bootstrap` writes; an application may well have one."""
    return all(os.path.isfile(path / name) for name in (paths.MACHINES_NAME, "cluster.yaml"))


def open_cluster(
    path: Path,
    first_read: Sequence[str] = (),
    *,
    needs_all: bool = False,
    may_ask_nodes: bool = False,
) -> RemoteCluster:
    """Return the cluster of this directory; raises UsageError if it lists no machines.

    The login to its first server begins at once, so call this before importing other modules.
    If the command `needs_all` machines, the first ones are logged in to as well. With
    `may_ask_nodes`, Python starts on those to which a connection is still open. `first_read` is a
    command of nodeagent for `SshClient.prepare`.
    """
    from nodeagent.laptop.ssh.identity_on_node import identity
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.ssh.calls import Call
    from nodeagent.machine.ssh.client import MAX_EARLY_LOGINS, SshClient

    if not path.is_dir():
        raise UsageError(f"there is no directory {path}: specify the one that bootstrap created")
    client = SshClient(path / paths.KNOWN_HOSTS_NAME)
    rows = _TABLE_ROW.findall(LocalFiles().read(path / paths.MACHINES_NAME) or "")
    first_server = next((login for login, role in rows if role == "server"), None)
    if first_server:
        client.prepare(first_server, Call.of(identity), *first_read)  # most commands ask it first
    for login, _ in rows[:MAX_EARLY_LOGINS] if needs_all or may_ask_nodes else ():
        if login != first_server:
            client.prepare(login, Call.of(identity) if needs_all else None)

    from nodeagent.commands.messages import say, say_on_stderr
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.laptop.ssh.cluster import RemoteCluster
    from nodeagent.machine.clock import SystemClock

    directory = ClusterDirectory(path, LocalFiles())
    machines = directory.machines()
    if not machines:
        raise UsageError(
            f"{path} has no list of machines; this adds the list, without changing running nodes:",
            shell_command("nodeagent", "bootstrap", directory.path, "MACHINES"),
        )
    return RemoteCluster(directory, machines, client, SystemClock(), say, say_on_stderr)


def add_node_option(parser: argparse.ArgumentParser, about: str) -> None:
    parser.add_argument("--node", metavar="NAME", help=f"with CLUSTER: {about}")


def check_node_option(arguments: argparse.Namespace) -> None:
    """Raise UsageError for `--node` without a cluster directory, or with `--cluster`."""
    if arguments.node is None:
        return
    if arguments.directory is None:
        command = shell_command(
            "nodeagent", *arguments.command_name.split(), "CLUSTER", "--node", arguments.node
        )
        raise UsageError("--node needs the cluster directory:", command)
    if getattr(arguments, "cluster", False):
        raise UsageError("--node is for one node, and --cluster for all: drop one")


def refuse_options(values: Mapping[str, object], reason: str) -> None:
    """Raise UsageError if one of these options has a value; `reason` follows its name."""
    for option, value in values.items():
        if value:
            raise UsageError(f"{option} {reason}")


def is_cluster_directory(path: Path) -> bool:
    return any(os.path.exists(path / name) for name in CLUSTER_FILES)


def names_cluster(word: str) -> bool:
    """Whether a first argument is meant as a cluster directory, and not as a stack or a service.

    No name is empty, as an unset variable is, or begins like a path. A directory with only a
    secrets.json or a cluster.yaml may be a service's source, and no command could log in with it.
    """
    return word[:1] in ("", ".", "/") or os.path.exists(os.path.join(word, paths.MACHINES_NAME))


def is_node() -> bool:
    """Whether nodeagent is installed on this machine, as opposed to the user's computer."""
    return os.path.isdir(paths.SPEC.parent)


def not_a_cluster_error(path: Path) -> UsageError:
    """Return the error for a single word that can only have been meant as a cluster directory."""
    problem = f"there is no directory {path}"
    if os.path.isdir(path):
        problem = f"{path} has none of {', '.join(CLUSTER_FILES)}"
    return UsageError(f"{problem}, and this machine is not a node: specify the cluster directory")
