"""Shortens text that quotes another program, without cutting a word or a secret in two."""

from __future__ import annotations

from nodeagent.core.control_characters import one_line
from nodeagent.core.redaction import redact

MAX_LINE_LENGTH = 600
_ELLIPSIS = " …"


def shorten(text: str, max_length: int) -> str:
    """Return a text of at most `max_length` characters, which ends with `…` if words are left out.

    A word is cut only if it takes more than half of that length, as a line of JSON does. Secrets
    are removed before the cut, since no filter could recognise them afterwards.
    """
    if len(text) > max_length:
        text = redact(text)
    if len(text) <= max_length:
        return text
    room = max_length - len(_ELLIPSIS)
    end_of_word = text.rfind(" ", room // 2, room + 1)
    if end_of_word < 0:
        return f"{text[: max_length - 1]}…"
    return text[:end_of_word].rstrip(" ,;:") + _ELLIPSIS


def safe_line(text: str, max_length: int = MAX_LINE_LENGTH) -> str:
    """Return a text as one printable line without secrets, cut between words if it is too long."""
    return shorten(redact(one_line(" ".join(text.split()))), max_length)
