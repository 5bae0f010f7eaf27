"""The commands `pause` and `resume`: a paused agent keeps observing, but changes nothing.

A marker file pauses the agent; see `agent/converge/pause.py`.
"""

from __future__ import annotations

import argparse
import os
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "pause",
        run_pause,
        example="sudo nodeagent pause looking into slow disks",
    )
    parser.add_argument(
        "reason", nargs="*", metavar="REASON", help="the reason for the pause, which `status` shows"
    )
    add_command(
        commands,
        "resume",
        run_resume,
        example="sudo nodeagent resume",
    )


def run_pause(arguments: argparse.Namespace) -> int:
    """Return 0 once the agent makes no more changes; an existing pause is kept as it is.

    Raises HostError when a round of the agent does not end in two minutes.
    """
    require_root("pause")
    from nodeagent.agent.converge import pause
    from nodeagent.machine.local_host import local_host

    user = os.environ.get("SUDO_USER", "root")
    reason = " ".join(arguments.reason)
    begun_pause = pause.begin(local_host(), user, reason)
    print(
        f"{begun_pause}: the agent watches and reports, and changes nothing; sudo nodeagent resume"
    )
    return Exit.OK


def run_resume(_arguments: argparse.Namespace) -> int:
    """Return 0, even if the node was not paused."""
    require_root("resume")
    from nodeagent.agent.converge import pause
    from nodeagent.machine.local_host import local_host

    files = local_host().files
    ended_pause = pause.read(files)
    files.remove(paths.PAUSED)
    if ended_pause is None:
        print("this node was not paused")
        return Exit.OK
    print(f"this node was {ended_pause}: the agent continues")
    return Exit.OK
