"""Makes the errors of other programs fit for a message."""

from __future__ import annotations

import re

from nodeagent.core.short_text import safe_line, shorten

MAX_INPUT_LENGTH = 4096  # the Engine's own limit on a health check's output (moby daemon/health.go)
MAX_QUOTE_LENGTH = 300

# What each layer adds to an error: moby daemon/cluster/executor/container/controller.go and
# daemon/internal/libcontainerd/remote/client.go, containerd's shim, and runc's libcontainer.
_WRAPPERS = re.compile(
    r"(?:starting container failed|failed to create task for container|failed to create shim"
    r"(?: task)?|failed to start task|OCI runtime \w+ failed|runc \w+ failed|exec failed"
    r"|unable to start container process|error during container init|Error response from daemon"
    r"|failed to set up container networking|\w+\.go:\d+|dockerexec): "
    r"|(?:starting container process|container init) caused:? |rpc error: code = \w+ desc = "
    r"|: unknown(?=$|: )| \(via /proc/\S+\)"
)
_ID = re.compile(r"@sha256:[0-9a-f]{64}| ?\(?\b(?:sha256:)?[0-9a-f]{64}\b\)?(?!/)")
_ID_IN_PATH = re.compile(r"\b[0-9a-f]{64}\b")
# Go quotes what it refuses. With a space or `=` in it, that may be a command line or a variable.
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"')


def printable(text: str) -> str:
    """Return the beginning of a text as one line of printable characters, without secrets."""
    return safe_line(text[: 2 * MAX_INPUT_LENGTH], MAX_INPUT_LENGTH)


def excerpt(text: str, max_length: int = MAX_QUOTE_LENGTH) -> str:
    """Return both ends of a long error, which begins with what failed and ends with why."""
    if len(text) <= max_length:
        return text
    end = text[-max_length // 2 :].partition(" ")[2]
    return f"{shorten(text, max_length // 2)} {end}".strip()


def innermost_error(error: str) -> str:
    """Return an error without wrappers, ids, credentials, arguments and the values of variables."""
    text = _WRAPPERS.sub("", printable(error))
    for quoted in _QUOTED.findall(text):
        first_word = re.split("[ =]", quoted)[0]
        if first_word and first_word != quoted:
            text = text.replace(quoted, f"{first_word} …")  # runc repeats it without quotes
    text = _ID_IN_PATH.sub("…", _ID.sub("", text))
    return excerpt(text.strip(" :."))
