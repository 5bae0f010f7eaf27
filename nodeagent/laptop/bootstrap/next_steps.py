"""Prints the closing advice of `bootstrap` and `adopt`: the new files, and the Docker context."""

from __future__ import annotations

from collections.abc import Callable

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import own_line
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker import context
from nodeagent.machine.ssh.login import DEFAULT_USER, Login


def print_next_steps(directory: ClusterDirectory, say: Callable[[str], None]) -> None:
    """Explain the files in the cluster directory, and how to use Docker from this computer."""
    if directory.files.exists(directory.secrets_file):
        say(f"Keep {directory.secrets_file} safe: it is the cluster's key.")
    user_data = " and ".join(str(directory.user_data_file(role)) for role in ("server", "worker"))
    say(f"User-data for more machines: {user_data}")
    push = shell_command("nodeagent", "push", directory.path)
    say(f"To change settings, edit {directory.cluster_yaml().path} and run:" + own_line(push))
    deploy = shell_command("nodeagent", "deploy", directory.path, "STACK_FILE")
    say("To deploy an application, run:" + own_line(deploy))
    login = next(machine for machine in directory.machines() if machine.role == "server").login
    print_docker_context(directory.cluster_name(), login, say)


def print_docker_context(name: str, login: Login, say: Callable[[str], None]) -> None:
    """Print the commands that create or update a Docker context for a server."""

    if login.user != DEFAULT_USER:
        say(f"Docker's client does not use sudo, so {login.user} has to be allowed to use Docker:")
        allow = shell_command("usermod", "-aG", "docker", login.user)
        say(f"  {login.command_line(allow)}")
    say(f"For Docker's client on this computer, log in once ({login.command_line()}), then:")
    action = "create" if context.context_host(name) is None else "update"
    say(f"  {shell_command('docker', 'context', action, name, '--docker', f'host={login.url}')}")
