"""The flags of `recover`. What it does and prints is in `agent/operations/recover.py`."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import add_verb
from nodeagent.core.errors import Exit, UsageError


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "recover",
        run,
        example="sudo nodeagent recover --yes --gone server2 --gone server3",
    )
    parser.add_argument(
        "--gone",
        action="append",
        default=[],
        metavar="NAME",
        help="a server that will never come back; can be repeated",
    )
    parser.add_argument(
        "--rejoin",
        action="store_true",
        help="another server has recovered: join it, and keep a copy of this one's old state",
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--yes", action="store_true", help="make the changes")
    about = "show what would be done, and change nothing; this is the default"
    actions.add_argument("--plan", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the server has recovered, or when it was shown what would be done.

    Raises UsageError on a worker, and RefusedError where recovering would do harm or the node is
    paused.
    """
    require_root("recover")
    from nodeagent.agent.operations import recover
    from nodeagent.machine.local_host import local_host

    if arguments.rejoin and arguments.gone:
        raise UsageError(
            "--rejoin is for servers that survived, and --gone for the server that recovers first"
        )
    host = local_host()
    copies = recover.new_copies_directory(host.clock.now())
    gone_servers = tuple(dict.fromkeys(arguments.gone))
    request = recover.RecoveryRequest(copies, gone_servers, arguments.rejoin)
    recover.run(host, request, is_plan=not arguments.yes)
    return Exit.OK
