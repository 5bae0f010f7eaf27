"""Prints the commands' messages.

On a terminal, a message is wrapped between words, and progress is updated in place. Pipes, the
journal and other releases receive it unchanged.

An indented line that begins with a program's name is a command, and is continued with `\\` if it is
long. `own_line` in core/errors.py puts a sentence's command on such a line.
"""

from __future__ import annotations

import re
import sys
import threading

from nodeagent.commands.command_table import COMMANDS
from nodeagent.core.errors import for_terminal
from nodeagent.core.progress import Done, Progress
from nodeagent.core.wrap_text import terminal_size, wrap_command, wrap_words
from nodeagent.machine import standard_streams, terminal

_PROGRAMS = (
    rf"nodeagent (?:--help|{'|'.join(COMMANDS)})(?![\w-])",
    r"ssh (?:-|\S+@)",
    r"docker (?:--|context |node |service |stack |swarm |volume |login\b)",
    r"systemctl (?:start|stop|restart|enable|disable|unmask) ",
    r"git (?:rm|-C|--literal-pathspecs) ",
    r"(?:ssh-keygen|journalctl|git pull|mv|echo)(?![\w:-])",
)
_COMMAND_LINE = re.compile(rf"( +)((?:sudo )?(?:{'|'.join(_PROGRAMS)}).*)")

_progress_rows = terminal.ProgressRows()
_lock = threading.Lock()  # several machines are worked on at once


def say(message: str) -> None:
    """Print a message on standard output."""
    if isinstance(message, Done):
        standard_streams.interruptions.end()
    text = message
    if sys.stdout.isatty():
        text = wrap_message(message, terminal_size().columns)
    with _lock:
        if isinstance(message, Progress) and terminal.supports_escape_sequences():
            _progress_rows.show(message.machine, text)
        else:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()


def say_on_stderr(message: str) -> None:
    """Print a message that must not mix with JSON or a log; the stream wraps it automatically."""
    with _lock:
        sys.stderr.write(message + "\n")


def wrap_message(message: str, columns: int) -> str:
    """Wrap a message to this width. Only a longer word, such as a path, can exceed it."""
    lines = []
    for line in for_terminal(message).split("\n"):
        if command := _COMMAND_LINE.fullmatch(line):
            lines += wrap_command(command[2], columns, indent=command[1])
        else:
            margin = " " * (len(line) - len(line.lstrip(" ")))
            lines += wrap_words(line, columns, f"{margin}  ")
    return "\n".join(lines)
