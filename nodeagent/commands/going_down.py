"""The verb `going-down`, which systemd runs when the machine does (agent/farewell.py)."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.arguments import add_verb
from nodeagent.commands.drain import drainer_of, say
from nodeagent.commands.node import need_root
from nodeagent.errors import Exit


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "going-down", run, example="sudo nodeagent going-down --reboot")
    parser.add_argument("--reboot", action="store_true", help="the machine comes back at once")


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the tasks have moved, or the machine can wait for that no longer."""
    need_root("going-down")
    from nodeagent.steps.drain import asking, records

    drainer = drainer_of()
    request = asking.announce(drainer, records.REBOOT if arguments.reboot else records.SHUTDOWN)
    if request is not None:
        say(drainer.follow(request, say).sentence)
    return Exit.OK
