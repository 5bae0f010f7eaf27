"""The verb `reset`: remove nodeagent from this machine, and restore the owner's files.

A node has to leave its cluster first (`leave`), unless `--force` is given or it was adopted. The
work is done in `agent/operations/reset.py`.
"""

from __future__ import annotations

import argparse
import sys
from typing import Any

from nodeagent.commands.confirm import confirm
from nodeagent.commands.create.adopt import prepare_for_reset
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.run_or_query_steps import exit_code
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "reset",
        run,
        example="sudo nodeagent leave; sudo nodeagent reset",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="even if this node has not left its cluster; also removes the copies from recover",
    )
    parser.add_argument(
        "--drop-secrets",
        action="store_true",
        help=f"remove {paths.SECRETS}, too: it may be the last copy of the cluster's key",
    )
    parser.add_argument("--yes", action="store_true", help="do not ask first on a terminal")


def run(arguments: argparse.Namespace) -> int:
    """Print what became of each of the owner's files, and return 0 when all are restored.

    Raises RefusedError while the agent runs or the node is paused, and where something would be
    lost that the given options do not allow.
    """
    require_root("reset")
    from nodeagent.agent.converge import pause
    from nodeagent.agent.operations import reset
    from nodeagent.agent.operations.unlock_manager import Autolock
    from nodeagent.machine.local_host import local_host

    host = local_host()
    pause.refuse_if_paused(host.files)
    _confirm_losses(set(reset.losses(host).values()), arguments)
    autolock = Autolock(host)
    if reset.is_adopted(host):
        reset.refuse_losses(host, force=arguments.force, drop_secrets=arguments.drop_secrets)
        autolock = Autolock.with_unlock_key(host)
        prepare_for_reset(autolock)
    with host.files.try_lock(paths.AGENT_LOCK) as is_acquired:
        if not is_acquired:
            hint = "systemctl disable --now nodeagent"
            raise RefusedError(f"the agent is running and would create it all again: {hint}")
        reset.refuse_losses(host, force=arguments.force, drop_secrets=arguments.drop_secrets)
        cycle = reset.reset(host, lambda _result: autolock.unlock())
    for result in cycle.results:
        print(f"{result.name}: {result.message}")
    if not cycle.is_ready:
        print(f"nodeagent: {cycle.message}", file=sys.stderr)
    return exit_code(cycle)


def _confirm_losses(needed_options: set[str], arguments: argparse.Namespace) -> None:
    """Ask on a terminal if the options allow a loss. If one is missing, a refusal follows."""
    is_given = {"--force": arguments.force, "--drop-secrets": arguments.drop_secrets}
    if not needed_options or not all(is_given[option] for option in needed_options):
        return
    lost = "this node's data of the cluster, and its backups"
    if "--drop-secrets" in needed_options:
        lost += f", and {paths.SECRETS}, which may be the last copy of the cluster's key"
    confirm(f"This deletes {lost}. Go on?", is_confirmed=arguments.yes)
