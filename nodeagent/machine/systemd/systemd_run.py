"""Command lines of systemd-run(1), which has the service manager run a command as a transient unit.

The command then runs outside the sandbox of the agent's unit, and outlives the calling process.
"""

from __future__ import annotations

from collections.abc import Iterable


def command_line(
    *command: str, options: Iterable[str], properties: Iterable[str] = ()
) -> list[str]:
    """Return the words to run; `properties` are the unit's, as NAME=VALUE."""
    settings = [f"--property={setting}" for setting in properties]
    return ["systemd-run", "--quiet", "--collect", *options, *settings, *command]
