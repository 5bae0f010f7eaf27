"""The command `deploy`: deploy a stack file. The work is done in `laptop/deploy/`."""

from __future__ import annotations

import argparse
import json
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import seconds
from nodeagent.commands.cluster_argument import find_cluster, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.core.advice import Say
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError

if TYPE_CHECKING:
    from nodeagent.laptop.deploy.masking import StackMask
    from nodeagent.laptop.deploy.read.project import Project
    from nodeagent.laptop.deploy.select.selection import Selection
    from nodeagent.laptop.deploy.specs import StackSpecs
    from nodeagent.laptop.ssh.cluster import RemoteCluster
    from nodeagent.machine.protocols import Files

TIMEOUT_S = 600.0
PLAN_HELP = "show what would be done, without changing the stack; a node may pull an image"


def add_to(commands: Any) -> None:
    parser = add_command(commands, "deploy", run, example="nodeagent deploy demo stack.yaml")
    parser.allows_options_between_positionals = True
    about = "the cluster directory (default: $NODEAGENT_CLUSTER, or the only one in this directory)"
    parser.add_argument("directory", type=Path, nargs="?", metavar="CLUSTER", help=about)
    about = (
        "a Compose file; several files are merged as Compose merges them (default: the files of "
        "the stack's last release, or else those that Compose finds)"
    )
    parser.add_argument("files", type=Path, nargs="*", metavar="FILE", help=about)
    about = "another way to specify a FILE, as in Compose; can be repeated"
    parser.add_argument(
        "-f", "--file", type=Path, action="append", default=[], metavar="FILE", help=about
    )
    about = (
        "the stack's name (default: `name` in the file, or else the name of the file's directory)"
    )
    parser.add_argument("--name", metavar="STACK", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    add_timeout_option(parser)
    about = "remove the stack's services that are no longer in the file, before others start"
    parser.add_argument("--prune", action="store_true", help=about)
    about = "deploy the newest image of each tag, even for a service whose image declares a volume"
    parser.add_argument("--pull", action="store_true", help=about)
    about = (
        "build each service that has `build`, now and later, even if a registry has its image; "
        "--no-build builds nothing"
    )
    parser.add_argument("--build", action=argparse.BooleanOptionalAction, help=about)
    about = "also deploy the services of this profile; can be repeated"
    parser.add_argument("--profile", action="append", default=[], metavar="NAME", help=about)
    about = "read variables from this file instead of .env; can be repeated"
    parser.add_argument(
        "--env-file", type=Path, action="append", default=[], metavar="FILE", help=about
    )
    parser.add_argument("--json", action="store_true", help="with --plan: print JSON")
    about = "print an override file that replaces what a Swarm cannot do, such as cpu_shares"
    parser.add_argument("--print-fixes", action="store_true", help=about)
    add_switch_option(parser)
    about = "run N replicas of a service, whatever the file says; 0 stops it; can be repeated"
    parser.add_argument(
        "--scale", type=_scale, action="append", default=[], metavar="SERVICE=N", help=about
    )


def add_switch_option(parser: argparse.ArgumentParser) -> None:
    about = "let this service start on another volume or path than it uses now; can be repeated"
    parser.add_argument("--switch-data", action="append", default=[], metavar="SERVICE", help=about)


def switching_services(stack: StackSpecs, arguments: argparse.Namespace) -> list[str]:
    """Return the full names for `--switch-data`; raises UsageError for an unknown one."""
    names = {key: each.name for each in stack.services for key in (each.name, each.key)}
    for unknown in (each for each in arguments.switch_data if each not in names):
        keys = ", ".join(sorted(each.key for each in stack.services))
        raise UsageError(
            f"--switch-data: stack {stack.name} has no service {unknown}; it has {keys}"
        )
    return [names[each] for each in arguments.switch_data]


def switch_options(arguments: argparse.Namespace) -> list[str]:
    return [word for name in arguments.switch_data for word in ("--switch-data", name)]


def add_timeout_option(parser: argparse.ArgumentParser) -> None:
    about = f"wait at most S seconds for the services (default: {TIMEOUT_S:g})"
    parser.add_argument("--timeout", type=seconds, default=TIMEOUT_S, metavar="S", help=about)


def logins_for(stack: StackSpecs, cluster: RemoteCluster) -> dict[str, str]:
    from nodeagent.machine.docker.image_names import registry_of
    from nodeagent.machine.docker.logins import read_logins

    registries = {registry_of(each.service.template.image) for each in stack.services}
    return read_logins(registries, cluster.say)


def run(arguments: argparse.Namespace) -> int:
    if arguments.json and (arguments.print_fixes or not arguments.plan):
        raise UsageError("--json prints the plan: use it with --plan, and without --print-fixes")
    _sort_operands(arguments)
    if arguments.print_fixes:
        from nodeagent.laptop.deploy.translate.fixes import override_file

        if not arguments.files:
            _select_files(open_cluster(arguments.directory), arguments)
        print(override_file(_read_project(arguments), str(arguments.directory)), end="")
        return Exit.OK
    cluster = open_cluster(arguments.directory, may_ask_nodes=True)
    from nodeagent.laptop.deploy.masking import mask_output
    from nodeagent.laptop.deploy.translate.stack import translate

    if not arguments.files:
        _select_files(cluster, arguments)
    project = _read_project(arguments)
    mask = mask_output(cluster, _as_typed(arguments))
    mask.add_project(project)
    stack = translate(project)
    mask.add_services(each.service for each in stack.services)
    try:
        _deploy(cluster, stack, project, arguments, mask)
    except RefusedError:
        for warning in project.url_warnings:  # again, since the logs have filled the screen
            (cluster.say_aside or cluster.say)(warning)
        raise
    return Exit.OK


def _sort_operands(arguments: argparse.Namespace) -> None:
    """Set `directory` and `files`. argparse takes the first word for the cluster in any case."""
    first = arguments.directory
    is_file = first is not None and not os.path.isdir(first)
    if is_file and (os.path.exists(first) or first.suffix in (".yaml", ".yml", ".json")):
        arguments.directory, arguments.files = None, [first, *arguments.files]
    if arguments.files and arguments.file:
        raise UsageError("the order of the files is unclear: write -f before each of them, or none")
    arguments.files = arguments.files or arguments.file
    arguments.directory = arguments.directory or find_cluster()


def _select_files(cluster: RemoteCluster, arguments: argparse.Namespace) -> None:
    """Complete the arguments as if the files had been typed, so that advice repeats them."""
    from nodeagent.commands.messages import say_on_stderr
    from nodeagent.laptop.deploy.select.selector import Selector
    from nodeagent.laptop.deploy.target import read_stack_labels

    chosen = Selector(
        typed=_selection(arguments),
        labels=read_stack_labels(cluster),
        environment=os.environ,
        command_for=partial(_command_for, arguments),
        say=say_on_stderr if arguments.json or arguments.print_fixes else cluster.say,
    ).select()
    arguments.files, arguments.env_file = chosen.files, chosen.env_files
    arguments.profile, arguments.name = chosen.profiles, chosen.name


def _selection(arguments: argparse.Namespace) -> Selection:
    from nodeagent.laptop.deploy.select.selection import Selection

    files, env_files = tuple(arguments.files), tuple(arguments.env_file)
    return Selection(files, env_files, tuple(arguments.profile), arguments.name)


def _read_project(arguments: argparse.Namespace) -> Project:
    from nodeagent.laptop.deploy.read.files import read_project
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.machine.linux.files import LocalFiles

    project = read_project(
        arguments.files,
        os.environ,
        name=arguments.name,
        profiles=arguments.profile,
        env_files=arguments.env_file,
    )
    has_filter = ClusterDirectory(arguments.directory, LocalFiles()).has_port_filter()
    return replace(project, has_port_filter=has_filter).scaled(dict(arguments.scale))


def _ignore_secret_files(project: Project, files: Files, say: Say) -> None:
    from nodeagent.laptop.ignore_files import keep_stack_out

    try:
        keep_stack_out(files, project.secret_files, project.paths[0].parent, say)
    except HostError as error:  # they exist already, so a refusal would protect nothing
        say(f"The stack's secrets are not ignored by git and Docker: {error}")


def _deploy(
    cluster: RemoteCluster,
    stack: StackSpecs,
    project: Project,
    arguments: argparse.Namespace,
    mask: StackMask,
) -> None:
    from nodeagent.commands.diagnose import explain_service
    from nodeagent.commands.messages import say_on_stderr
    from nodeagent.laptop.deploy.build.delivery import Delivery
    from nodeagent.laptop.deploy.deploy import Deployment, DeployRequest
    from nodeagent.laptop.deploy.plan.plan_output import plan_json
    from nodeagent.laptop.deploy.select.checkout import Checkout
    from nodeagent.laptop.deploy.select.same_services import refuse_second_copy
    from nodeagent.laptop.deploy.target import DeployTarget
    from nodeagent.laptop.services import ask_manager

    checkout = Checkout.of(project)
    origin = checkout.origin_of(project)  # before this command edits .gitignore
    if not arguments.plan:
        _ignore_secret_files(project, cluster.directory.files, cluster.say)
    if arguments.json:
        cluster = replace(cluster, say=say_on_stderr)
    request = DeployRequest(
        stack=stack.pulling() if arguments.pull else stack,
        command=_as_typed(arguments),
        is_pruning=arguments.prune,
        timeout_s=arguments.timeout,
        explain=partial(explain_service, cluster),
        logins=logins_for(stack, cluster),
        former_name=project.former_name or "",
        switching=switching_services(stack, arguments),
        origin=origin,
        checkout=checkout.root,
    )
    server, swarm, listed_at = ask_manager(cluster, stack.name)
    mask.add_services(each for each in swarm.services if each.stack == stack.name)
    if arguments.name is None:
        refuse_second_copy(project, swarm.services, partial(_command_for_stack, arguments))
    target = DeployTarget(cluster, server)
    delivery = Delivery(target, swarm)
    request = delivery.send(request, project, may_build=arguments.build)
    if delivery.is_used:  # a build may have taken minutes
        swarm, listed_at = target.read_swarm(stack.name)
    deployment = Deployment(request, target, cluster.directory, cluster.clock, cluster.say)
    if arguments.json:
        plan = deployment.plan(swarm)
        print(json.dumps(plan_json(plan), indent=2))
        deployment.warn_of_conflicts(plan)
    elif arguments.plan:
        deployment.preview(swarm)
    else:
        delivery.prepare_nodes(request.stack)
        if not deployment.report_if_up(swarm, listed_at):
            deployment.run(swarm)
        delivery.finish()


def _command_for_stack(arguments: argparse.Namespace, name: str) -> str:
    return _command_for(arguments, replace(_selection(arguments), name=name))


def _command_for(arguments: argparse.Namespace, selection: Selection) -> str:
    """Return the command with other files. One that only previews still does."""
    modes = {
        "--plan": arguments.plan,
        "--json": arguments.json,
        "--print-fixes": arguments.print_fixes,
    }
    return shell_command(*_as_typed(arguments, selection), *filter(modes.get, modes))


def _as_typed(arguments: argparse.Namespace, selection: Selection | None = None) -> list[str]:
    """Return the command with its options, for advice that repeats it."""
    selection = selection or _selection(arguments)
    command = ["nodeagent", "deploy", str(arguments.directory), *selection.words()]
    for key, replicas in arguments.scale:
        command += ["--scale", f"{key}={replicas}"]
    command += switch_options(arguments)
    if arguments.timeout != TIMEOUT_S:
        command += ["--timeout", f"{arguments.timeout:g}"]
    if arguments.build is not None:
        command.append("--build" if arguments.build else "--no-build")
    if arguments.pull:
        command.append("--pull")
    return [*command, "--prune"] if arguments.prune else command


def _scale(text: str) -> tuple[str, int]:
    key, _, replicas = text.partition("=")
    if not (key and replicas.isascii() and replicas.isdecimal()):
        raise argparse.ArgumentTypeError("write a service and its number of replicas, as in web=0")
    return key, int(replicas)
