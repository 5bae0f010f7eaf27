"""Removes control characters from output, except for the program's own escape sequences.

Much of what nodeagent prints comes from elsewhere: other machines, containers, logs, bundles of
facts. Control characters in it could make a terminal erase lines, hide text, or inject input. So
the standard streams pass everything through `sanitize` (machine/standard_streams.py), and
no command has to handle it. The program marks its own sequences with `trusted`, which cannot be
forged. A command that we print has to keep such characters, so `shell_command` escapes them.
"""

from __future__ import annotations

import os
import re
import shlex
from typing import Any

_TRUSTED_ESCAPE = f"\x1b{os.urandom(8).hex()}"  # replaces the escape character; random per process
# C0 without tab and newline, DEL and C1; line and paragraph separators; and the embeddings,
# overrides and isolates that reorder text: https://www.unicode.org/reports/tr9. The marks of
# direction stay, because Arabic and Hebrew need them, and they do no more than a letter does.
_CONTROLS = "\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069"
# A sequence is removed whole, or its rest would be noise: a colour or a movement, a title or a
# link, and the choice of a character set (ECMA-48, 5.4 and 5.6; ECMA-35).
_CSI_REST = "[0-?]*[ -/]*[@-~]"
_ESCAPE_REST = rf"\[{_CSI_REST}|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[()][0-~]"
# With a set of characters at its start, a pattern skips plain text several times as fast.
_REMOVED = re.compile(
    rf"[{_CONTROLS}](?:(?<=\x1b)(?:{_TRUSTED_ESCAPE[1:]}|{_ESCAPE_REST})|(?<=\x9b){_CSI_REST})?"
)


def trusted(sequence: str) -> str:
    """Mark an escape sequence as the program's own, so that `sanitize` keeps it."""
    return sequence.replace("\x1b", _TRUSTED_ESCAPE)


def sanitize(text: str) -> str:
    """Return a text without control characters and escape sequences, except `trusted` ones."""
    return _REMOVED.sub(lambda found: "\x1b" if found[0] == _TRUSTED_ESCAPE else "", text)


def one_line(text: str) -> str:
    """Return only the printable characters of untrusted text, for a line, a table or a chart."""
    if text.isprintable():  # as nearly all are
        return text
    return "".join(filter(str.isprintable, text))


def one_line_each(data: Any) -> Any:
    """Apply `one_line` to each string in JSON data, because JSON may end up on a terminal too."""
    if isinstance(data, str):
        return one_line(data)
    if isinstance(data, dict):
        return {key: one_line_each(value) for key, value in data.items()}
    if isinstance(data, list):
        return [one_line_each(value) for value in data]
    return data


def shell_command(*words: str | int | os.PathLike[str]) -> str:
    """Return a command to print: one line, which a shell splits into exactly these words.

    Join several with the shell's operators for a pipeline or a list.
    """
    return " ".join(_shell_word(str(word)) for word in words)


def _shell_word(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    # Not $'…' throughout, which dash lacks. But "$(…)" drops the newlines at its end.
    start = word.rstrip("\n")
    escaped = "".join(map(_escape_for_printf, start))
    return f"\"$(printf %b '{escaped}')\"" + r"$'\n'" * (len(word) - len(start))


def _escape_for_printf(character: str) -> str:
    if character.isprintable() and character not in "\\'\"!":
        return character
    is_raw_byte = "\udc80" <= character <= "\udcff"  # of a file name that is not UTF-8
    encoded = character.encode(errors="surrogateescape" if is_raw_byte else "replace")
    return "".join(f"\\0{byte:03o}" for byte in encoded)
