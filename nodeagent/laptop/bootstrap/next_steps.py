"""Prints the closing advice of `bootstrap` and `adopt`."""

from __future__ import annotations

from collections.abc import Callable

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import own_line
from nodeagent.laptop.directory.directory import ClusterDirectory


def print_next_steps(directory: ClusterDirectory, say: Callable[[str], None]) -> None:
    """Explain the files in the cluster directory, and the commands to run next."""
    if directory.files.exists(directory.secrets_file):
        say(f"Keep {directory.secrets_file} safe: it is the cluster's key.")
    user_data = " and ".join(str(directory.user_data_file(role)) for role in ("server", "worker"))
    say(f"User-data for more machines: {user_data}")
    push = shell_command("nodeagent", "push", directory.path)
    say(f"To change settings, edit {directory.cluster_yaml().path} and run:" + own_line(push))
    deploy = shell_command("nodeagent", "deploy", directory.path, "STACK_FILE")
    say("To deploy an application, run:" + own_line(deploy))
