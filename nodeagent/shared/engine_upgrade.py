"""The steps that upgrade Docker, for every finding and message that asks for a newer Engine.

A distribution rarely offers a newer Engine, so its nodes are switched to Docker's packages. Nodes
that already have those get a rolling update.
"""

from __future__ import annotations

from nodeagent.core.advice import Line
from nodeagent.core.control_characters import shell_command
from nodeagent.shared.engine_packages import SETTING
from nodeagent.shared.fixes import LAPTOP, Fix, Fixes, restarts, safe

#: For an Engine that is too old for nodeagent itself. Every supported release has a newer one.
UPGRADE_IN_PLACE = "apt-get update && apt-get install --only-upgrade '^docker(.io|-ce)$'"


def upgrade_fixes(directory: str, needed: str, *, has_dockers_packages: bool) -> Fixes:
    """Return the commands that upgrade all nodes to at least the Engine version `needed`."""
    push = shell_command("nodeagent", "push", directory)
    if not has_dockers_packages:
        return _edit(directory, f"set {SETTING} to docker"), restarts(push, place=LAPTOP)
    settings = (
        f"add engine to updates.packages, set updates.engine to {needed.partition('.')[0]}, "
        "and set updates.window to never if it has no value"
    )
    update = shell_command("nodeagent", "update", directory, "--now")
    return (
        _edit(directory, settings),
        safe(push, place=LAPTOP),
        restarts(update, place=LAPTOP, comment="then wait until status shows the new version"),
    )


def upgrade_advice(directory: str, needed: str) -> list[Line]:
    """Return the lines for a refusal, with the steps for either source. Commands are indented."""
    lines: list[Line] = []
    for has_dockers_packages, heading in (
        (False, "To upgrade Docker, switch the nodes to Docker's own packages:"),
        (True, "If they already have those packages, update them instead:"),
    ):
        fixes = upgrade_fixes(directory, needed, has_dockers_packages=has_dockers_packages)
        lines += [heading, *fixes]
    return lines


def _edit(directory: str, comment: str) -> Fix:
    file = shell_command(f"{directory}/cluster.yaml")
    return safe(f"${{EDITOR:-vi}} {file}", place=LAPTOP, comment=comment)
