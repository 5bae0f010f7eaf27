"""Prints the commands' messages.

On a terminal, a message is laid out by core/advice.py, and progress is updated in place. Pipes, the
journal and other releases receive it unwrapped.

A command that runs over SSH has no terminal. The user's computer cannot tell the commands in its
output from the sentences, so it passes its own terminal's width in $NODEAGENT_COLUMNS.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import TextIO

from nodeagent.core.advice import Line, advise, as_text, render
from nodeagent.core.progress import Done, Progress
from nodeagent.core.wrap_text import terminal_size
from nodeagent.machine import standard_streams, terminal

_progress_rows = terminal.ProgressRows()
_lock = threading.Lock()  # several machines are worked on at once


def say(message: Line) -> None:
    """Print a message on standard output."""
    if isinstance(message, Done):
        standard_streams.interruptions.end()
    text = _lay_out(message, sys.stdout)
    with _lock:
        if isinstance(message, Progress) and terminal.supports_escape_sequences():
            _progress_rows.show(message.machine, text)
        else:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()


def say_on_stderr(message: Line) -> None:
    """Print an error, or a message that must not mix with JSON or a log."""
    text = _lay_out(message, sys.stderr)
    with _lock:
        sys.stderr.write(f"{text}\n")


def _lay_out(message: Line, stream: TextIO) -> str:
    relayed = os.environ.get("NODEAGENT_COLUMNS", "")
    columns = int(relayed) if relayed.isdecimal() else 0
    if stream.isatty():
        columns = terminal_size().columns
    if not columns:
        return as_text(message)
    # A secret that is split over two lines would no longer be recognised.
    return "\n".join(render(advise(message).map(standard_streams.displayable), columns))
