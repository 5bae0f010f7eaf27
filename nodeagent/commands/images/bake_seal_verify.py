"""The verbs for images: `bake`, `seal` and `verify-image`.

A machine becomes an image in that order: `bake` installs what all nodes of a cluster share, `seal`
removes what is specific to one machine, and `verify-image` checks whether any of that is left, even
in an image that was made without the other two. The work is done in
`agent/operations/bake_image.py` and `agent/operations/seal_image.py`.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit, UsageError


def add_to(verbs: Any) -> None:
    bake = add_verb(
        verbs,
        "bake",
        run_bake,
        example="sudo nodeagent bake cluster.yaml",
    )
    bake.add_argument(
        "cluster", type=Path, metavar="CLUSTER.yaml", help="a cluster file, as for user-data"
    )

    seal = add_verb(
        verbs,
        "seal",
        run_seal,
        example="sudo nodeagent seal",
    )
    seal.add_argument(
        "--force",
        action="store_true",
        help="even if this node has not left its cluster, or has the last copy of its key",
    )

    verify = add_verb(
        verbs,
        "verify-image",
        run_verify,
        example="sudo nodeagent verify-image --root /mnt",
    )
    verify.add_argument(
        "--root",
        type=Path,
        metavar="DIR",
        help="where the image is mounted; default: this machine",
    )
    verify.add_argument("--json", action="store_true", help="as JSON")


def run_bake(arguments: argparse.Namespace) -> int:
    """Return 0 when all is in place; raises RefusedError or HostError when it cannot be."""
    require_root("bake")
    from nodeagent.agent.operations import bake_image
    from nodeagent.commands.arguments import spec_argument
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec.keys_and_defaults.top_level import Cluster

    cluster = spec_argument.load(arguments.cluster, Cluster)
    bake_image.bake(cluster, local_host())
    return Exit.OK


def run_seal(arguments: argparse.Namespace) -> int:
    """Return 0 when nothing specific to this machine is left.

    Raises RefusedError where a node or the last copy of a key would be lost, unless `--force`.
    """
    require_root("seal")
    from nodeagent.agent.operations import seal_image
    from nodeagent.machine.local_host import local_host

    seal_image.seal(local_host(), force=arguments.force)
    print("sealed: power it off and make the image; if it boots before, seal it again")
    return Exit.OK


def run_verify(arguments: argparse.Namespace) -> int:
    """Return 0 when the image is fit to be cloned, and 3 when something must be removed first.

    An image that is mounted at `--root` is only read: none of its programs is run.
    """
    require_root("verify-image")
    from nodeagent.agent.operations import seal_image
    from nodeagent.machine.local_host import local_host

    host = local_host()
    root = arguments.root
    if root is not None:
        host.files.chroot(root)
    if not host.files.names(Path("/etc")):
        raise UsageError(f"{root} has no /etc: mount the image's root file system there")
    leftovers = [
        {"path": str(leftover.path), "why": leftover.reason, "fix": leftover.fix(root)}
        for leftover in seal_image.leftovers(host)
    ]
    if arguments.json:
        print(json.dumps({"schema_version": 1, "leftovers": leftovers}, indent=2))
    else:
        for leftover in leftovers:
            print(f"{leftover['path']}: {leftover['why']} ({leftover['fix']})")
        count = len(leftovers)
        print(f"{count} things must not be cloned" if count else "fit to be cloned")
    return Exit.BLOCKED if leftovers else Exit.OK
