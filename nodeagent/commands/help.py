"""The verbs `help` and `version`, which print the same as `--help` and `--version`."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.parser import (
    add_verb,
    full_help,
    make_parser,
    version_line,
    with_current_verb,
)
from nodeagent.core.errors import Exit


def add_to(verbs: Any) -> None:
    add_verb(verbs, "version", run_version, example="nodeagent version")
    parser = add_verb(verbs, "help", run_help, example="nodeagent help bootstrap")
    about = "a verb, such as push or secrets rotate; left out, list the usual ones"
    parser.add_argument("names", nargs="*", metavar="VERB", help=about)
    parser.add_argument("--all", action="store_true", help="list all verbs, and the exit codes")


def run_version(_arguments: argparse.Namespace) -> int:
    print(version_line())
    return Exit.OK


def run_help(arguments: argparse.Namespace) -> int:
    """Print a verb's help, and ignore the verb's own arguments: `help push demo` works, too."""
    if arguments.all and not arguments.names:
        print(full_help(), end="")
        return Exit.OK
    names = with_current_verb(arguments.names)
    parser = make_parser(names)
    for name in names:
        if not parser.verb_names():
            break
        if name not in parser.verb_parsers():
            parser.error(parser.unknown_verb_message(name))
        parser = parser.verb_parsers()[name]
    parser.print_help()
    return Exit.OK
