"""Finds a service by the name that people type, which may lack its stack's prefix."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import UsageError
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import join_first

MAX_NAMES = 8  # in a message


def find_service(name: str, services: Sequence[SwarmService]) -> SwarmService | None:
    """Return the service with this name, with or without the stack prefix.

    Raises UsageError if several stacks have such a service.
    """
    matching = [each for each in services if each.name == name]
    matching = matching or [each for each in services if each.name == f"{each.stack}_{name}"]
    if len(matching) > 1:
        names = join_first(sorted(each.name for each in matching), MAX_NAMES)
        raise UsageError(one_line(f"several stacks have a service {name}: write one of {names}"))
    return matching[0] if matching else None
