"""Runs a single-node command on a cluster's machines, and passes on its output and exit code."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import IO

from nodeagent.core import paths, wrap_text
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, NotConfirmed
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    NoMachineAnswers,
    RemoteCluster,
    describe_error,
    follow_command,
    may_have_begun,
    run_command,
    stream_program,
)
from nodeagent.laptop.status import find_server
from nodeagent.machine.process.command_output import Producer, copy_output
from nodeagent.machine.terminal import CHOICES, can_ask


def _print_output(data: bytes) -> None:
    """Write to standard output; control characters are removed only for a terminal."""
    if sys.stdout.isatty():
        sys.stdout.write(data.decode("utf-8", "replace"))
    else:
        sys.stdout.buffer.write(data)
    sys.stdout.flush()


def run_on(
    cluster: RemoteCluster, machine: Target, words: Sequence[str], stdin: IO[bytes] | None = None
) -> int:
    """Stream the command's output, and return its exit code; raises HostError."""
    command = ("env", f"COLUMNS={wrap_text.columns()}", str(paths.LAUNCHER), *words)
    producer = partial(stream_program, cluster, machine, command, stdin=stdin)
    try:
        return copy_output(producer, _print_output)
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


def run_on_server(
    cluster: RemoteCluster, subcommand: str, words: Sequence[str], *, is_confirmed: bool
) -> int:
    """Run `restore` or `move` on a server, and return its exit code.

    The server always gets either `--yes` or `--ask`, because 0.7.0 would go ahead without both.
    Raises NotConfirmed if it asks, and there is no terminal here.
    """
    server = _find_server(cluster)
    options = [f"--directory={cluster.directory.path}", "--yes" if is_confirmed else "--ask"]
    follow = partial(follow_command, cluster, server, subcommand, *options, *words)
    if is_confirmed:
        return follow()
    if can_ask():
        return follow(stdin=sys.stdin.buffer)
    has_asked = False

    def note_question(line: str) -> str:
        nonlocal has_asked
        has_asked = line.endswith(CHOICES)
        return line.removesuffix(CHOICES)

    exit_code = follow(reword=note_question)
    if has_asked and exit_code == Exit.BLOCKED:
        raise NotConfirmed
    return exit_code


def download_sender(cluster: RemoteCluster, words: Sequence[str]) -> Producer:
    """Return a command that writes the stream of `restore --download` from a server."""
    server = _find_server(cluster)
    command = (str(paths.LAUNCHER), "restore", f"--directory={cluster.directory.path}", *words)
    return partial(stream_program, cluster, server, command)


def _find_server(cluster: RemoteCluster) -> Target:
    try:
        return find_server(cluster)[0]
    except NoMachineAnswers as error:
        command = shell_command(
            "nodeagent", "restore", cluster.directory.path, "--machines", "FILE"
        )
        advice = advise("If all are lost, list new machines in a file, and run:", command)
        error.advice = error.advice.indented(advice)
        raise
