"""The command `tunnel`: forward a local port. The work is done in `laptop/applications/`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.cluster_argument import add_found_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command

MAX_PORT = 65535
DETAILS = """
It listens on 127.0.0.1 until you press Ctrl-C. The service does not have to
publish the port. After a restart or a move, new connections reach the new task."""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "tunnel", run, example="nodeagent tunnel demo db 5432")
    parser.description = f"{parser.description}\n{DETAILS}"
    add_found_cluster_argument(parser)
    about = "a service name, with or without the stack prefix, or a task name, such as web.2"
    parser.add_argument("service", metavar="SERVICE", help=about)
    about = "the TCP port in the service's container"
    parser.add_argument("port", type=partial(_port, 1), metavar="PORT", help=about)
    about = "the port on your computer, or 0 for any free port (default: the same as PORT)"
    parser.add_argument("--local", type=partial(_port, 0), metavar="PORT", help=about)
    parser.add_argument("--node", metavar="NAME", help="use the service's task on this node")


def _port(lowest: int, text: str) -> int:
    if text.isdecimal() and len(text) <= 5 and lowest <= int(text) <= MAX_PORT:
        return int(text)
    raise argparse.ArgumentTypeError(f"{text!r}: a port from {lowest} to {MAX_PORT} is needed")


def run(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory)
    from nodeagent.laptop.applications.tunnel import Tunnel

    tunnel = Tunnel(cluster, arguments.service, arguments.port, arguments.node)
    tunnel.run(arguments.port if arguments.local is None else arguments.local)
