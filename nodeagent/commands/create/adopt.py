"""The verb `adopt`: turn a running Swarm into a cluster.

With a name and machines it works over SSH, as `bootstrap` does; without, on this machine alone.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments.common_flags import PLAN_ENDING
from nodeagent.commands.arguments.machines_argument import read_machine_list
from nodeagent.commands.arguments.release_argument import release_finder
from nodeagent.commands.change.drain import make_drain_client
from nodeagent.commands.confirm import confirm
from nodeagent.commands.create.bootstrap import check_cluster_name, make_bootstrap
from nodeagent.commands.create.print_next_steps import print_next_steps
from nodeagent.commands.messages import say
from nodeagent.commands.node import apply
from nodeagent.commands.require_root_or_linux import require_root
from nodeagent.commands.run_or_query_steps import make_loop
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core import paths
from nodeagent.core.errors import Exit, UsageError
from nodeagent.machine.ssh.login import Login

if TYPE_CHECKING:
    from nodeagent.agent.converge.cycle import Cycle
    from nodeagent.agent.operations.unlock_manager import Autolock
    from nodeagent.laptop.machine_lists.machine_list import Target

READY_TIMEOUT_S = 900.0  # for a node to get the restart lock, restart its Engine and be ready


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "adopt", run, example="nodeagent adopt demo 192.0.2.11 --plan")
    about = "the cluster's name and directory, as for bootstrap; without it, this machine alone"
    parser.add_argument("name", nargs="?", metavar="NAME", help=about)
    about = "where to log in to a manager, as [USER@]HOST[:PORT]; or a list as for bootstrap"
    parser.add_argument("machines", nargs="?", metavar="MANAGER", help=about)
    actions = parser.add_mutually_exclusive_group()
    about = "show what is found and what would be done; change nothing"
    actions.add_argument("--plan", action="store_true", help=about)
    about = "apply the whole spec to adopted nodes: each is drained, and its Engine restarted"
    actions.add_argument("--options", action="store_true", help=about)
    about = "on a node: revert --options, with the same drain and restart"
    actions.add_argument("--as-found", action="store_true", help=about)
    about = "with NAME: remove nodeagent from all nodes; the Swarm keeps running"
    actions.add_argument("--back", action="store_true", help=about)
    about = "the file of a release for these machines; default: the one that runs here"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "without NAME: as for install"
    parser.add_argument("--spec", type=Path, metavar="FILE", dest="spec_file", help=about)
    parser.add_argument("--secrets", type=Path, metavar="FILE", dest="secrets_file", help=about)
    about = "with --back: do not ask first on a terminal"
    parser.add_argument("--yes", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when it is done; raises RefusedError, with nothing changed, where it cannot be."""
    if arguments.name is not None:
        if arguments.machines is None or arguments.spec_file or arguments.as_found:
            raise UsageError("over SSH, it is: nodeagent adopt NAME MANAGER [--plan]")
        return _run_over_ssh(arguments)
    if arguments.options or arguments.as_found:
        require_root("adopt")
        from nodeagent.agent.operations.unlock_manager import Autolock
        from nodeagent.machine.local_host import local_host

        _switch_options(Autolock.with_unlock_key(local_host()), is_as_found=arguments.as_found)
        return Exit.OK
    if arguments.spec_file is None or arguments.back:
        raise UsageError("name a cluster and a manager; or, for this machine, --spec node.yaml")
    return _adopt_this_machine(arguments)


def _run_over_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop.adoption.adopt_swarm import Adopter

    check_cluster_name(arguments.name)
    targets = _parse_targets(arguments.machines)
    directory = Path(arguments.name)
    adopter = Adopter(make_bootstrap(directory), arguments.name, _print_paragraph)
    if arguments.options:
        survey = adopter.survey(targets)
        adopter.apply_options(survey)
        _print_paragraph(survey.describe_applied_options())
    elif arguments.back:
        survey = adopter.survey(targets)
        names = ", ".join(member.name for member in survey.members if member.facts.is_adopted)
        if names:
            question = f"Remove nodeagent, Consul's data and the backups from {names}?"
            confirm(question, is_confirmed=arguments.yes)
        adopter.undo_adoption(survey)
        _print_paragraph(survey.describe_removal())
    else:
        find_program = release_finder(arguments.program)
        adopter.adopt(adopter.survey(targets), find_program, is_plan=arguments.plan)
        say(PLAN_ENDING if arguments.plan else "The nodes are ready.")
        if not arguments.plan:
            print_next_steps(adopter.ssh.directory)
    return Exit.OK


