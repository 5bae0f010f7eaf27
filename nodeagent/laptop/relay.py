"""Runs a verb for one node on a cluster's machines, and passes on its output and exit code."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import IO

from nodeagent.core import paths, wrap_text
from nodeagent.core.errors import Exit, HostError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster, describe_error, follow_script, run_verb

# $1 is the width of this computer's terminal.
RUN_WITH_COLUMNS = f'export COLUMNS="$1"; shift; exec {paths.LAUNCHER} "$@"'


def run_on(
    cluster: RemoteCluster, machine: Target, words: Sequence[str], stdin: IO[bytes] | None
) -> int:
    """Print the verb's lines as they come, and return its exit code; raises HostError."""
    script = (RUN_WITH_COLUMNS, str(wrap_text.columns()), *words)
    return follow_script(cluster, machine, words[0], script, stdin, partial(print, flush=True))


def run_on_each(
    cluster: RemoteCluster, machines: Sequence[Target], words: Sequence[str], state: str
) -> int:
    """Print each machine's new state or its error; return 0 only if there was no error."""
    exit_code: int = Exit.OK
    answers = cluster.on_each(lambda machine: run_verb(cluster, machine, *words), machines)
    for machine, answer in answers.items():
        if isinstance(answer, HostError):
            cluster.say(describe_error(machine, answer))
            exit_code = answer.exit_code
        else:
            cluster.say(f"{machine.name}: {state}")
    return exit_code
