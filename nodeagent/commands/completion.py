"""The verb `completion`: print a shell's script for tab completion.

shtab generates the script from the parsers when it is asked for, so it needs no file from a build.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from nodeagent.commands.parser import Parser, add_verb, make_parser
from nodeagent.commands.verbs import PUBLIC_VERBS
from nodeagent.core.errors import Exit

SHELLS = ("bash", "zsh", "fish")
DIRECTORY_METAVARS = ("CLUSTER", "DIR")
INSTRUCTIONS = """

To load it in every shell, add its line to that shell's file:

  ~/.bashrc                    eval "$(nodeagent completion bash)"
  ~/.zshrc, after compinit     eval "$(nodeagent completion zsh)"
  ~/.config/fish/config.fish   nodeagent completion fish | source"""


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "completion", run, example="nodeagent completion bash")
    parser.description = f"{parser.description}{INSTRUCTIONS}"
    parser.add_argument("shell", choices=SHELLS, metavar="SHELL", help="bash, zsh or fish")


def run(arguments: argparse.Namespace) -> int:
    sys.stdout.write(script(arguments.shell))
    return Exit.OK


def script(shell: str) -> str:
    """Return the script for one of SHELLS. It completes verbs, options, choices and paths."""
    import shtab

    parser = make_parser()
    _add_completers(parser)
    return f"{shtab.complete(parser, shell).rstrip()}\n"


def _add_completers(parser: Parser) -> None:
    """Tell shtab which arguments are files, directories or verbs, in this parser and below it."""
    import shtab

    actions: list[Any] = parser._actions  # shtab reads their attribute `complete`
    for action in actions:
        if action.metavar in DIRECTORY_METAVARS:
            action.complete = shtab.DIRECTORY
        elif action.type is Path:
            action.complete = shtab.FILE
        elif action.metavar == "VERB" and action.choices is None:
            action.choices = list(PUBLIC_VERBS)
    for verb_parser in parser.verb_parsers().values():
        _add_completers(verb_parser)
