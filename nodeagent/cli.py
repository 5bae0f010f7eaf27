"""The entry point: parses the command line, runs the verb, and returns its exit code.

Each verb is a file in `commands/` with a function `add_to(verbs)`, which adds the verb's parser and
sets the function to run. That function returns the exit code, or raises one of the errors in
`errors.py`, each of which has a code of its own.

The program has to start fast, because scripts call `status` again and again. So only the module of
the verb that was typed is imported, and modules in `commands/` import what is heavy in the function
that needs it, never at their top.

To add a verb: write its file in `commands/` and name it in `commands/verbs.py`. Then run `make
reference`, which writes docs/commands.md, and `make golden`, because tests compare the help texts.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
from collections.abc import Collection, Sequence
from functools import partial
from importlib import import_module
from typing import ClassVar, TextIO

from nodeagent import __build__, __version__
from nodeagent.commands.shared_parser import Parser
from nodeagent.commands.verbs import FORMER_NAMES, VERBS
from nodeagent.errors import Exit, HostError, NodeagentError
from nodeagent.machine.adapters import standard_streams

EXIT_CODES = """\
exit codes:
   0  done, or ready
   1  a bug in nodeagent
   2  the command line is wrong
   3  blocked, or diagnose found a fault: you have to act
   4  diagnose found no fault, but has a warning
   5  diagnose found nothing, but could not check all (without root, say)
   6  not ready yet, or something outside failed; trying again may help
  77  needs root
  78  the spec or the secrets are wrong

On a node, begin with status and diagnose; for new machines, with secrets new
and user-data.
nodeagent VERB --help shows an example of each verb."""

log = logging.getLogger("nodeagent")


def main(argv: Sequence[str] | None = None) -> int:
    """Run one verb and return its exit code; `argv` has no program name in front.

    A reader that goes away, as in `nodeagent status | head -1`, is not an error. A full disk at
    standard output is reported as one. Any other exception is a bug, and Python ends with its
    traceback and exit code 1.
    """
    argv = sys.argv[1:] if argv is None else argv
    standard_streams.prepare()
    try:
        try:
            return _run(argv)
        finally:
            sys.stdout.flush()  # at its own exit, Python would report an error here in its own way
    except BrokenPipeError:
        standard_streams.discard_output()
        return Exit.OK
    except OSError as error:
        if not standard_streams.is_output_error(error):
            raise
        standard_streams.discard_output()
        failure = HostError("write to", "standard output", error.strerror)
        print(f"nodeagent: {failure}", file=sys.stderr)
        return failure.exit_code


def _run(argv: Sequence[str]) -> int:
    """Parse the command line, set up the log and call the verb's function."""
    argv = _with_current_verb(argv)
    parser = make_parser(argv)
    arguments = parser.parse_args(argv)
    _set_up_log(arguments.verb, is_verbose=arguments.verbose)
    try:
        return int(arguments.run(arguments))
    except NodeagentError as error:
        print(f"nodeagent: {error}", file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        return 130  # as shells report SIGINT


def _set_up_log(verb: str, *, is_verbose: bool) -> None:
    """Log to standard error; the agent logs to standard output, which goes to the journal.

    Under systemd each line has its priority in front, as sd-daemon(3) describes.
    """
    stream: TextIO = sys.stdout if verb == "run" else sys.stderr
    level = logging.INFO
    if verb in ("apply", "leave", "recover"):
        level = logging.WARNING  # they print each change themselves
    if is_verbose:
        level = logging.DEBUG
    handler = logging.StreamHandler(stream)
    if _is_journal(stream):
        handler.setFormatter(_JournalFormatter())
    log.addHandler(handler)
    log.setLevel(level)
    log.propagate = False


def _is_journal(stream: TextIO) -> bool:
    """Whether systemd's journal reads this stream; $JOURNAL_STREAM is in systemd.exec(5)."""
    status = os.fstat(stream.fileno())
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class _JournalFormatter(logging.Formatter):
    PRIORITIES: ClassVar = {
        "DEBUG": 7,
        "INFO": 6,
        "WARNING": 4,
        "ERROR": 3,
        "CRITICAL": 2,
    }

    def format(self, record: logging.LogRecord) -> str:
        priority = self.PRIORITIES.get(record.levelname, 6)
        return f"<{priority}>{super().format(record)}"


def make_parser(argv: Sequence[str] | None = None) -> argparse.ArgumentParser:
    """Return the parser of the whole command line; with `argv`, only the part that it needs."""
    # The column is set so that help looks the same with every version of Python.
    help_format = partial(argparse.RawDescriptionHelpFormatter, max_help_position=18)
    parser = Parser(
        prog="nodeagent",
        description="Makes this machine a working member of its Docker Swarm cluster.",
        formatter_class=help_format,
        epilog=EXIT_CODES,
    )
    build = f" (build {__build__})" if __build__ else ""
    parser.add_argument("--version", action="version", version=f"nodeagent {__version__}{build}")
    parser.add_argument("-v", "--verbose", action="store_true", help="log more")
    verbs = parser.add_subparsers(title="verbs", dest="verb", required=True, metavar="VERB")

    loaded_names, listed_names = _needed_verbs(argv)
    loaded_modules = {VERBS[name].module for name in loaded_names}
    for name in listed_names:
        verb = VERBS[name]
        if name in verbs.choices:
            continue  # its module has added it with another one
        if verb.module in loaded_modules:
            import_module(f"nodeagent.commands.{verb.module}").add_to(verbs)
        else:
            verbs.add_parser(name, help=verb.about, add_help=False)
    return parser


def _with_current_verb(argv: Sequence[str]) -> Sequence[str]:
    """Replace a former name of the verb, which is the first non-option, with its current name."""
    for position, word in enumerate(argv):
        if not word.startswith("-"):
            return [*argv[:position], FORMER_NAMES.get(word, word), *argv[position + 1 :]]
    return argv


def _needed_verbs(argv: Sequence[str] | None) -> tuple[Collection[str], Collection[str]]:
    """Return the verbs whose options must be loaded, and the verbs that must be listed.

    A command line that begins with a verb needs only that one. For any other, argparse lists all
    verbs in its help or its error message.
    """
    if argv is None:
        return VERBS, VERBS
    typed_names = [word for word in argv if word in VERBS][:1]
    first_words = [word for word in argv if word not in ("-v", "--verbose")][:1]
    return typed_names, typed_names if first_words == typed_names else VERBS
