"""Turns what a command has printed on a node into one line that is safe to print."""

from __future__ import annotations

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line
from nodeagent.machine.ssh.login import RemoteResult

MAX_MESSAGE_LENGTH = 600  # of a node's status


def failure_cause(result: RemoteResult) -> str:
    """Return why a command on a node has failed, in one line that is safe to print."""
    return relayed_line(result.last_line[:MAX_MESSAGE_LENGTH])


def relayed_output(line: str, margin: str = "") -> Line:
    """Keep an indented line from being wrapped: half of a command could do harm when pasted."""
    if line.startswith("  "):
        return Fix(margin + line[2:], place=None, form="verbatim")
    return margin + line


def relayed_line(line: str) -> str:
    """Return a line of a node's output, sanitised for printing after the node's name."""
    return one_line(line).removeprefix("nodeagent: ")
