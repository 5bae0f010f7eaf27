"""The flags of `install`. What it does and prints is in `agent/install.py`."""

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
    """Return 0 when all is in place; raises SpecError, with nothing changed, when a file is wrong.

    The agent is started, and restarted if anything was changed, unless `--no-start`.
    """
    require_root("install")
    # The operator may have set 077 to make the keys. Everybody may ask for the status, so everybody
    # has to be able to read the program.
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
