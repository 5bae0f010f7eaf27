"""Saves a cluster's last backup in its directory, before `uninstall` deletes those on the nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop import backup, ignore_files
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster, run_command
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.status import find_server
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.protocols import Pki
from nodeagent.machine.ssh.remote_programs import file_names
from nodeagent.shared.backups import backup_names, contents


def folder(directory: ClusterDirectory) -> Path:
    return directory.path / "backups"


def save(cluster: RemoteCluster, states: Mapping[Target, NodeState], pki: Pki) -> Path | None:
    """Take a backup if possible, and download the newest intact one; return its path.

    Returns None if the nodes have no backup. Raises RefusedError if they have backups and none can
    be saved, and HostError.
    """
    # Otherwise an earlier run has begun to take the cluster apart.
    if any(each.role == "server" and state.status.is_running for each, state in states.items()):
        _take_backup(cluster)
    names_by_machine = _list_backups(cluster, list(states))
    names = backup_names.backup_names({n for names in names_by_machine.values() for n in names})
    # That earlier run may also have reset the nodes that had the newest backup.
    if saved := _saved_earlier(cluster.directory, pki, names[-1:]):
        return saved
    if not names:
        return None
    _ignore_folder(cluster)
    for name in reversed(names):
        holders = [machine for machine, own in names_by_machine.items() if name in own]
        try:
            path = backup.download(cluster, name, folder(cluster.directory), holders)
            _check(cluster.directory, path, pki)
        except (HostError, RefusedError) as error:
            cluster.say(f"{name} could not be saved: {error}")
        else:
            return path
    raise _refusal(cluster, [machine for machine, own in names_by_machine.items() if own])


def _take_backup(cluster: RemoteCluster) -> None:
    cluster.say("Taking a last backup.")
    try:
        run_command(cluster, find_server(cluster)[0], "backup", "--now")
    except HostError as error:
        cluster.say(f"That has failed, so the newest existing backup is saved: {error}")


def _list_backups(cluster: RemoteCluster, machines: Sequence[Target]) -> dict[Target, list[str]]:
    """List the files, which needs no Consul. Only well-formed names count: they become paths."""

    def list_on(machine: Target) -> list[str]:
        names = cluster.shell.node(machine).call(file_names, str(paths.BACKUPS))
        return backup_names.backup_names(names)

    names_by_machine = {}
    for machine, answer in cluster.on_each(list_on, machines).items():
        if isinstance(answer, HostError):
            raise answer
        names_by_machine[machine] = answer
    return names_by_machine


def _saved_earlier(directory: ClusterDirectory, pki: Pki, newest: Sequence[str]) -> Path | None:
    """Return the directory's newest backup, if it is intact and not older than `newest`."""
    saved = directory.files.names(folder(directory))
    for name in backup_names.backup_names({*saved, *newest})[-1:]:
        if name in saved:
            with contextlib.suppress(HostError, RefusedError):
                _check(directory, folder(directory) / name, pki)
                return folder(directory) / name
    return None


def _ignore_folder(cluster: RemoteCluster) -> None:
    directory = cluster.directory
    files, own = directory.files, [folder(directory)]
    changed = ignore_files.keep_out_of_git(files, own, directory.path)
    with contextlib.suppress(HostError):  # the user may not own the directories above
        changed += ignore_files.keep_out_of_images(files, own, directory.path)
    ignore_files.report("the cluster's backup", changed, cluster.say)


def _check(directory: ClusterDirectory, path: Path, pki: Pki) -> None:
    """Raise unless the copy is intact, and the directory's key, if it has one, decrypts it."""
    tools = LocalBackupTools()
    if not path.name.endswith(backup_names.name_suffix(tools.digest(path))):
        raise RefusedError(f"{path} has the wrong SHA-256")
    if directory.has_security_off():
        contents.read(tools, path, contents.encryption_key(None, pki))
    elif keys := renewal.read(directory, pki):
        contents.read(tools, path, contents.encryption_key(keys, pki))


def _refusal(cluster: RemoteCluster, holders: Sequence[Target]) -> RefusedError:
    ssh = partial(shell_command, "nodeagent", "ssh", cluster.directory.path)
    lines: list[Line] = [
        f"nothing was removed, because no backup could be saved in {folder(cluster.directory)}.",
        "Fix the cause above, and run this again. If all backups are damaged, first delete them:",
        *(Fix(ssh(each.name, "--", "rm", "-r", paths.BACKUPS)) for each in holders),
    ]
    return RefusedError(lines)
