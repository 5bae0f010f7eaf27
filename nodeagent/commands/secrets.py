"""The command `secrets` and its subcommands: `new`, `rotate` and `forget`.

`new` works anywhere and writes a file. The other two run on a server, and change the running
cluster.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, UsageError
from nodeagent.machine.terminal import confirm

if TYPE_CHECKING:
    from nodeagent.machine.protocols import Host
    from nodeagent.spec.spec import Spec


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "secrets",
        None,
        example="nodeagent secrets new secrets.json",
    )
    subcommands = parser.add_subparsers(
        title="commands", dest="of_secrets", required=True, metavar="COMMAND"
    )
    new = add_command(
        subcommands,
        "new",
        run_new,
        about="generate the keys for a new cluster, and write them to a file",
        example="nodeagent secrets new secrets.json",
    )
    about = "the file to create, with mode 600; it must not exist yet; - for stdout"
    new.add_argument("file", type=Path, metavar="FILE", help=about)

    rotate = add_command(
        subcommands,
        "rotate",
        run_rotate,
        about="on a server: rotate the cluster's keys; if interrupted, run it again",
        example="sudo nodeagent secrets rotate gossip",
    )
    rotate.add_argument(
        "what",
        choices=("gossip", "tokens", "ca", "swarm", "wireguard"),
        metavar="{gossip,tokens,ca,swarm,wireguard}",
        help="Consul's gossip key, its access tokens, the CA, the Swarm's join tokens, or each "
        "node's WireGuard key",
    )
    rotate.add_argument(
        "--without",
        action="append",
        default=[],
        metavar="NODE",
        help="do not wait for this lost node; it will need new keys if it returns",
    )

    forget = add_command(
        subcommands,
        "forget",
        run_forget,
        about="on a server: revoke a lost node's token, so that a new node can use its name",
        example="sudo nodeagent secrets forget worker1",
    )
    forget.add_argument("node", metavar="NODE", help="the lost node's host name")
    forget.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run_new(arguments: argparse.Namespace) -> int:
    """Write the keys of a new cluster; raises UsageError where it would replace a file."""
    from nodeagent.commands.private_files import keep_private, print_keys
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.pki.local_pki import LocalPki
    from nodeagent.spec import cluster_secrets

    files = LocalFiles()
    file = arguments.file
    if file == Path("-"):
        new_secrets = cluster_secrets.new(LocalPki(), SystemClock().now())
        text = cluster_secrets.dump(new_secrets)
        print_keys(text.reveal())
        return Exit.OK
    if files.exists(file):
        raise UsageError(
            f"{file} is there already, and a lost cluster key is a lost cluster: name another file"
        )
    new_secrets = cluster_secrets.new(LocalPki(), SystemClock().now())
    text = cluster_secrets.dump(new_secrets)
    keep_private(file)
    files.write(file, text.reveal(), 0o600)
    print(
        f"{file}: the keys of a new cluster. Keep it safe, there is no other copy; "
        f"{shell_command('nodeagent', 'user-data', '--secrets', file)} passes the required "
        "keys to new machines"
    )
    return Exit.OK


def run_rotate(arguments: argparse.Namespace) -> int:
    """Rotate one kind of keys on all nodes; returns when no node uses the old one."""
    spec, host = _secured_server("secrets rotate")
    from nodeagent.agent.operations.secrets import Rotation

    Rotation(spec, host, say, arguments.without).run(arguments.what)
    return Exit.OK


def run_forget(arguments: argparse.Namespace) -> int:
    """Delete a lost node's tokens from Consul."""
    spec, host = _secured_server("secrets forget")
    from nodeagent.agent.steps.acls import forget_now

    confirm_forget(arguments)
    forget_now(spec, host, arguments.node, say)
    return Exit.OK


def confirm_forget(arguments: argparse.Namespace) -> None:
    question = f"Revoke the tokens of {arguments.node}? If it still runs, Consul will refuse it."
    confirm(question, is_confirmed=arguments.yes)


def _secured_server(command: str) -> tuple[Spec, Host]:
    """Return this node's spec and host.

    Raises NotRootError, and UsageError anywhere but on a server of a secured cluster.
    """
    require_root(command)
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec import spec

    node = spec.load(paths.SPEC, spec.Spec)
    if not (node.is_server and node.is_secured):
        raise UsageError("only a server of a secured cluster can do that: run it on one")
    return node, local_host()
