"""Makes the errors of other programs fit for a message."""

from __future__ import annotations

from nodeagent.core.redaction import safe_line, shorten

MAX_INPUT_LENGTH = 4096  # the Engine's own limit on a health check's output (moby daemon/health.go)
MAX_QUOTE_LENGTH = 300


def printable(text: str) -> str:
    """Return the beginning of a text as one line of printable characters, without secrets."""
    return safe_line(text[: 2 * MAX_INPUT_LENGTH], MAX_INPUT_LENGTH)


def excerpt(text: str, max_length: int = MAX_QUOTE_LENGTH) -> str:
    """Return both ends of a long error, which begins with what failed and ends with why."""
    if len(text) <= max_length:
        return text
    end = text[-max_length // 2 :].partition(" ")[2]
    return f"{shorten(text, max_length // 2)} {end}".strip()
