"""Prevents a clone in another directory from becoming a second copy of a running stack."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from nodeagent.core.advice import Fix, Line, printable
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.machine.swarm.services import SwarmService

#: A branch may have added a service, and a removed one runs until `--prune`.
_SHARED_FOR_EACH_DIFFERENCE = 3


def services_by_stack(services: Iterable[SwarmService]) -> dict[str, set[str]]:
    """Return the keys that the services have in their files."""
    found: dict[str, set[str]] = {}
    for service in services:
        if service.stack and not service.is_one_off:
            key = service.name.removeprefix(f"{service.stack}_")
            found.setdefault(service.stack, set()).add(key)
    return found


def has_same_services(project: Project, running: Collection[str]) -> bool:
    """The services of inactive profiles may run or not."""
    own = set(project.model.get("services") or ())
    others = set(running).difference(project.inactive_services)
    shared, different = own & others, own ^ others
    return bool(shared) and len(shared) >= _SHARED_FOR_EACH_DIFFERENCE * len(different)


def refuse_second_copy(
    project: Project, services: Iterable[SwarmService], command_for: Callable[[str], str]
) -> None:
    """Raise RefusedError for a new stack that is probably a running one under another name.

    `command_for` returns the command that deploys the project as a stack.
    """
    running = services_by_stack(services)
    if not project.is_named_by_directory or project.name in running:
        return
    twins = sorted(name for name in running if has_same_services(project, running[name]))
    if twins:
        raise RefusedError(
            [
                printable(
                    f"the stack {project.name} would be new, and is only named after its "
                    f"directory, but its services already run as {' and as '.join(twins)}."
                ),
                *choices(twins, project.name, command_for),
            ]
        )


def choices(stacks: Sequence[str], new: str, command_for: Callable[[str], str]) -> list[Line]:
    """Return the commands that update each of the stacks, and that create the `new` one, if any."""
    lines: list[Line] = []
    for name in stacks:
        lines += [printable(f"To update the stack {name}:"), Fix(command_for(name))]
    if new:
        lines += [f"To create the stack {new}:", Fix(command_for(new))]
    return lines
