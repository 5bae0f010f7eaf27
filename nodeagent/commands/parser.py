"""The command-line parser, `add_command`, and the text of `nodeagent --help`."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from typing import Any, NoReturn

from nodeagent import __build__, __version__
from nodeagent.commands.command_table import (
    COMMANDS,
    EVERYDAY_COMMANDS,
    GROUPS,
    INTERNAL_COMMANDS,
    OCCASIONAL_COMMANDS,
    PUBLIC_COMMANDS,
)

USAGE = "nodeagent [-v] COMMAND ..."
SUMMARY = "Creates and manages a Docker Swarm cluster, with Consul, on Linux machines."
INTRODUCTION = """\
Start with `nodeagent bootstrap demo machines.txt`. It creates the cluster
directory demo/, which the other commands take, as in `nodeagent status demo`."""
MORE_HELP = "Use `nodeagent help COMMAND` for options, and `help --all` for all commands."
#: Added to the help of a command that commands/relay.py runs; {} is where it runs.
RELAY_HELP = """\
If the first argument is a cluster directory, this command runs over SSH
on {}, or on the node selected with --node NAME."""
OPTIONS = """\
options:
  -h, --help     show this help, or a command's options and an example
  -v, --verbose  print debug messages; allowed before or after the command
  --version      show the version of nodeagent"""
EXIT_CODES = """\
    0  success, or ready
    1  a bug in nodeagent
    2  invalid command line
    3  blocked or refused, or a fault was found: you have to act
    4  diagnose has a warning, or backup lists a failure
    5  diagnose found nothing, but could not run every check (e.g. without root)
    6  not ready yet, or an external system failed; retrying may help
   77  needs root
   78  invalid spec or secrets
  130  interrupted by Ctrl-C"""


Run = Callable[[argparse.Namespace], int]  # runs a command and returns its exit code


class Parser(argparse.ArgumentParser):
    """A parser that suggests a correction for a mistake.

    As with argparse, a mistake ends the program with exit code 2.
    """

    # argparse fills all optional positionals at the first one, and would reject the NODE in
    # `drain demo --back NODE`.
    allows_options_between_positionals = False
    takes_remote_command = False  # the words after `--` are the argument `command`
    #: If CLUSTER may be left out: whether to look for it, given the operands and the options.
    finds_cluster: Callable[[Sequence[str], Collection[str]], bool] | None = None
    _is_parsing_intermixed = False
    command_parsers: Mapping[str, Parser] = {}  # those of the subcommands, by name

    def add_subparsers(self, **options: Any) -> Any:
        commands = super().add_subparsers(**options)
        self.command_parsers = commands.choices
        return commands

    def command_names(self) -> Sequence[str]:
        """Return the names of the subcommands that people can type."""
        return list(self.command_parsers)

    @property
    def required_operands(self) -> list[str]:
        """The names of the positional arguments that cannot be left out."""
        return [str(e.metavar) for e in self._get_positional_actions() if e.nargs in (None, "+")]

    @property
    def max_operands(self) -> float:
        actions = self._get_positional_actions()
        return float("inf") if any(each.nargs == "+" for each in actions) else len(actions)

    def scan(self, words: Sequence[str]) -> tuple[list[int], set[str]]:
        """Return the positions of the operands, and the options' full names, without any check."""
        positions: list[int] = []
        options: set[str] = set()
        remaining = iter(enumerate(words))
        for position, word in remaining:
            if word == "--":
                positions += [at for at, _ in remaining if not self.takes_remote_command]
            elif word == "-" or _is_operand(word):
                positions.append(position)
            else:
                names, is_value_next = self._options_in(word)
                options.update(names)
                if is_value_next:
                    next(remaining, None)
        return positions, options

    def _options_in(self, word: str) -> tuple[list[str], bool]:
        """Read `--node`, `--no=a` or `-itu`; also return whether the next word is a value."""
        actions = self._option_string_actions
        if word.startswith("--"):
            typed, equals, _ = word.partition("=")
            names = [typed] if typed in actions else [n for n in actions if n.startswith(typed)]
            return names, not equals and any(actions[name].nargs != 0 for name in names)
        names = []
        for count, letter in enumerate(word[1:], start=2):
            names.append(f"-{letter}")
            if names[-1] in actions and actions[names[-1]].nargs != 0:
                return names, count == len(word)
        return names, False

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse a command's arguments, and reject unknown ones, where its options are known."""
        if self._is_parsing_intermixed:  # before 3.13, argparse calls this for each of two passes
            return super().parse_known_args(args, namespace)
        word = next((each for each in args if each not in ("-v", "--verbose")), "-")
        if self.command_names() and _is_operand(word) and word not in self.command_parsers:
            self.error(self.unknown_command_message(word))  # argparse would list all commands
        command: list[str] = []
        if self.takes_remote_command and "--" in args:
            args, command = args[: args.index("--")], args[args.index("--") + 1 :]
        if self.allows_options_between_positionals:
            namespace, unknown_words = self._parse_intermixed(args, namespace)
        else:
            namespace, unknown_words = super().parse_known_args(args, namespace)
        if unknown_words:
            self.error(self._unknown_words_message(unknown_words))
        if self.takes_remote_command:
            namespace.command = command
        return namespace, []

    def _parse_intermixed(self, args: Any, namespace: Any) -> tuple[Any, list[str]]:
        self._is_parsing_intermixed = True
        try:
            return self.parse_known_intermixed_args(args, namespace)
        finally:
            self._is_parsing_intermixed = False

    def unknown_command_message(self, word: str) -> str:
        from nodeagent.commands.suggestions import DOCKER_COMMANDS, did_you_mean

        if docker_command := DOCKER_COMMANDS.get(f"{self.prog} {word}"):
            return f"there is no command {word!r} (use Docker for that: {docker_command})"
        return f"there is no command {word!r}{did_you_mean(word, self.command_names())}"

    def _unknown_words_message(self, words: Sequence[str]) -> str:
        from nodeagent.commands.suggestions import (
            COMMANDS_FOR_A_CLUSTER,
            NEEDLESS_OPTIONS,
            did_you_mean,
        )

        if self.takes_remote_command and not (self.finds_cluster and words[0].startswith("-")):
            return f"the command has to follow -- ({self.epilog})"
        for word in words:
            if word.startswith("-") and word.strip("-"):
                option = word.partition("=")[0]
                hint = did_you_mean(option, self._option_string_actions)
                if reason := NEEDLESS_OPTIONS.get(option):
                    hint = f" (leave it out: {reason})"
                return f"there is no option {option}{hint}"
        message = f"too many arguments: {' '.join(words)}"
        command = COMMANDS_FOR_A_CLUSTER.get(self._command_name)
        if command and self._command_name != "user-data":
            message += f" ({self._command_name} works only on this node; for a cluster: {command})"
        return message

    @property
    def _command_name(self) -> str:
        return self.prog.removeprefix("nodeagent ")

    def error(self, message: str) -> NoReturn:
        from nodeagent.commands.suggestions import COMMANDS_ON_A_NODE

        command = COMMANDS_ON_A_NODE.get(self._command_name)
        if command and "arguments are required: CLUSTER" in message:  # argparse's words
            message += f" (to do this for one node, run there: {command})"
        super().error(f"{message}; see {self.prog} --help")


