"""Lists a cluster's backups from your computer, and downloads one."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO

from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.ignore_files import keep_out
from nodeagent.laptop.ignore_patterns import Wildcard
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    NoMachineAnswers,
    RemoteCluster,
    RemoteCommandFailed,
    describe_error,
    first_answer,
    query_json,
    servers_first,
    stream_program,
)
from nodeagent.laptop.status import find_server
from nodeagent.machine.linux.files import TEMPORARY_FILES
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.process.command_output import receive_file
from nodeagent.machine.ssh.remote_programs import file_size
from nodeagent.shared.backups import backup_names
from nodeagent.shared.reports.backup_list import BackupListing


def run(cluster: RemoteCluster, name: str, directory: Path) -> None:
    """Download a backup, by default the newest, and print its path and which key decrypts it."""
    path = download(cluster, name or newest_name(cluster), directory, cluster.machines)
    print(path, flush=True)
    (cluster.say_aside or cluster.say)(renewal.describe_for_backup(cluster.directory, LocalPki()))


def read_listing(cluster: RemoteCluster) -> tuple[Target, BackupListing]:
    """Return the machine that was asked, and its list of backups.

    A server whose Consul answers is preferred. If there is none, any machine lists its own files.
    """
    try:
        machines = [find_server(cluster)[0]]
    except NoMachineAnswers:
        machines = servers_first(cluster.machines)
    parse = partial(json_records.from_json, BackupListing)
    return first_answer(partial(query_json, cluster, words=("backup",), parse=parse), machines)


def read_listing_if_possible(cluster: RemoteCluster) -> BackupListing | None:
    """Return the list; None if no machine answers."""
    try:
        return read_listing(cluster)[1]
    except HostError:
        return None


def listed_name(cluster: RemoteCluster, file: Path) -> str:
    """Return the name of a backup on the nodes; raises UsageError if `file` is not such a name."""
    if backup_names.taken_at(file.name) is None or file.parent not in (Path(), paths.BACKUPS):
        backup = shell_command("nodeagent", "backup", cluster.directory.path)
        raise UsageError(
            f"{file} is not a name that `{backup}` lists; to open a file "
            "on this computer, leave out the cluster's directory and give --secrets"
        )
    return file.name


def newest_name(cluster: RemoteCluster) -> str:
    """Return the name of the newest backup; raises RefusedError if there is none."""
    machine, listing = read_listing(cluster)
    # A name becomes a path on this computer, so only well-formed ones count.
    names = backup_names.backup_names([backup.name for backup in listing.backups])
    if not names:
        command = shell_command("nodeagent", "backup", cluster.directory.path, "--now")
        raise RefusedError(f"{machine.name} knows of no backup: take one with", command)
    return names[-1]


def download(
    cluster: RemoteCluster, name: str, directory: Path, machines: Sequence[Target]
) -> Path:
    """Copy a backup into a directory, from any of `machines` with an intact copy; return its path.

    The end of a backup's name is the start of its SHA-256. Raises NoMachineAnswers.
    """
    target = directory / name
    private = [Wildcard(directory, "*.backup"), Wildcard(directory, TEMPORARY_FILES)]
    keep_out(cluster.directory.files, "the backup", private, cluster.say_aside or cluster.say)
    source = str(paths.BACKUPS / name)
    failures: dict[Target, HostError] = {}

    def check_has_copy(machine: Target) -> None:
        if machine in failures:
            raise failures[machine]
        if not cluster.shell.node(machine).call(file_size, source):
            raise RemoteCommandFailed(machine, f"there is no {name}")

    def write_copy(machine: Target, output: BinaryIO) -> None:
        try:
            exit_code = stream_program(cluster, machine, ("cat", source), output)
        except HostError as error:
            failures[machine] = error
            return
        if exit_code != 0:
            failures[machine] = RemoteCommandFailed(machine, "the copy broke off")

    def is_intact(sha256: str) -> bool:
        return name.endswith(backup_names.name_suffix(sha256))

    while True:
        machine, _ = first_answer(check_has_copy, servers_first(machines))
        if receive_file(target, partial(write_copy, machine), is_intact):
            return target
        failures.setdefault(machine, RemoteCommandFailed(machine, "its copy has the wrong SHA-256"))
        cluster.say(describe_error(machine, failures[machine]))
