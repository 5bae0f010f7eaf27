"""The command `reset`: uninstall from this node. The work is in `agent/operations/reset.py`."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core import paths


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "reset",
        run,
        example="sudo nodeagent leave; sudo nodeagent reset",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help=(
            "continue even if this node has not left its cluster or is the Swarm's last manager, "
            "and also delete the copies that `recover` made"
        ),
    )
    parser.add_argument(
        "--drop-secrets",
        action="store_true",
        help=f"also delete {paths.SECRETS}, which may be the last copy of the cluster key",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(arguments: argparse.Namespace) -> int:
    require_root("reset")
    from nodeagent.agent.operations import reset
    from nodeagent.machine.local_host import local_host

    request = reset.ResetRequest(
        force=arguments.force, drop_secrets=arguments.drop_secrets, is_confirmed=arguments.yes
    )
    return reset.run(local_host(), request, say)
