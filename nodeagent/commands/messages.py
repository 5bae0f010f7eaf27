"""Prints the verbs' messages: wrapped, with progress in place, on a terminal; else as they are."""

from __future__ import annotations

import sys
import threading

from nodeagent.core.progress import Progress
from nodeagent.machine import standard_streams, terminal
from nodeagent.machine.terminal import ProgressRows

_progress_rows = ProgressRows()
_lock = threading.Lock()  # several machines are worked on at once


def say(message: str) -> None:
    """Print a message on standard output."""
    text = message
    if sys.stdout.isatty():
        from nodeagent.commands.wrap_message import wrap_message

        text = wrap_message(message, standard_streams.terminal_size(sys.stdout).columns)
    with _lock:
        if isinstance(message, Progress) and terminal.supports_escape_sequences():
            _progress_rows.show(message.machine, text)
        else:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()


def say_on_stderr(message: str) -> None:
    """Print a message that must not mix with JSON or a log; that stream wraps it by itself."""
    with _lock:
        sys.stderr.write(f"{message}\n")
