"""The commands for machine images: `bake`, `seal` and `verify-image`.

They are used in that order. `bake` installs what all nodes of a cluster share, and `seal` removes
machine-specific data. `verify-image` checks whether any such data is left, even in an image that
was built without the other two. The work is done in `agent/operations/images.py`.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit


def add_to(commands: Any) -> None:
    bake = add_command(
        commands,
        "bake",
        run_bake,
        example="sudo nodeagent bake cluster.yaml",
    )
    bake.add_argument(
        "cluster", type=Path, metavar="CLUSTER.yaml", help="a cluster file, as for user-data"
    )

    seal = add_command(
        commands,
        "seal",
        run_seal,
        example="sudo nodeagent seal",
    )
    seal.add_argument(
        "--force",
        action="store_true",
        help=(
            "continue even if this node has not left its cluster, or has the last copy of the "
            "cluster key"
        ),
    )

    verify = add_command(
        commands,
        "verify-image",
        run_verify,
        example="sudo nodeagent verify-image --root /mnt",
    )
    verify.add_argument(
        "--root",
        type=Path,
        metavar="DIR",
        help="where the image is mounted (default: check this machine)",
    )
    verify.add_argument("--json", action="store_true", help="print JSON")


def run_bake(arguments: argparse.Namespace) -> int:
    """Return 0 when everything is installed; otherwise raises RefusedError or HostError."""
    require_root("bake")
    from nodeagent.agent.operations import images
    from nodeagent.commands import file_arguments
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec.keys import Cluster

    cluster = file_arguments.load(arguments.cluster, Cluster)
    images.bake(cluster, local_host())
    return Exit.OK


def run_seal(arguments: argparse.Namespace) -> int:
    """Return 0 when nothing specific to this machine is left.

    Raises RefusedError where a node or the last copy of a key would be lost, unless `--force`.
    """
    require_root("seal")
    from nodeagent.agent.operations import images
    from nodeagent.machine.local_host import local_host

    images.seal(local_host(), force=arguments.force)
    return Exit.OK


def run_verify(arguments: argparse.Namespace) -> int:
    require_root("verify-image")
    from nodeagent.agent.operations import images
    from nodeagent.machine.local_host import local_host

    return images.verify(local_host(), arguments.root, is_json=arguments.json)
