"""`nodeagent consul CLUSTER`: runs the Consul CLI on a machine, with files from this computer."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import ModesIgnored, UsageError
from nodeagent.laptop.ignore_files import keep_out, with_temporary
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.relay import run_on
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.consul.snapshot_on_node import print_snapshot
from nodeagent.machine.process.command_output import open_input, receive_file
from nodeagent.machine.ssh import remote_node


def run_consul(cluster: RemoteCluster, machine: Target, words: Sequence[str]) -> int:
    """Run `consul` on a machine with files from this computer, and return its exit code.

    A file that Consul reads is sent as its standard input.
    """
    command = ["consul", *words]
    files = {}  # by their position in the command
    if re.match("snapshot [a-z]+ ", " ".join(words)) and not words[-1].startswith("-"):
        if words[1] == "save":
            return _save_snapshot(cluster, machine, command[:-1], Path(words[-1]))
        files[len(words)] = words[-1]
    elif re.match("acl |kv put |kv import ", " ".join(words)):  # these take @FILE
        for position, word in enumerate(command):
            if named := re.fullmatch(r"(?:-[\w-]+=)?@(.+)", word):
                files[position] = named[1]
    if not files:
        return run_on(cluster, machine, command, None if sys.stdin.isatty() else sys.stdin.buffer)
    position, file = files.popitem()
    stdin = None if files else open_input(file)
    if stdin is None:
        problem = "only one file can be sent" if files else f"cannot read {file} on this computer"
        on_node = shell_command(
            "nodeagent", "ssh", cluster.directory.path, machine.name, "--", "nodeagent", *command
        )
        raise UsageError(f"{problem}; for files on {machine.name}:", on_node)
    command[position] = command[position].removesuffix(file) + "/dev/stdin"
    with stdin:
        return run_on(cluster, machine, command, stdin)


def _save_snapshot(cluster: RemoteCluster, machine: Target, words: list[str], file: Path) -> int:
    """Save a snapshot with mode 600, because it contains tokens. The node keeps no copy."""
    if cluster.directory.files.ignores_modes(file):
        raise ModesIgnored(file)
    keep_out(
        cluster.directory.files, file.name, with_temporary(file), cluster.say_aside or cluster.say
    )
    exit_code = 0

    def write(output: IO[bytes]) -> None:
        nonlocal exit_code
        pipe = cluster.shell.node(machine).pipe(print_snapshot, [str(paths.LAUNCHER), *words])
        exit_code = remote_node.copy(pipe, output)

    if receive_file(file, write, is_intact=lambda _sha256: exit_code == 0):
        cluster.say(f"Saved the snapshot from {machine.name} to {file}")
    return exit_code
