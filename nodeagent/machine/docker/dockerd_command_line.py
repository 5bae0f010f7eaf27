"""Where dockerd is installed, how to run it for its version or a validation, and its output.

The adapter `dockerd.py` and the facts of `diagnose` both run dockerd, each with its own
timeouts. This module has what they share.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from nodeagent.machine.model import CommandWord

PROGRAMS = (Path("/usr/sbin/dockerd"), Path("/usr/bin/dockerd"))  # Debian's package, Docker's own

# The first version with `--validate`, which checks a file without starting the daemon: moby v23.0.0
# cmd/dockerd/options.go.
VALIDATE_SINCE = (23, 0)

# The Engine's network database, relative to its data-root (moby libnetwork).
NETWORK_DB = Path("network/files/local-kv.db")

# The environment variable with a program's Consul token. dockerd and classic Swarm accept the token
# in no other way (libkv, consul/api).
CONSUL_TOKEN_VARIABLE = "CONSUL_HTTP_TOKEN"

# The log lines that report a crash, the more precise pattern first. Go's stack trace follows them.
CRASH_PATTERNS = (r'level=panic msg="((?:[^"\\]|\\.)*)"', r"^(?:panic|fatal error): (.*)")


def last_crash_message(lines: Sequence[str]) -> str:
    """Return the message of the last crash in dockerd's log; "" if there is none."""
    for pattern in CRASH_PATTERNS:
        for line in reversed(lines):
            crash = re.search(pattern, line)
            if crash:
                return crash[1]
    return ""


def major_minor(text: str) -> tuple[int, ...]:
    """Return (major, minor); a build without a number, such as `dev`, counts as newest."""
    numbers = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", text)
    if numbers is None:
        return (9999, 0)
    major, minor = numbers.groups()
    return (int(major), int(minor))


def parse_version_output(output: str) -> str:
    """Return the version in the output of `dockerd --version`, such as `20.10.24+dfsg1`; or ""."""
    match = re.search(r"version ([^\s,]+)", output)
    if match is None:
        return ""
    return match.group(1)


def validate_command(program: Path, command: Sequence[CommandWord], options: Path) -> list[str]:
    """Return the command that makes dockerd validate a daemon.json and exit.

    `command` is the ExecStart of the Engine's unit. Its flags are passed too, because an option
    that is set both as a flag and in the file is an error that dockerd finds only if it sees both.
    """
    flags = [word.text for word in command[1:]]
    return [str(program), *flags, "--validate", f"--config-file={options}"]
