"""The command `completion`: print a shell's script for tab completion.

shtab generates the script from the parsers on demand, so no file has to be built in advance.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from nodeagent.commands.command_table import PUBLIC_COMMANDS
from nodeagent.commands.parser import Parser, add_command, make_parser
from nodeagent.core.errors import Exit

SHELLS = ("bash", "zsh", "fish")
DIRECTORY_METAVARS = ("CLUSTER", "DIR")
INSTRUCTIONS = """

To enable completion permanently, add one line to your shell's startup file:

  ~/.bashrc                    eval "$(nodeagent completion bash)"
  ~/.zshrc, after compinit     eval "$(nodeagent completion zsh)"
  ~/.config/fish/config.fish   nodeagent completion fish | source"""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "completion", run, example="nodeagent completion bash")
    parser.description = f"{parser.description}{INSTRUCTIONS}"
    parser.add_argument("shell", choices=SHELLS, metavar="SHELL", help="bash, zsh or fish")


def run(arguments: argparse.Namespace) -> int:
    sys.stdout.write(script(arguments.shell))
    return Exit.OK


def script(shell: str) -> str:
    """Return the script for one of SHELLS. It completes commands, options, choices and paths."""
    import shtab

    parser = make_parser()
    _add_completers(parser)
    return f"{shtab.complete(parser, shell).rstrip()}\n"


def _add_completers(parser: Parser) -> None:
    """Tell shtab which arguments are files, directories or commands, recursively."""
    import shtab

    actions: list[Any] = parser._actions  # shtab reads their attribute `complete`
    for action in actions:
        if action.metavar in DIRECTORY_METAVARS:
            action.complete = shtab.DIRECTORY
        elif action.type is Path:
            action.complete = shtab.FILE
        elif action.metavar == "COMMAND" and action.choices is None:
            action.choices = list(PUBLIC_COMMANDS)
    for command_parser in parser.command_parsers.values():
        _add_completers(command_parser)
