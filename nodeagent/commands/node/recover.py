"""The verb `recover`: continue from one server after the quorum was lost for good.

Consul and the Swarm's managers need a majority to decide anything. When most servers are gone and
will not be back, an operator names them here, and the one that is left starts again alone, with all
data it has. Other survivors then `--rejoin` it. The work is done in
`agent/operations/recover/`.
"""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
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
    from nodeagent.agent.converge import cycle, pause
    from nodeagent.agent.operations.recover import lost_quorum, print_and_apply_plan
    from nodeagent.agent.steps.node import resolve_spec
    from nodeagent.machine.local_host import local_host

    if arguments.rejoin and arguments.gone:
        raise UsageError(
            "--rejoin is for servers that survived, and --gone for the server that recovers first"
        )
    host = local_host()
    spec = resolve_spec.load(host)
    if not spec.is_server:
        raise UsageError("only a server can recover the cluster: run it on one")
    copies = print_and_apply_plan.new_copies_directory(host.clock.now())
    gone_servers = tuple(dict.fromkeys(arguments.gone))
    request = lost_quorum.RecoveryRequest(copies, gone_servers, arguments.rejoin)

    def say(line: str) -> None:
        print(line, flush=True)

    if arguments.yes:
        pause.refuse_if_paused(host.files)
        print_and_apply_plan.recover(spec, host, request, say, cycle.apply_change)
    else:
        print_and_apply_plan.show_plan(spec, host, request, say)
    return Exit.OK
