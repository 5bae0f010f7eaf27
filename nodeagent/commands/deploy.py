"""The command `deploy`: deploy a stack file. The work is done in `laptop/deploy/`."""

from __future__ import annotations

import argparse
import os
from functools import partial
from pathlib import Path
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP, seconds
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command

TIMEOUT_S = 600.0


def add_to(commands: Any) -> None:
    parser = add_command(commands, "deploy", run, example="nodeagent deploy demo stack.yaml")
    parser.allows_options_between_positionals = True
    add_cluster_argument(parser)
    about = "a stack file; several files are merged as Docker merges them"
    parser.add_argument("files", type=Path, nargs="+", metavar="FILE", help=about)
    about = (
        "the stack's name (default: `name` in the file, or else the name of the file's directory)"
    )
    parser.add_argument("--name", metavar="STACK", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    about = f"wait at most S seconds for the services (default: {TIMEOUT_S:g})"
    parser.add_argument("--timeout", type=seconds, default=TIMEOUT_S, metavar="S", help=about)
    about = "remove the stack's services that are no longer in the file, before others start"
    parser.add_argument("--prune", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    from nodeagent.commands.diagnose import explain_service
    from nodeagent.laptop.deploy import deploy
    from nodeagent.laptop.deploy.stack import read_stack
    from nodeagent.laptop.deploy.stack_files import StackFiles
    from nodeagent.machine.docker.cli import DockerCli

    cluster, docker = open_cluster(arguments.directory), DockerCli()
    command = ["nodeagent", "deploy", *map(str, (arguments.directory, *arguments.files))]
    if arguments.name is not None:
        command += ["--name", arguments.name]
    request = deploy.DeployRequest(
        stack=read_stack(StackFiles(arguments.files, os.environ), arguments.name, docker),
        command=command,
        is_plan=arguments.plan,
        is_pruning=arguments.prune,
        timeout_s=arguments.timeout,
        explain=partial(explain_service, cluster),
    )
    return deploy.run(cluster, docker, request)
