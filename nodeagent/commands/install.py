"""The command `install`: make this machine a node. The work is done in `agent/install.py`."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "install",
        run,
        example="sudo nodeagent install --spec node.yaml --secrets secrets.json",
    )
    parser.add_argument(
        "--spec",
        type=Path,
        metavar="FILE",
        dest="spec_file",
        help=f"the spec, which is installed as {paths.SPEC}",
    )
    parser.add_argument(
        "--secrets",
        type=Path,
        metavar="FILE",
        dest="secrets_file",
        help=f"the keys, which are installed as {paths.SECRETS}",
    )
    parser.add_argument(
        "--no-start",
        action="store_true",
        help="enable the agent without starting it, for example in an image",
    )


def run(arguments: argparse.Namespace) -> int:
    """Return 0 on success. If a file is invalid, raises SpecError and changes nothing.

    The agent is started, and restarted if anything was changed, unless `--no-start`.
    """
    require_root("install")
    # The user may have set umask 077 to create the keys. Any user may run `status`, so the program
    # has to be world-readable.
    os.umask(0o022)
    from nodeagent.agent import install
    from nodeagent.machine.local_host import local_host

    install.install(
        local_host(),
        arguments.spec_file,
        arguments.secrets_file,
        start=not arguments.no_start,
    )
    return Exit.OK
