"""Prevents `bootstrap` from joining the wrong cluster, or from creating a duplicate of one."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.directory.records import servers_among
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.inspector import SshInspector
from nodeagent.shared.backups.restore_source import RestoreSource


def check_which_cluster(
    directory: ClusterDirectory,
    inspector: SshInspector,
    request: BootstrapRequest,
    facts: FactsByName,
    running_servers: Sequence[Target],
) -> None:
    """Raise RefusedError if new machines might join or duplicate a cluster by mistake."""
    if request.source is not None:
        _check_servers_are_new(request.source, running_servers, facts)
        return
    if not request.may_create:
        return
    new = [target for target in request.targets if not facts[target.name].is_node]
    if new and (running_servers or directory.machines()):
        _check_directory_name(directory, new)
    if not running_servers:
        _check_listed_servers_are_gone(
            directory, inspector, request.targets, are_destroyed=request.are_destroyed
        )


def _check_servers_are_new(
    source: RestoreSource, servers: Sequence[Target], facts: FactsByName
) -> None:
    """Refuse servers that are already nodes, unless an earlier restore of this backup made them."""
    for server in servers:
        if source.sha256 not in facts[server.name].spec:
            raise RefusedError(
                f"{server.name} is already a server of a cluster, and a backup can only be "
                "restored onto new machines: recover that cluster with `nodeagent recover`, or "
                "`nodeagent reset` the machine"
            )


def _check_directory_name(directory: ClusterDirectory, new_machines: Sequence[Target]) -> None:
    """Raise RefusedError if the directory is not named after its cluster, which suggests a copy."""
    name = directory.cluster_name()
    if name in (directory.path.name, directory.path.resolve().name):
        return
    first = min(new_machines, key=lambda machine: machine.role)
    address = [first.address] if first.has_separate_address else []
    add = shell_command(
        "nodeagent", "add", directory.path, first.name, first.ssh, *address, "--role", first.role
    )
    raise RefusedError(
        f"{directory.path} is the directory of cluster {name}, so these machines would get the "
        f"name and the keys of {name}. For a new cluster, name a directory that does not exist "
        f"yet. To add them to {name}, call the directory {name}, or add one at a time:",
        add,
    )


def _check_listed_servers_are_gone(
    directory: ClusterDirectory,
    inspector: SshInspector,
    targets: Sequence[Target],
    *,
    are_destroyed: bool,
) -> None:
    """Raise RefusedError if `targets` would create a cluster while the old one may still run.

    With `are_destroyed`, the user has confirmed that the unreachable servers no longer exist.
    """
    logins = {target.login[1:] for target in targets}
    servers = [each for each in servers_among(directory.machines()) if each.login[1:] not in logins]
    answers = inspector.inspect_reachable(servers)
    name = directory.cluster_name()
    for server in servers:
        if server.name in answers and answers[server.name].is_node:
            raise RefusedError(
                f"cluster {name} is running, with {server.name} at {server.ssh}, and these "
                "machines would create a second one with its keys. For a new cluster, name a "
                f"directory that does not exist yet. To add them to {name}, give them names that "
                f"are not in {directory.machines_file}"
            )
    silent = [server.name for server in servers if server.name not in answers]
    if silent and not are_destroyed:
        raise RefusedError(
            f"cluster {name} may still run, and these machines would create a second one with its "
            f"keys: of the servers in {directory.machines_file}, {', '.join(silent)} cannot be "
            f"reached. To add the machines to {name}, run this again when one answers. If they no "
            "longer exist, add --destroyed"
        )
