"""The parser class that all verbs share, and `add_verb`."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from nodeagent.commands.verbs import INTERNAL_VERBS, VERBS

Run = Callable[[argparse.Namespace], int]  # runs a verb and returns its exit code


class FormerOption(NamedTuple):
    """The name that an option had in an earlier release, and that still works."""

    name: str
    shortest_abbreviation: str  # that was unambiguous in that release
    current_name: str


class Parser(argparse.ArgumentParser):
    """A parser that keeps old spellings working, and answers a mistake with what was likely meant.

    As with argparse, a mistake ends the program with exit code 2.
    """

    former_options: Sequence[FormerOption] = ()
    # Rewrites the words of earlier releases where more than an option's name has changed.
    rewrite_former_words: Callable[[Sequence[str]], list[str]] | None = None
    # argparse fills all optional positionals at the first one, and would reject the NODE in
    # `drain demo --back NODE`.
    allows_options_between_positionals = False
    _is_parsing_intermixed = False

    def verb_parsers(self) -> Mapping[str, Parser]:
        """Return the parsers of the verbs that were added below this one, by name."""
        for action in self._actions:
            if isinstance(action, argparse._SubParsersAction):
                return action.choices
        return {}

    def verb_names(self) -> Sequence[str]:
        """Return the verbs that people can type after this parser's own words."""
        return list(self.verb_parsers())

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse a verb's arguments, and reject unknown ones here, where its options are known.

        The former names of options are replaced first. As hidden options they would appear in error
        messages.
        """
        if self._is_parsing_intermixed:  # before 3.13, argparse calls this for each of two passes
            return super().parse_known_args(args, namespace)
        if self.rewrite_former_words:
            args = self.rewrite_former_words(args)
        if self.former_options:
            args = [self._with_current_name(word) for word in args]
        if self.allows_options_between_positionals:
            namespace, unknown_words = self._parse_intermixed(args, namespace)
        else:
            namespace, unknown_words = super().parse_known_args(args, namespace)
        if unknown_words:
            self.error(self._unknown_words_message(unknown_words))
        return namespace, []

    def _parse_intermixed(self, args: Any, namespace: Any) -> tuple[Any, list[str]]:
        self._is_parsing_intermixed = True
        try:
            return self.parse_known_intermixed_args(args, namespace)
        finally:
            self._is_parsing_intermixed = False

    def _with_current_name(self, word: str) -> str:
        typed, equals, value = word.partition("=")
        for option in self.former_options:
            if option.name.startswith(typed) and typed.startswith(option.shortest_abbreviation):
                return f"{option.current_name}{equals}{value}"
        return word

    def _get_option_tuples(self, option_string: str) -> Any:
        """Give an ambiguous abbreviation to the option that was added first.

        So a new option, if it is added after the released ones, breaks none of their abbreviations.
        """
        return super()._get_option_tuples(option_string)[:1]

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Reject a word that is none of the choices; argparse's message would list all verbs."""
        if action.choices is None or value in action.choices:
            return
        from nodeagent.commands.suggestions import did_you_mean

        if isinstance(action, argparse._SubParsersAction):
            self.error(self.unknown_verb_message(value))
        choices = [str(choice) for choice in action.choices]
        hint = did_you_mean(str(value), choices) or f" (choose from {', '.join(choices)})"
        raise argparse.ArgumentError(action, f"invalid choice: {value!r}{hint}")

    def unknown_verb_message(self, word: str) -> str:
        from nodeagent.commands.suggestions import did_you_mean

        return f"there is no verb {word!r}{did_you_mean(word, self.verb_names())}"

    def _unknown_words_message(self, words: Sequence[str]) -> str:
        from nodeagent.commands.suggestions import COMMANDS_FOR_A_CLUSTER, did_you_mean

        for word in words:
            if word.startswith("-") and word.strip("-"):
                option = word.partition("=")[0]
                hint = did_you_mean(option, self._option_string_actions)
                return f"there is no option {option}{hint}"
        message = f"too many arguments: {' '.join(words)}"
        command = COMMANDS_FOR_A_CLUSTER.get(self._verb)
        if command:
            message += f" ({self._verb} works on this node alone; for a cluster: {command})"
        return message

    @property
    def _verb(self) -> str:
        return self.prog.removeprefix("nodeagent ")

    def error(self, message: str) -> NoReturn:
        from nodeagent.commands.suggestions import COMMANDS_ON_A_NODE

        command = COMMANDS_ON_A_NODE.get(self._verb)
        if command and "arguments are required: CLUSTER" in message:  # argparse's words
            message += f" (on a node, for that node alone: {command})"
        super().error(f"{message}; see {self.prog} --help")


def add_verb(verbs: Any, name: str, run: Run | None, *, example: str, about: str = "") -> Parser:
    """Add a verb to what `add_subparsers` returned, and return its parser, for its options.

    `run` gets the parsed arguments and returns the exit code; None for a verb that has verbs of its
    own. `example` is shown at the end of the verb's help, and is a command that works. `about`
    describes a sub-verb, or says more than a verb's line in commands/verbs.py.

    Add a new option after those that are released: the first one gets an ambiguous abbreviation.
    """
    about = about or VERBS[name].about
    parser: Parser = verbs.add_parser(
        name,
        help=argparse.SUPPRESS if name in INTERNAL_VERBS else about,
        description=f"{about[0].upper()}{about[1:]}.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=f"example: {example}",
    )
    # `nodeagent --help` describes it. With a default, it would overwrite a -v before the verb.
    parser.add_argument(
        "-v", "--verbose", action="store_true", default=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
    parser.set_defaults(run=run)
    return parser
