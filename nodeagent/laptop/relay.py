"""Runs a single-node command on a cluster's machines, and passes on its output and exit code."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import IO

from nodeagent.core import paths, wrap_text
from nodeagent.core.errors import Exit, HostError, UsageError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    describe_error,
    may_have_begun,
    run_command,
)
from nodeagent.machine.process.command_output import copy_output, open_input, receive_file

# In both scripts, $1 is the width of this computer's terminal.
RUN_WITH_COLUMNS = f'export COLUMNS="$1"; shift; exec {paths.LAUNCHER} "$@"'
# Consul cannot write a snapshot to a pipe. Its file is in its container, if it runs in one.
PRINT_SNAPSHOT = f"""shift; there="docker -H unix://{paths.SYSTEM_ENGINE_SOCKET} exec consul"
$there true 2>/dev/null || there=
directory=$($there mktemp -d) || exit
trap '$there rm -rf "$directory"' EXIT; trap 'exit 1' HUP INT PIPE TERM
{paths.LAUNCHER} "$@" "$directory/snapshot" >/dev/null && $there cat "$directory/snapshot"
"""


def _print_output(data: bytes) -> None:
    """Write to standard output; control characters are removed only for a terminal."""
    if sys.stdout.isatty():
        sys.stdout.write(data.decode("utf-8", "replace"))
    else:
        sys.stdout.buffer.write(data)
    sys.stdout.flush()


def run_on(
    cluster: RemoteCluster,
    machine: Target,
    words: Sequence[str],
    stdin: IO[bytes] | None = None,
    *,
    script: str = RUN_WITH_COLUMNS,
    write: Callable[[bytes], object] = _print_output,
) -> int:
    """Stream the command's output, and return its exit code; raises HostError.

    The output goes through this process, because ssh's exit code does not show a failed write.
    """
    arguments = (script, str(wrap_text.columns()), *words)
    attach = partial(cluster.shell.attach, machine.ssh, *arguments, stdin=stdin)
    try:
        return copy_output(lambda output: attach(output=output), write)
    except HostError as error:
        raise may_have_begun(machine, words[0], error) from error


def run_on_each(
    cluster: RemoteCluster, machines: Sequence[Target], words: Sequence[str], state: str
) -> int:
    """Print each machine's new state or its error; return 0 only if there was no error."""
    exit_code: int = Exit.OK
    answers = cluster.on_each(lambda machine: run_command(cluster, machine, *words), machines)
    for machine, answer in answers.items():
        if isinstance(answer, HostError):
            cluster.say(describe_error(machine, answer))
            exit_code = answer.exit_code
        else:
            cluster.say(f"{machine.name}: {state}")
    return exit_code


# -- The `consul` command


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
        on_node = cluster.directory.command("ssh", machine.name, "--", "nodeagent", *command)
        raise UsageError(f"{problem}; for files on {machine.name}: {on_node}")
    command[position] = command[position].removesuffix(file) + "/dev/stdin"
    with stdin:
        return run_on(cluster, machine, command, stdin)


def _save_snapshot(cluster: RemoteCluster, machine: Target, words: list[str], file: Path) -> int:
    """Save a snapshot with mode 600, because it contains tokens. The node keeps no copy."""
    exit_code = 0

    def write(output: IO[bytes]) -> None:
        nonlocal exit_code
        exit_code = run_on(cluster, machine, words, script=PRINT_SNAPSHOT, write=output.write)

    if receive_file(file, write, is_intact=lambda _sha256: exit_code == 0):
        cluster.say(f"Saved the snapshot from {machine.name} to {file}")
    return exit_code
