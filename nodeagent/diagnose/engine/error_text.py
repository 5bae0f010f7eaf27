"""Takes the cause out of an error of the Engine, to which each layer has added its own words."""

from __future__ import annotations

import re

from nodeagent.agent.features.service_failures.records import excerpt, printable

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


def innermost_error(error: str) -> str:
    """Return an error without wrappers, ids, credentials, arguments and the values of variables."""
    text = _WRAPPERS.sub("", printable(error))
    for quoted in _QUOTED.findall(text):
        first_word = re.split("[ =]", quoted)[0]
        if first_word and first_word != quoted:
            text = text.replace(quoted, f"{first_word} …")  # runc repeats it without quotes
    text = _ID_IN_PATH.sub("…", _ID.sub("", text))
    return excerpt(text.strip(" :."))