def _parse_targets(machines_or_login: str) -> tuple[Target, ...]:
    """Return the machines in a list file, or the one manager that a login names."""
    from nodeagent.laptop.machine_lists import machine_list

    if machines_or_login == "-" or Path(machines_or_login).exists():
        return machine_list.parse_lines(read_machine_list(Path(machines_or_login)))
    if not machine_list.LOGIN.fullmatch(machines_or_login):
        raise UsageError(f"{machines_or_login!r} is neither a file nor an address to log in")
    address = Login.parse(machines_or_login).host
    return (machine_list.Target(address, machines_or_login, address, "server"),)


def _print_paragraph(paragraph: str) -> None:
    """Print a paragraph wrapped to the terminal; an indented one gets a hanging indent."""
    import textwrap

    from nodeagent.core.wrap_text import columns

    indent = "    " if paragraph.startswith(" ") else ""
    say(textwrap.fill(paragraph, columns(), subsequent_indent=indent, break_on_hyphens=False))


def _adopt_this_machine(arguments: argparse.Namespace) -> int:
    """Record the adoption, and install: the agent does the rest."""
    require_root("adopt")
    os.umask(0o022)  # as `install`
    from nodeagent.agent.install import install
    from nodeagent.agent.operations import adopt_node
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec import spec

    host = local_host()
    node = spec.load(arguments.spec_file, spec.Spec)
    adoption = adopt_node.adoption_record(node, host)
    _print_paragraph(
        f"This machine becomes a {node.role} of cluster {node.cluster} at {adoption.address}, and "
        "gets nodeagent and a Consul. Its Engine, with its options and its role in the Swarm, "
        "stays as it is until `nodeagent adopt --options`."
    )
    if not arguments.plan:
        host.files.make_private_directory(paths.STATE)
        host.files.write(paths.ADOPTED, adoption.dump(), 0o600)
        install.install(host, arguments.spec_file, arguments.secrets_file)
    return Exit.OK


def _switch_options(autolock: Autolock, *, is_as_found: bool) -> None:
    """Switch this node to its spec's options or back, and unlock its Engine after the restart."""
    from nodeagent.agent.converge import pause
    from nodeagent.agent.operations import adopt_node

    def is_finished(cycle: Cycle) -> bool:
        is_locked = any(result.code == "swarm-locked" for result in cycle.results)
        was_locked = is_locked and bool(autolock.key.reveal())
        autolock.unlock()
        return cycle.is_ready or (cycle.is_blocked and not was_locked)

    def converge() -> Cycle:
        arguments = argparse.Namespace(spec=paths.SPEC, verb="adopt")
        return make_loop(arguments, apply.ProgressPrinter(sys.stdout)).run(
            is_finished, READY_TIMEOUT_S
        )

    pause.refuse_if_paused(autolock.host.files)
    adopt_node.switch_options(make_drain_client(), converge, say, is_as_found=is_as_found)


def prepare_for_reset(autolock: Autolock) -> None:
    """Prepare an adopted node for `reset`: if possible, drain it and revert its options first."""
    from nodeagent.agent.operations import adopt_node
    from nodeagent.shared.records.adoption import Adoption

    if not autolock.host.files.exists(paths.SPEC):
        return
    drainer = make_drain_client()
    adoption = Adoption.read(autolock.host.files)
    if adoption is not None and not adoption.is_as_found and adopt_node.can_be_drained(drainer):
        _switch_options(autolock, is_as_found=True)
    adopt_node.release(drainer.spec, autolock.host)
