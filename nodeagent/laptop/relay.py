"""Runs a single-node command on a cluster's machines, and passes on its output and exit code."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import IO

from nodeagent.core import paths, wrap_text
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, NotConfirmed
from nodeagent.core.paths import RUN_NODEAGENT
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import (
    NoMachineAnswers,
    RemoteCluster,
    describe_error,
    follow_command,
    may_have_begun,
    run_command,
)
from nodeagent.laptop.status import find_server
from nodeagent.machine.process.command_output import Producer, copy_output
from nodeagent.machine.terminal import CHOICES, can_ask

# $1 is the width of this computer's terminal.
RUN_WITH_COLUMNS = f'export COLUMNS="$1"; shift; exec {paths.LAUNCHER} "$@"'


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
    words = ["restore", f"--directory={cluster.directory.path}", *words]
    return lambda output: cluster.shell.attach(server.ssh, RUN_NODEAGENT, *words, output=output)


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
