"""The command `adopt`: start managing an existing Swarm.

With a cluster name and machines, it works over SSH (`laptop/adopt/`). Without them, it adopts only
this machine (`agent/operations/adopt.py`).
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.bootstrap import check_cluster_name, make_bootstrap
from nodeagent.commands.file_arguments import read_machine_list, release_finder
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core.advice import Line
from nodeagent.core.errors import Exit, UsageError
from nodeagent.machine.ssh.login import Login

if TYPE_CHECKING:
    from nodeagent.laptop.machines.machine_list import Target


def add_to(commands: Any) -> None:
    parser = add_command(commands, "adopt", run, example="nodeagent adopt demo 192.0.2.11 --plan")
    about = "the name of the cluster and of its directory; omit it to adopt only this machine"
    parser.add_argument("name", nargs="?", metavar="NAME", help=about)
    about = "a manager's SSH login, as [USER@]HOST[:PORT], or a machine list as for bootstrap"
    parser.add_argument("machines", nargs="?", metavar="MANAGER", help=about)
    actions = parser.add_mutually_exclusive_group()
    about = "show what was found and what would be done, without changing anything"
    actions.add_argument("--plan", action="store_true", help=about)
    about = "apply the whole spec to adopted nodes; this drains each node and restarts Docker"
    actions.add_argument("--options", action="store_true", help=about)
    about = "on a node: revert --options, with the same drain and restart"
    actions.add_argument("--as-found", action="store_true", help=about)
    about = "with NAME: remove nodeagent from all nodes; the Swarm keeps running"
    actions.add_argument("--back", action="store_true", help=about)
    about = "the release file to install (default: the release that you are running)"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "without NAME: the spec to install on this machine"
    parser.add_argument("--spec", type=Path, metavar="FILE", dest="spec_file", help=about)
    about = "without NAME: the secrets to install on this machine"
    parser.add_argument("--secrets", type=Path, metavar="FILE", dest="secrets_file", help=about)
    about = "with --back: do not ask for confirmation"
    parser.add_argument("-y", "--yes", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 on success. If adoption is not possible, raises RefusedError and changes nothing."""
    if arguments.name is not None:
        if arguments.machines is None or arguments.spec_file or arguments.as_found:
            raise UsageError(
                "to adopt a Swarm over SSH, run:", "nodeagent adopt NAME MANAGER [--plan]"
            )
        return _run_over_ssh(arguments)
    is_switch = arguments.options or arguments.as_found
    if not is_switch and (arguments.spec_file is None or arguments.back):
        raise UsageError(
            "specify a cluster name and a manager, or --spec node.yaml to adopt this machine"
        )
    require_root("adopt")
    if not is_switch:
        os.umask(0o022)  # as `install`
    from nodeagent.agent.operations import adopt
    from nodeagent.machine.local_host import local_host

    host = local_host()
    if is_switch:
        autolock = adopt.Autolock.with_unlock_key(host)
        adopt.switch_and_unlock(autolock, say, is_as_found=arguments.as_found)
    else:
        adopt.adopt(
            host,
            arguments.spec_file,
            arguments.secrets_file,
            _print_paragraph,
            is_plan=arguments.plan,
        )
    return Exit.OK


def _run_over_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop.adopt.adopt import Adopter

    check_cluster_name(arguments.name)
    targets = _parse_targets(arguments.machines)
    directory = Path(arguments.name)
    adopter = Adopter(make_bootstrap(directory), arguments.name, _print_paragraph)
    survey = adopter.survey(targets)
    if arguments.options:
        adopter.apply_options(survey)
    elif arguments.back:
        adopter.ask_and_undo_adoption(survey, is_confirmed=arguments.yes)
    else:
        adopter.adopt(survey, release_finder(arguments.program), is_plan=arguments.plan)
    return Exit.OK


def _parse_targets(machines_or_login: str) -> tuple[Target, ...]:
    """Return the machines in a list file, or the single manager at an SSH login."""
    from nodeagent.laptop.machines import machine_list

    if machines_or_login == "-" or Path(machines_or_login).exists():
        return machine_list.parse_lines(read_machine_list(Path(machines_or_login)))
    if not machine_list.LOGIN.fullmatch(machines_or_login):
        raise UsageError(f"{machines_or_login!r} is neither a file nor an address to log in")
    address = Login.parse(machines_or_login).host
    return (machine_list.Target(address, machines_or_login, address, "server"),)


def _print_paragraph(paragraph: Line) -> None:
    """Print a paragraph wrapped to the terminal; an indented one gets a hanging indent."""
    import textwrap

    from nodeagent.core.wrap_text import columns

    if isinstance(paragraph, str):
        indent = "    " if paragraph.startswith(" ") else ""
        paragraph = textwrap.fill(
            paragraph, columns(), subsequent_indent=indent, break_on_hyphens=False
        )
    say(paragraph)
