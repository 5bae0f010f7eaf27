"""The commands `validate` and `schema`: check the user's files, and print the spec's JSON Schema.

`validate` takes a spec, a cluster file, a cluster directory or a machine list. Both commands work
on any machine and without root. `validate` reads a file as strictly as the commands that create
nodes (see `file_arguments.py`), so they accept whatever it accepts.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_installation
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, Problem, SpecError, UsageError

if TYPE_CHECKING:
    from nodeagent.laptop.directory.directory import ClusterDirectory, ClusterYaml
    from nodeagent.laptop.machines.machine_list import Target
    from nodeagent.spec.keys import Cluster

log = logging.getLogger(__name__)

# Valid values in place of those that `bootstrap` finds, so that the rest of a file can be checked.
ADDED_BY_BOOTSTRAP = {"cluster": "demo", "servers": 1, "address": "eth0", "join": ["10.0.0.1"]}


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "validate",
        run_validate,
        example="nodeagent validate demo",
    )
    parser.add_argument(
        "file",
        type=Path,
        metavar="FILE",
        nargs="?",
        help=f"a cluster directory, a cluster file or a spec; - for stdin (default: {paths.SPEC})",
    )
    parser.add_argument(
        "--cluster-file",
        dest="cluster",
        action="store_true",
        help="check FILE as a cluster file, which has no role",
    )
    about = "check a machine list, and print each machine's name, login, address and role"
    parser.add_argument("--machines", type=Path, metavar="FILE", help=about)
    about = "with --machines: the machines that become servers, overriding the list"
    parser.add_argument("--servers", metavar="NAME,…", default="", help=about)
    parser.add_argument("--json", action="store_true", help="print the parsed result as JSON")
    parser.add_argument(
        "--try",
        action="store_true",
        dest="must_try_files",
        help="also download the files that it refers to, and verify their digests",
    )
    add_command(
        commands,
        "schema",
        run_schema,
        example="nodeagent schema > node.schema.json",
    )


def run_validate(arguments: argparse.Namespace) -> int:
    """Return 0 when all is valid.

    Raises SpecError, with every problem, for a spec or a directory that is not. For a list of
    machines it raises UsageError, as `bootstrap` does.
    """
    file = arguments.file or paths.SPEC
    if arguments.machines is not None:
        if arguments.file or arguments.cluster or arguments.must_try_files:
            raise UsageError("with --machines, leave out FILE, --cluster-file and --try")
        _validate_machines(arguments)
    elif arguments.servers:
        raise UsageError("--servers is for a list of machines: name that with --machines FILE")
    elif os.path.isdir(file) and str(file) != "-":
        _validate_directory(file, arguments)
    else:
        if arguments.file is None:
            require_installation("validate")
        _validate_file(file, arguments)
    return Exit.OK


# -- Machine lists


def _validate_machines(arguments: argparse.Namespace) -> None:
    from nodeagent.commands.file_arguments import read_machine_list
    from nodeagent.laptop.machines import machine_list

    servers = [name for name in arguments.servers.split(",") if name]
    text = read_machine_list(arguments.machines)
    targets = machine_list.parse_lines(text, servers, is_whole_cluster=True)
    machine_list.check_roles(targets)
    if arguments.json:
        print(json.dumps({"machines": _machines_as_json(targets)}, indent=2), flush=True)
    else:
        print(machine_list.dump(targets), end="", flush=True)
    _warn_of_roles(targets)
    _warn_of_addresses(targets)


def _machines_as_json(targets: Sequence[Target]) -> list[dict[str, str]]:
    return [
        {"name": target.name, "login": target.ssh, "address": target.address, "role": target.role}
        for target in targets
    ]


def _warn_of_roles(targets: Sequence[Target]) -> None:
    from nodeagent.laptop.machines import machine_list

    warning = machine_list.role_warning(targets)
    if warning:
        log.warning("%s", warning)


def _warn_of_addresses(targets: Sequence[Target]) -> None:
    from nodeagent.laptop.machines import machine_list

    warning = machine_list.address_warning(targets)
    if warning:
        log.warning("%s", warning)


# -- Specs and cluster files


def _validate_file(file: Path, arguments: argparse.Namespace) -> None:
    from nodeagent.machine import input_file
    from nodeagent.spec import spec

    try:
        loaded_spec = _load_cluster_file(file) if arguments.cluster else _load_spec_or_cluster(file)
    except SpecError as error:
        first, *others = error.problems
        if first.path or first.hint or file.suffix not in (".txt", ".ini", ".csv"):
            raise
        command = shell_command("nodeagent", "validate", "--machines", file)
        first = first._replace(hint="for a list of machines:", command=command)
        raise SpecError((first, *others)) from error
    file_name = input_file.display_name(file)
    if arguments.must_try_files:
        verify_file_digests(loaded_spec, file_name)
    if arguments.json:
        print(json.dumps(spec.dump(loaded_spec), indent=2))
    elif arguments.cluster or isinstance(loaded_spec, spec.Spec):
        print(f"{file_name}: valid")
    else:
        print(f"{file_name}: valid as a cluster file, since it has no role")


def _load_spec_or_cluster(file: Path) -> Cluster:
    """Read a node's spec, or a cluster file if it has no role and is not named like a spec."""
    from nodeagent.commands import file_arguments
    from nodeagent.spec import spec

    try:
        return file_arguments.load(file, spec.Spec)
    except SpecError as error:
        lacks_role = any(each.path == "role" and each.line is None for each in error.problems)
        if not lacks_role:
            raise
        if paths.SPEC.name in (file.name, file.resolve().name):
            raise
        if not _can_be_read_again(file):
            note = Problem(
                error.problems[0].file, None, "", "if it is a cluster file, add --cluster-file"
            )
            raise SpecError((*error.problems, note)) from None
    return _load_cluster_file(file)


