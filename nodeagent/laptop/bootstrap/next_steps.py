"""Prints the closing advice of `bootstrap` and `adopt`."""

from __future__ import annotations

from nodeagent.core.advice import Fix, Say, advise
from nodeagent.core.control_characters import shell_command
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.status import ClusterStatus


def print_surviving_workers(directory: ClusterDirectory, state: ClusterStatus, say: Say) -> None:
    """Print the commands that list the workers which have joined a restored cluster again."""
    logins = {state.node_of(each): each.ssh for each in reversed(directory.earlier_machines())}
    unlisted = state.unlisted(directory.machines())
    workers = [node for node in unlisted if node.role == "worker" and node.state != "missing"]
    workers = [node for node in workers if not node.name.startswith("-")]  # it would be an option
    if not workers:
        return
    say(
        f"Surviving workers are missing from {directory.machines_file}, and their settings still "
        "list the old servers. To correct both, run:"
    )
    for node in workers:
        login = logins.get(node, node.address)
        say(Fix(shell_command("nodeagent", "add", directory.path, node.name, login)))
    say(Fix(shell_command("nodeagent", "push", directory.path)))


def print_next_steps(directory: ClusterDirectory, say: Say) -> None:
    """Explain the files in the cluster directory, and the commands to run next."""
    if directory.files.exists(directory.secrets_file):
        say(f"Keep {directory.secrets_file} safe: it is the cluster's key.")
    user_data = " and ".join(str(directory.user_data_file(role)) for role in ("server", "worker"))
    say(f"User-data for more machines: {user_data}")
    push = shell_command("nodeagent", "push", directory.path)
    say(advise(f"To change settings, edit {directory.cluster_yaml().path} and run:", push))
    deploy = shell_command("nodeagent", "deploy", directory.path)
    say(advise("To deploy the Compose file in this directory, run:", deploy))
