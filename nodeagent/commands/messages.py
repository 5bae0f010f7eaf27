"""Prints the commands' messages.

On a terminal, a message is wrapped between words, each command in it gets its own line, and
progress is updated in place. Pipes, the journal and other releases receive it unchanged, as one
line.

Commands are recognised by their form, since many arrive in text from another machine. A command
that is not recognised is simply wrapped like the words around it.
"""

from __future__ import annotations

import re
import sys
import textwrap
import threading
from collections.abc import Iterator

from nodeagent.commands.command_table import COMMANDS
from nodeagent.core.progress import Done, Progress
from nodeagent.core.wrap_text import wrap_command
from nodeagent.machine import standard_streams, terminal

MIN_LONG_HINT_CHARACTERS = 40
_PROGRAMS = (
    rf"nodeagent (?:--help|{'|'.join(COMMANDS)})(?![\w-])",
    r"ssh (?:-|\S+@)",
    r"docker (?:--|context |node |service |stack |swarm |volume |login\b)",
    r"systemctl (?:start|stop|restart|enable|disable|unmask) ",
    r"(?:ssh-keygen|journalctl|git pull|mv|echo)(?![\w:-])",
)
# A word for the shell. Punctuation at its end belongs to the sentence, but `.` is a directory.
_WORD = r"""(?:'[^']*'|"[^"]*"|\$\([^)]*\)|[^\s`(),;:.]|[,;:.]+(?=[^\s`),;:.]))+|\.\.?(?=\s|$)"""
_SENTENCE_GOES_ON = r"(?:and|or|on|for|to|if|when|first|there|again|#)(?:\s|$)"
_ARGUMENT = rf" (?!{_SENTENCE_GOES_ON})(?:{_WORD})"
_COMMAND = rf"(?:sudo )?(?={'|'.join(_PROGRAMS)})(?:{_WORD})(?:{_ARGUMENT})*"
# The text that introduces a suggested command. After "could not run", it is a failed command.
_INTRODUCTION = r"^ +|(?<!^usage)[:;] |(?<!not )\b(?:[Rr]un|[Ss]ee|with|then) "
_COMMAND_TO_TYPE = re.compile(rf"(?:{_INTRODUCTION})(?P<quoted>`?(?P<command>{_COMMAND})`?)")
_KEPT_TOGETHER = re.compile(rf"`[^`]+`|{_COMMAND}|(?<!\S)--[a-z-]+ [A-Z]+\b")
_PARENTHESIS = re.compile(r" \(((?:[^()]|\([^()]*\))+)\)")
_PUNCTUATION = ",;:. "  # dropped after a command or hint that was moved to its own line
_NO_BREAK = "\0"  # stands for a space while textwrap works

_progress_rows = terminal.ProgressRows()
_lock = threading.Lock()  # several machines are worked on at once


def say(message: str) -> None:
    """Print a message on standard output."""
    if isinstance(message, Done):
        standard_streams.interruptions.end()
    text = message
    if sys.stdout.isatty():
        text = wrap_message(message, standard_streams.terminal_size(sys.stdout).columns)
    with _lock:
        if isinstance(message, Progress) and terminal.supports_escape_sequences():
            _progress_rows.show(message.machine, text)
        else:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()


def say_on_stderr(message: str) -> None:
    """Print a message that must not mix with JSON or a log; the stream wraps it automatically."""
    with _lock:
        sys.stderr.write(f"{message}\n")


def wrap_message(message: str, columns: int) -> str:
    """Wrap a message to this width. Only a longer word, such as a path, can exceed it."""
    return "\n".join(part for line in message.split("\n") for part in _lay_out(line, columns))


def _lay_out(line: str, columns: int) -> Iterator[str]:
    margin = " " * (len(line) - len(line.lstrip(" ")))
    indent = f"{margin}  "
    for rest in _split_off_hints(line, columns, indent):
        while found := _COMMAND_TO_TYPE.search(rest):
            if sentence := rest[: found.start("quoted")].rstrip():
                yield from wrap_words(sentence, columns, indent)
            command_indent = margin if found[0] == line else f"{indent}  "
            yield from wrap_command(found["command"], columns, command_indent)
            rest = indent + rest[found.end() :].lstrip(_PUNCTUATION)
        if rest.strip() or rest == line:
            yield from wrap_words(rest, columns, indent)


def _split_off_hints(line: str, columns: int, indent: str) -> list[str]:
    """Split off a parenthesis as its own paragraph if it has a command, or is long and last."""
    for found in _PARENTHESIS.finditer(line):
        is_long = len(line) > columns and len(found[1]) >= MIN_LONG_HINT_CHARACTERS
        if _COMMAND_TO_TYPE.search(found[1]) or (is_long and found.end() == len(line)):
            after = line[found.end() :].lstrip(_PUNCTUATION)
            return [line[: found.start()], indent + found[1], indent + after]
    return [line]


def wrap_words(text: str, columns: int, indent: str) -> list[str]:
    """Wrap a line between words, and begin each continuation line with `indent`."""
    if len(text) <= columns:
        return [text]

    def join_words(found: re.Match[str]) -> str:
        fits = len(f"{indent}({found[0]}),") <= columns
        return found[0].replace(" ", _NO_BREAK) if fits else found[0]

    lines = textwrap.wrap(
        _KEPT_TOGETHER.sub(join_words, text),
        columns,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace(_NO_BREAK, " ") for line in lines]
