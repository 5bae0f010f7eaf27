"""The entry point: parses the command line, runs the command, and returns its exit code.

Each command has a module in `commands/` with a function `add_to(commands)`, which adds its parser
and sets the function to run. That function returns the exit code, or raises one of the errors in
`core/errors.py`, each of which has its own exit code.

The program has to start fast, because scripts call `status` repeatedly. So only the module of the
command that was typed is imported, and modules in `commands/` import heavy dependencies inside the
function that needs them, never at the top.

To add a command, write its module in `commands/` and list it in `commands/command_table.py`. Then
run `make reference` to regenerate docs/commands.md, and `make golden` to update the help texts that
the tests compare.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import gc
import logging
import os
import sys
from collections.abc import Sequence
from typing import Any, ClassVar, TextIO, cast

from nodeagent.commands.command_line import complete_command_line
from nodeagent.commands.command_table import CHANGING_COMMANDS
from nodeagent.commands.parser import make_parser
from nodeagent.commands.relay import find_relay
from nodeagent.core.advice import Advice, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, NodeagentError, NotConfirmed
from nodeagent.machine import standard_streams

__all__ = ["main", "make_parser"]

# With Python's 700, searching for cycles takes a tenth of the time of imports and long listings.
OBJECTS_PER_COLLECTION = 50_000

# Optional modules that shutil, tarfile, uuid and PyYAML load. The agent uses none of them, and they
# would take 1 MB of its memory.
UNUSED_BY_AGENT = ("bz2", "lzma", "_uuid", "yaml.cyaml")

log = logging.getLogger("nodeagent")


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code; `argv` excludes the program's name.

    A closed pipe, as in `nodeagent status | head -1`, is not an error, but it interrupts a command
    that changes something, as Ctrl-C does. A failed write to standard output, for example on a full
    disk, is reported as an error. Any other exception is a bug, and Python exits with a traceback
    and exit code 1.
    """
    if argv is None:  # the process ends with the command
        argv = sys.argv[1:]
        atexit.register(gc.freeze)  # or Python would free each imported object before it exits
        if argv[:1] == ["run"]:
            sys.modules.update(dict.fromkeys(UNUSED_BY_AGENT, cast(Any, None)))  # ImportError
    standard_streams.prepare()
    exit_code: int = Exit.OK
    try:
        try:
            exit_code = _run(argv)
        finally:
            sys.stdout.flush()  # now, or Python would report a write error itself when it exits
    except KeyboardInterrupt:  # a second Ctrl-C, or one that comes as the command ends
        return 130
    except BrokenPipeError:
        standard_streams.discard_output()
    except OSError as error:
        if not standard_streams.is_output_error(error):
            raise
        standard_streams.discard_output()
        failure = HostError("write to", "standard output", error.strerror)
        print(f"nodeagent: {failure}", file=sys.stderr)
        return failure.exit_code
    return exit_code


def _run(argv: Sequence[str]) -> int:
    """Parse the command line, set up the log and call the command's function."""
    is_changing = False
    with contextlib.ExitStack() as stack:
        try:
            relay = find_relay(argv)
            parser = make_parser(argv)
            argv = complete_command_line(parser, argv)
            arguments = parser.parse_args(relay.words if relay else argv)
            if arguments.command_name is None:
                parser.print_help(sys.stderr)
                return Exit.USAGE
            if arguments.command_name != "run":  # the agent has to stay small, and not fast
                gc.set_threshold(OBJECTS_PER_COLLECTION)
            _set_up_log(arguments.command_name, is_verbose=arguments.verbose)
            is_changing = _changes_something(arguments)
            if is_changing:
                stack.enter_context(standard_streams.interruptions)
            return relay.run(arguments) if relay else int(arguments.run(arguments))
        except NodeagentError as error:
            standard_streams.interruptions.end()
            _report(_describe(error, argv))
            return error.exit_code
        except KeyboardInterrupt:
            standard_streams.interruptions.end()
            if is_changing:
                _report(advise("interrupted. To continue, run:", shell_command("nodeagent", *argv)))
            return 130  # as shells report SIGINT


def _report(advice: Advice) -> None:
    from nodeagent.commands.messages import say_on_stderr

    say_on_stderr(advice.after("nodeagent: "))


def _describe(error: NodeagentError, argv: Sequence[str]) -> Advice:
    if not isinstance(error, NotConfirmed):
        return error.advice
    from nodeagent.machine.terminal import with_yes

    return advise(str(error), shell_command("nodeagent", *with_yes(argv)))


def _changes_something(arguments: argparse.Namespace) -> bool:
    """Whether this run changes something. A command can set `only_reads` for read-only options."""
    only_reads = getattr(arguments, "only_reads", lambda _arguments: False)
    is_plan = getattr(arguments, "plan", False)
    return arguments.command_name in CHANGING_COMMANDS and not is_plan and not only_reads(arguments)


def _set_up_log(command: str, *, is_verbose: bool) -> None:
    """Log to standard error; the agent logs to standard output, which goes to the journal.

    Under systemd, each line is prefixed with its priority, as sd-daemon(3) describes.
    """
    stream: TextIO = sys.stdout if command == "run" else sys.stderr
    level = logging.INFO
    if command in ("apply", "leave", "recover", "recovery-task"):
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
