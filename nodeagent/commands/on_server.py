"""Relays `restore` and `move` to a server, which then asks the user for confirmation over SSH."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from nodeagent.commands.cluster_argument import open_cluster
from nodeagent.commands.messages import say
from nodeagent.core.errors import Exit
from nodeagent.machine.standard_streams import interruptions
from nodeagent.machine.terminal import CHOICES, confirm, require_yes


def add_relay_options(parser: argparse.ArgumentParser) -> None:
    """Add the hidden options with which the user's computer relays a command to a server.

    `--directory` is the cluster directory as the user typed it, and `--ask` means that the
    user's answer comes over SSH.
    """
    parser.add_argument(
        "--directory", metavar="NAME", default="", dest="called", help=argparse.SUPPRESS
    )
    parser.add_argument("--ask", action="store_true", help=argparse.SUPPRESS)


def relay_to_server(arguments: argparse.Namespace, command: str, words: Sequence[str]) -> int:
    """Run a command on a server of the cluster in `arguments`, and return its exit code."""
    from nodeagent.laptop.relay import run_on_server

    cluster = open_cluster(Path(arguments.directory))
    return run_on_server(cluster, command, words, is_confirmed=arguments.yes)


def question_for(arguments: argparse.Namespace) -> Callable[[str], None]:
    """Return the function that asks the user, and raises RefusedError unless they confirm."""
    return _ask_over_ssh if arguments.ask else partial(confirm, is_confirmed=arguments.yes)


def end_with_relay(arguments: argparse.Namespace) -> None:
    """End a relayed command when the user interrupts it, so that it does not keep its lock."""
    if arguments.called and interruptions.is_active:
        interruptions.watch_output()


def _ask_over_ssh(question: str) -> None:
    """Ask through SSH: the user's terminal is standard input, and shows only whole lines."""
    say(question + CHOICES)
    answer = sys.stdin.readline()
    if not answer:  # the user's computer explains that, with the command as it was typed there
        sys.exit(Exit.BLOCKED)
    require_yes(answer)