def _load_cluster_file(file: Path) -> Cluster:
    """Read a cluster file. If keys are missing, the error explains which command needs them."""
    from nodeagent.commands import file_arguments
    from nodeagent.laptop.directory.directory import ClusterYaml
    from nodeagent.spec import document
    from nodeagent.spec.keys import Cluster

    try:
        return file_arguments.load(file, Cluster)
    except SpecError:
        if not _can_be_read_again(file):
            raise
        partial = ClusterYaml(file, document.read(file))
        content = partial.content
        missing = [key for key in ("cluster", "servers", "address") if key not in (content or {})]
        if content is None or not missing:
            raise
    # Rules for several keys are checked only in a complete file.
    problems = _problems_in(partial, ADDED_BY_BOOTSTRAP)
    message = f"lacks {', '.join(missing)}: bootstrap adds what is missing, but user-data needs it"
    hint = "for bootstrap, save it as NAME/cluster.yaml, and run"
    command = "nodeagent validate NAME"
    if file.name == "cluster.yaml":
        command = shell_command("nodeagent", "validate", file.parent)
        hint = "for bootstrap, check its directory:"
    raise SpecError((*problems, Problem(str(file), None, "", message, hint, command)))


def _can_be_read_again(file: Path) -> bool:
    """Whether this is a regular file, and not standard input or a pipe."""
    from nodeagent.machine import input_file

    return file != input_file.STANDARD_INPUT and file.is_file()


def _problems_in(file: ClusterYaml, defaults: Mapping[str, Any]) -> list[Problem]:
    try:
        file.parse(defaults)
    except SpecError as error:
        line_count = len(file.text.splitlines())  # the defaults are on later lines
        return [
            problem if (problem.line or 0) <= line_count else problem._replace(line=None)
            for problem in error.problems
        ]
    return []


# -- Cluster directories


