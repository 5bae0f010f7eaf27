"""Wraps paragraphs and commands to the terminal's width."""

from __future__ import annotations

import os
import re
import shutil
import sys
import textwrap

_KEPT_TOGETHER = re.compile(r"`[^`]+`|(?<!\S)--[a-z-]+ [A-Z]+\b")
_NO_BREAK = "\0"  # stands for a space while textwrap works
# A word for the shell, or a comment. Quotes within "$(…)" can be nested, so that runs to the last.
_SHELL_WORD = re.compile(r"""#.*|(?:'[^']*'|"[^"]*\$\(.*"|"(?:\\.|[^"\\])*"|\\.|\S)+""")


def wrap_paragraph(message: str, columns: int) -> list[str]:
    """Wrap a message into lines, of which all but the first are indented."""
    width = max(columns - 2, 20)
    first, *rest = _fill(message, width)
    return [first, *("  " + line for line in rest)]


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


def wrap_command(command: str, columns: int, indent: str) -> list[str]:
    """Return a command's lines. Pasted together, they do the same; only a long word exceeds them.

    A command that does not fit is continued with `\\`, and its comment goes above it.
    """
    if len(indent + command) <= columns:
        return [indent + command]
    words = _SHELL_WORD.findall(command)
    lines = []
    if words and words[-1].startswith("#"):
        lines = _fill_indented(words.pop(), columns, indent, f"{indent}# ")
    if len(indent + " ".join(words)) <= columns:
        return [*lines, indent + " ".join(words)] if words else lines
    line = indent + words[0]
    for word in words[1:]:
        if line.endswith((" &&", " ||", ";")) or len(f"{line} {word} \\") > columns:
            lines.append(f"{line} \\")
            line = f"{indent}  {word}"
        else:
            line += f" {word}"
    return [*lines, line]


def _fill_indented(text: str, columns: int, first_indent: str, indent: str) -> list[str]:
    return textwrap.wrap(
        text,
        columns,
        initial_indent=first_indent,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _fill(message: str, width: int) -> list[str]:
    """Wrap a message, but not at hyphens, so that paths and unit names can be copied."""
    lines = textwrap.wrap(message, width, break_on_hyphens=False) or [""]
    return [line.rstrip() for line in lines]  # Python 3.11 can leave a space before a long word


def terminal_size() -> os.terminal_size:
    """Return the size of standard output's terminal, or else 80 by 24; $COLUMNS overrides both."""
    size = shutil.get_terminal_size()
    return os.terminal_size((size.columns or 80, size.lines or 24))  # Python 3.10 can return 0


def columns() -> int:
    """Return how wide the terminal is; 80 where there is none."""
    if not sys.stdout.isatty():
        return 80
    return terminal_size().columns


def fix_columns() -> int | None:
    """Return the width for a fix: None on a terminal, otherwise enough for a single line."""
    return None if sys.stdout.isatty() else 4096
