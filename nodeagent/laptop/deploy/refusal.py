"""Why a stack cannot be changed in this cluster, although its files are correct."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.advice import Fix, Line, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Problem, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.swarm_listing import SwarmListing

FREE_SPACE = "Free some space there, and deploy again."


@frozen_dataclass
class Refusal:
    problem: Problem
    advice: Sequence[Line] = ()


def refusal_error(stack: str, refusals: Sequence[Refusal]) -> RefusedError:
    lines: list[Line] = [f"stack {stack} was not changed:"]
    for refusal in refusals:
        lines += map(printable, (f"{refusal.problem}.", *refusal.advice))
    return RefusedError(lines)


def unknown_stack_error(name: str, swarm: SwarmListing) -> UsageError:
    service = swarm.by_name.get(name)
    if service and service.stack:
        return UsageError(f"{name} is a service; this command takes its stack, {service.stack}")
    stacks = ", ".join(sorted({each.stack for each in swarm.services} - {""})) or "none"
    return UsageError(one_line(f"the cluster has no stack {name}; it has {stacks}"))


def describe_full_disk(image: str, node: str, mount_point: str) -> str:
    return f"the disk {mount_point} of {node} is full, so that node cannot use the image {image}"


def how_to_pull(command: Sequence[str], *, is_rollback: bool) -> list[Line]:
    """Return the advice for a service that cannot keep its image."""
    if is_rollback:
        return ["To take the registry's image, deploy the file of that release with --pull."]
    return [
        "To take the registry's image for this service only, write `pull_policy: always`.",
        "To take the newest images for all services:",
        Fix(shell_command(*command, "--pull")),
    ]
