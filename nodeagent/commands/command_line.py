"""Adds what people may leave out of a command line: the cluster directory, and `--` for `exec`.

This happens before the line is parsed. So a command always receives its cluster as the first
argument, and advice that repeats the line names that cluster.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from nodeagent.commands.cluster_argument import (
    CLUSTER_VARIABLE,
    clusters_here,
    find_cluster,
    is_node,
    names_cluster,
)
from nodeagent.commands.command_table import CHANGING_COMMANDS, COMMANDS
from nodeagent.commands.parser import Parser
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import UsageError


def complete_command_line(main_parser: Parser, argv: Sequence[str]) -> list[str]:
    """Return the whole command line; raises UsageError, also for a command of Compose."""
    start = next((at + 1 for at, word in enumerate(argv) if not word.startswith("-")), 0)
    if not start or not {"-h", "--help", "--version"}.isdisjoint(argv[:start]):
        return list(argv)
    name, words = argv[start - 1], list(argv[start:])
    parser = main_parser.command_parsers.get(name)
    if parser is None or (name == "run" and parser.scan(words)[0]):  # the agent takes no operands
        from nodeagent.commands.compose_commands import refuse_compose_command

        refuse_compose_command(name, words)
    if parser is None or parser.finds_cluster is None:
        return list(argv)
    if parser.takes_remote_command:
        words = _with_separator(parser, words)
    cluster = _omitted_cluster(name, parser, words)
    if cluster and name in CHANGING_COMMANDS:  # a forgotten variable may have chosen it
        from nodeagent.commands.messages import say_on_stderr

        say_on_stderr(f"Using the cluster {cluster[0]}.")
    return [*argv[:start], *cluster, *words]


def _with_separator(parser: Parser, words: list[str]) -> list[str]:
    """Put `--` before the first operand after the service, where Docker's command begins."""
    end = words.index("--") if "--" in words else len(words)
    positions, _ = parser.scan(words[:end])
    if not positions or (len(positions) == 2 and end < len(words)):  # CLUSTER SERVICE --
        return words
    own_count = 2 if is_node() or names_cluster(words[positions[0]]) else 1
    if len(positions) <= own_count:
        return words
    return [*words[: positions[own_count]], "--", *words[positions[own_count] :]]


def _omitted_cluster(name: str, parser: Parser, words: Sequence[str]) -> list[str]:
    """Return the cluster directory to insert, if any.

    If there are as many operands as the command takes, the first is the cluster whatever it is. So
    a mistyped name is an error, and is never replaced with the cluster that would be found.
    """
    positions, options = parser.scan(words)
    operands = [words[at] for at in positions]
    required = parser.required_operands
    if len(operands) < len(required) or not options.isdisjoint(["-h", "--help"]):
        return []  # argparse answers
    works_without_cluster = COMMANDS[name].takes_cluster
    if operands and (len(operands) >= parser.max_operands or names_cluster(operands[0])):
        if len(operands) == len(required):
            command = shell_command("nodeagent", name, *operands)
            problem = f"{operands[0]} is taken as the cluster directory, so an argument is missing:"
            raise UsageError(problem, f"{command} {required[-1]}")
        return []
    if is_node() or os.path.exists(paths.LAUNCHER):
        if works_without_cluster or len(operands) > len(required):
            return []
    elif parser.finds_cluster and not parser.finds_cluster(operands, options):
        return []
    elif works_without_cluster and not operands and not _is_any_cluster_known():
        return []  # a script may be waiting for this machine to become a node
    return [str(find_cluster())]


def _is_any_cluster_known() -> bool:
    return bool(os.environ.get(CLUSTER_VARIABLE) or clusters_here())