class _MainParser(Parser):
    """Lists the commands from the command table, since argparse cannot group or filter them."""

    # Python 3.15 passes a formatter, which this text does not need.
    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:  # noqa: ARG002
        lines = [f"usage: {USAGE}", ""]
        for task, names in EVERYDAY_COMMANDS.items():
            lines += [f"{task}:", *(f"  {name:<10} {COMMANDS[name].about}" for name in names)]
        lines += [f"{task}: {', '.join(names)}" for task, names in OCCASIONAL_COMMANDS.items()]
        return "\n".join([*lines, "", INTRODUCTION, MORE_HELP, ""])

    def command_names(self) -> Sequence[str]:
        return list(PUBLIC_COMMANDS)


def full_help() -> str:
    """Return what `help --all` prints."""
    sections = [f"usage: {USAGE}", SUMMARY, INTRODUCTION]
    for title, commands in GROUPS.items():
        lines = [f"  {name:<13} {command.about}" for name, command in commands.items()]
        sections.append("\n".join((f"{title}:", *lines)))
    sections += [OPTIONS, f"exit codes:\n{EXIT_CODES}"]
    return "\n\n".join(sections) + "\n"


def make_parser(argv: Sequence[str] | None = None) -> Parser:
    """Return the main parser. With `argv`, only the command named there is loaded."""
    parser = _MainParser(prog="nodeagent", usage=USAGE, description=SUMMARY)
    parser.add_argument(
        "--version", action="version", version=version_line(), help=COMMANDS["version"].about
    )
    parser.add_argument("-v", "--verbose", action="store_true", help="print debug messages")
    commands = parser.add_subparsers(
        title="commands",
        dest="command_name",
        metavar="COMMAND",
        prog="nodeagent",
        parser_class=Parser,
    )
    names = list(COMMANDS) if argv is None else [word for word in argv if _is_operand(word)][:1]
    for name in names:
        if name in COMMANDS and name not in commands.choices:  # a module may add several commands
            import_module(f"nodeagent.commands.{COMMANDS[name].module}").add_to(commands)
    return parser


def _is_operand(word: str) -> bool:
    return not word.startswith("-")


def version_line() -> str:
    """Return what `version` and `--version` print."""
    build = f" (build {__build__})" if __build__ else ""
    return f"nodeagent {__version__}{build}"


def add_command(
    commands: Any, name: str, run: Run | None, *, example: str, about: str = ""
) -> Parser:
    """Add a command to what `add_subparsers` returned, and return its parser, for its options.

    `run` receives the parsed arguments and returns the exit code. It is None for a command that has
    subcommands. `example` is a working command line, shown at the end of the help. `about`
    describes a subcommand, or replaces the command's summary from commands/command_table.py.
    """
    about = about or COMMANDS[name].about
    description = f"{about[0].upper()}{about[1:]}."
    if name in COMMANDS and COMMANDS[name].with_cluster in ("a server", "all nodes"):
        description += f"\n\n{RELAY_HELP.format(COMMANDS[name].with_cluster)}"
    parser: Parser = commands.add_parser(
        name,
        help=argparse.SUPPRESS if name in INTERNAL_COMMANDS else about,
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"example: {example}",
    )
    # `nodeagent --help` describes it. With a default, it would overwrite a -v before the command.
    parser.add_argument(
        "-v", "--verbose", action="store_true", default=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
    parser.set_defaults(run=run)
    return parser
