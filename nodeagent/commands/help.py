"""The commands `help` and `version`, which print the same as `--help` and `--version`."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.parser import add_command, full_help, make_parser, version_line
from nodeagent.core.errors import Exit


def add_to(commands: Any) -> None:
    add_command(commands, "version", run_version, example="nodeagent version")
    parser = add_command(commands, "help", run_help, example="nodeagent help bootstrap")
    about = "a command, such as push or secrets rotate; omit it to list the common commands"
    parser.add_argument("names", nargs="*", metavar="COMMAND", help=about)
    parser.add_argument("--all", action="store_true", help="list all commands and the exit codes")


def run_version(_arguments: argparse.Namespace) -> int:
    print(version_line())
    return Exit.OK


def run_help(arguments: argparse.Namespace) -> int:
    """Print a command's help. Its own arguments are ignored, so `help push demo` works too."""
    if arguments.all and not arguments.names:
        print(full_help(), end="")
        return Exit.OK
    names = arguments.names
    parser = make_parser(names)
    for name in names:
        if not parser.command_names():
            break
        if name not in parser.command_parsers:
            parser.error(parser.unknown_command_message(name))
        parser = parser.command_parsers[name]
    parser.print_help()
    return Exit.OK
