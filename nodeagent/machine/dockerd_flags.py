"""What holds for dockerd, the Docker Engine's program, whoever asks it.

The adapter `dockerd` and the facts of `diagnose` both run the program, each by its own means and
with its own time-outs. Where the program is, how it is asked and how its answer reads stands here.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from nodeagent.machine.model import Word

PROGRAMS = (Path("/usr/sbin/dockerd"), Path("/usr/bin/dockerd"))  # Debian's package, Docker's own

# The first Engine that checks a file without starting: moby v23.0.0 cmd/dockerd/options.go.
VALIDATE_SINCE = (23, 0)

# The file, below the Engine's data-root, in which it keeps its own networks (moby libnetwork).
NETWORK_STORE = Path("network/files/local-kv.db")

# The variable by which a program has its token for Consul. dockerd and classic Swarm take it in no
# other way (libkv, consul/api).
CONSUL_TOKEN = "CONSUL_HTTP_TOKEN"

# How a line of its log tells of a crash, the exact way first. Go's call stack follows.
CRASHES = (r'level=panic msg="((?:[^"\\]|\\.)*)"', r"^(?:panic|fatal error): (.*)")


def crash_in(lines: Sequence[str]) -> str:
    """Return why it crashed last, in the program's own words; "" if it has not."""
    for pattern in CRASHES:
        for line in reversed(lines):
            crash = re.search(pattern, line)
            if crash:
                return crash[1]
    return ""


def version_of(text: str) -> tuple[int, ...]:
    """Return (major, minor); a build without a number, such as `dev`, counts as newest."""
    numbers = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", text)
    if numbers is None:
        return (9999, 0)
    major, minor = numbers.groups()
    return (int(major), int(minor))


def version_printed(output: str) -> str:
    """Return the version, as `20.10.24+dfsg1`, in what `dockerd --version` prints; or ""."""
    match = re.search(r"version ([^\s,]+)", output)
    if match is None:
        return ""
    return match.group(1)


def validation(program: Path, command: Sequence[Word], options: Path) -> list[str]:
    """Return the command that has dockerd check a file of options and end.

    `command` is that of the Engine's unit. Its flags are given again, because an option that
    stands in both places is a fault that dockerd finds only if it sees both.
    """
    flags = [word.text for word in command[1:]]
    return [str(program), *flags, "--validate", f"--config-file={options}"]
