"""The verb `explain-failures`, which the agent runs (agent/features/service_failures/)."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit, HostError

LIMIT_S = 25  # the agent waits for 30 s


def add_to(verbs: Any) -> None:
    add_verb(verbs, "explain-failures", run, example="nodeagent explain-failures")


def run(_arguments: argparse.Namespace) -> int:
    """Read the Swarm's state from standard input, and print the reason codes of its failures.

    Workers have written a part of the input, so it is read without root's privileges.
    """
    from nodeagent.diagnose.service_failures.record_for_workers import answer
    from nodeagent.machine.process.privileges import become_nobody

    become_nobody(LIMIT_S)
    try:
        print(answer(sys.stdin.read()))
    except ValueError as error:
        raise HostError("read", "the Swarm's state", error) from error
    return Exit.OK