def _validate_directory(path: Path, arguments: argparse.Namespace) -> None:
    """Check cluster.yaml, machines.txt and nodes/*.yaml, as far as they exist."""
    from nodeagent.commands import file_arguments
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.spec import spec

    directory = ClusterDirectory(path, LocalFiles())
    cluster_yaml = directory.cluster_yaml()
    problems = _problems_in(cluster_yaml, ADDED_BY_BOOTSTRAP)
    valid_yaml = replace(cluster_yaml, text="") if problems else cluster_yaml
    cluster = valid_yaml.parse(ADDED_BY_BOOTSTRAP)
    settings = spec.dump(cluster)
    machines, list_problems = _read_machines(directory)
    problems += list_problems
    node_files = _node_files(directory, machines)
    for node_file in node_files:
        try:
            node_file.laid_over(cluster)
        except SpecError as error:
            problems += error.problems

    files = [cluster_yaml.path, directory.machines_file, *(each.path for each in node_files)]
    files = [file for file in files if directory.files.exists(file)]
    if not files:
        message = "is a directory without cluster.yaml or machines.txt"
        problems.append(
            Problem(str(path), None, "", message, "specify a cluster directory or a file")
        )
    if problems:
        raise SpecError(tuple(problems))
    directory.check_settings(cluster, file_arguments.check_strictly)
    directory.check_own_cloud_config()
    if arguments.must_try_files:
        verify_file_digests(cluster, str(cluster_yaml.path))
    if arguments.json:
        for key in ADDED_BY_BOOTSTRAP.keys() - (cluster_yaml.content or {}).keys():
            del settings[key]
        print(json.dumps({"settings": settings, "machines": _machines_as_json(machines)}, indent=2))
    else:
        print("\n".join(f"{file}: valid" for file in files), flush=True)
    _warn_of_roles(machines)
    if not cluster_yaml.address:
        _warn_of_addresses(machines)


def _read_machines(directory: ClusterDirectory) -> tuple[Sequence[Target], list[Problem]]:
    """Return the machines in the directory's list, or else what is wrong with it."""
    from nodeagent.laptop.machines import machine_list

    text = directory.files.read(directory.machines_file)
    if text is None:
        return (), []
    try:
        machines = machine_list.parse_lines(text, is_whole_cluster=True)
        machine_list.check_roles(machines)
    except UsageError as error:
        return (), [Problem(str(directory.machines_file), None, "", str(error))]
    return machines, []


def _node_files(directory: ClusterDirectory, machines: Sequence[Target]) -> list[ClusterYaml]:
    """Return the files in nodes/, and warn of those that no node would get."""
    nodes = directory.path / "nodes"
    machine_names = {machine.name for machine in machines}
    node_files = []
    for file in map(nodes.joinpath, directory.files.names(nodes)):
        if file.suffix == ".yml":
            log.warning("%s is not read: rename it to %s.yaml", file, file.stem)
        if file.suffix != ".yaml" or file.name.startswith("."):
            continue
        if machines and file.stem not in machine_names:
            log.warning("%s matches no machine in the list: rename it, or delete it", file)
        node_files.append(directory.node_yaml(file.stem))
    return node_files


def verify_file_digests(cluster: Cluster, file_name: str) -> None:
    """Fetch every file that the spec names, and print its digest on standard error.

    Raises SpecError where the spec has another digest, and HostError if a download fails.
    """
    from nodeagent.commands import file_arguments
    from nodeagent.machine.network.http_download import WebFetcher

    problems = []
    for file in file_arguments.named_files(cluster):
        if file.location is None:
            continue
        digest = WebFetcher().digest(file.location)
        print(f"{file.location}: its sha256 is {digest}", file=sys.stderr)
        if file.sha256 not in (None, digest):
            path = f"{file.section}.sha256"
            message = f"is {file.sha256}, and that of {file.location} is {digest}"
            problems.append(Problem(file_name, None, path, message, "correct one of them"))
    if problems:
        raise SpecError(tuple(problems))


def run_schema(_arguments: argparse.Namespace) -> int:
    """Print the schema, with which editors check and complete a node.yaml."""
    from nodeagent.spec import json_schema

    print(json.dumps(json_schema.json_schema(), indent=2))
    return Exit.OK
