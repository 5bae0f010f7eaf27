"""Replaces a destroyed node with a new machine of the same name (`nodeagent add --replace`).

The old node is never removed from machines.txt, so `servers` does not change, and if the address is
the same, no other node needs a new spec. Only two things prevent `add` from installing the new
machine: the old SSH host key, and a worker's token. Both are discarded here, once the cluster
confirms that the node is down. That is idempotent, and `add` can be resumed after an interruption,
so this command can be resumed too.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nodeagent.core.advice import Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import new_managers
from nodeagent.laptop.bootstrap.machine_facts import MachineFacts
from nodeagent.laptop.lost_node import LostNode, confirm_down
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import PushLock, hold_lock
from nodeagent.laptop.push.push import Pusher
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, RemoteCommandFailed, run_command
from nodeagent.laptop.ssh.inspector import SshInspector
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.laptop.volumes import volumes
from nodeagent.machine.model import short_hostname
from nodeagent.machine.ssh.client import HostKeyMismatch


@frozen_dataclass
class ReplaceRequest:
    """The arguments of one `nodeagent add --replace`."""

    machine: Target  # the new one
    # Runs `add` under this lock. It calls the given function once all its checks have passed.
    add: Callable[[PushLock, Callable[[], None]], None]
    is_plan: bool = False
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError if declined


def replace_machine(pusher: Pusher, request: ReplaceRequest) -> None:
    """Install a new machine in place of the node with the same name, whether listed or not.

    Raises RefusedError if the old node is still running, and whatever `add` raises.
    """
    cluster, new = pusher.cluster, request.machine
    old = cluster.find_machine(new.name)
    _check_against_list(cluster, old, new)
    facts = _inspect(cluster, new, waits=not request.is_plan)
    with hold_lock(cluster, [old] if old else [], is_plan=request.is_plan) as lock:
        if facts is not None and facts.is_node:
            cluster.say(f"{new.name}: is a node already")
            request.add(lock, lambda: None)
        else:
            _replace(pusher, request, facts, lock)


def _check_against_list(cluster: RemoteCluster, old: Target | None, new: Target) -> None:
    """Raise unless the new machine can replace the old one, and clashes with no other machine."""
    machines_file = cluster.directory.machines_file
    for listed in cluster.machines:
        if listed != old and listed.login[1:] == new.login[1:]:
            raise UsageError(
                f"{new.ssh} is the login of {listed.name} in {machines_file}: give that of the "
                f"new {new.name}"
            )
    if old is None:
        return
    if old.role != new.role:
        raise UsageError(
            f"{old.name} is a {old.role}, and so is the machine that replaces it: leave out "
            f"--role, and change it afterwards in {machines_file}"
        )
    if cluster.servers == [old]:
        restore = shell_command(
            "nodeagent", "restore", cluster.directory.path, "--machines", "FILE"
        )
        raise RefusedError(
            f"{old.name} is the only server, so a new one needs the cluster's backup:", restore
        )
    if old.login[1:] != new.login[1:]:
        answers = cluster.inspector.inspect_reachable([old])
        if any(facts.is_node for facts in answers.values()):
            raise RefusedError(
                f"{old.name} answers at {old.ssh}, and is a node: destroy it first, or remove it:",
                shell_command("nodeagent", "remove", cluster.directory.path, old.name),
            )


def _inspect(cluster: RemoteCluster, new: Target, *, waits: bool = True) -> MachineFacts | None:
    """Wait for the new machine, and return its facts; None if its host key is not the known one."""
    shell = CheckedShell(cluster.client, cluster.directory, cluster.say, accepts_new_machines=True)
    shell.add_targets([new])
    try:
        inspector = SshInspector(shell, cluster.clock, cluster.say)
        return inspector.inspect_all([new], waits=waits)[new.name]
    except HostKeyMismatch:
        return None


def _replace(
    pusher: Pusher, request: ReplaceRequest, facts: MachineFacts | None, lock: PushLock
) -> None:
    cluster, new = pusher.cluster, request.machine
    lost = confirm_down(cluster, new.name)
    server = _check_directory(pusher, new)
    cluster.say(f"{new.name}: is down, and the machine at {new.ssh} takes its place")
    if facts is None:
        cluster.say(f"{new.name}: has another host key now, which replaces the known one")
    data_lines = _describe_data(cluster, lost)
    for line in data_lines:
        cluster.say(line)
    if request.is_plan:
        if facts is not None:
            request.add(lock, lambda: None)
        return
    request.confirm(f"Replace {new.name} in cluster {cluster.directory.cluster_name()}?")
    lock.confirm()
    _check_is_new(new, facts or _trust_new_host_key(cluster, new))
    request.add(lock, partial(_release_name, cluster, server, new))
    for line in data_lines:  # again, since the installation has filled the screen
        cluster.say(line)


def _check_directory(pusher: Pusher, new: Target) -> Target:
    """Return a running server; raises RefusedError if the directory is an older copy."""
    cluster = pusher.cluster
    others = [each for each in cluster.machines if each != cluster.find_machine(new.name)]
    states = node_state.answered(node_state.read_states(cluster, others))
    written = pusher.read_cluster_yaml(states)
    pusher.check(pusher.plan_servers(states, written, written))
    servers = pusher.running_servers(states)
    if new.role == "server":
        new_managers.check_replacement(cluster, servers, new.name)
    return servers[0]


def _describe_data(cluster: RemoteCluster, lost: LostNode) -> list[Line]:
    """Return the lines that say which data was on the old machine, and how to restore it."""
    lines = list(lost.describe_data())
    restores = list(volumes.describe_backups_of(cluster, lost.name, onto=lost.name))
    if restores:
        lines.append("No task starts on the new machine without a volume that has a backup.")
    elif lines:
        lines.append("A task that starts on the new machine does not find that data.")
        lines.append(f"nodeagent has no backup of the volumes of {lost.name}.")
    return [*lines, *restores]


def _trust_new_host_key(cluster: RemoteCluster, new: Target) -> MachineFacts:
    """Replace the old machine's host key with the new one's, and return that machine's facts."""
    files = cluster.shell.replace_host_key(new.ssh)
    key = cluster.shell.known_host_key(new.ssh)
    cluster.say(f"{new.name}: trusted by its new key {key}, in {' and '.join(files)}")
    facts = _inspect(cluster, new)
    if facts is None:
        raise RefusedError(f"the host key at {new.ssh} has changed once more: run this again")
    return facts


def _check_is_new(new: Target, facts: MachineFacts) -> None:
    """Raise RefusedError if the machine would not become a new node with the old one's name."""
    if facts.is_node:
        raise RefusedError(
            f"{new.name} is a node already, and only its host key was new: to wait until it is "
            "ready, run this again"
        )
    if facts.hostname != short_hostname(new.name):
        command = new.login.command_line(shell_command("hostnamectl", "set-hostname", new.name))
        raise RefusedError(
            f"the machine at {new.ssh} is called {facts.hostname!r}, and needs the host name of "
            f"the one that it replaces:",
            command,
        )


def _release_name(cluster: RemoteCluster, server: Target, new: Target) -> None:
    """Revoke the old worker's tokens, so that the servers admit a new worker with its name."""
    if new.role != "worker":
        return
    name = short_hostname(new.name)
    try:
        run_command(cluster, server, "secrets", "forget", name, "--yes")
    except RemoteCommandFailed as error:
        if error.exit_code != Exit.USAGE:  # already revoked, or security is off
            raise
    else:
        cluster.say(f"{name}: the tokens of the old machine are revoked")
