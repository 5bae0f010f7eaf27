"""The commands `compose` and `consul`.

`compose` prints what `docker ps` does not show: Consul, and a classic Swarm's containers. `consul`
runs the Consul CLI wherever Consul runs, either on the machine itself or in its container.
"""

from __future__ import annotations

import argparse
import os
import sys
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.parser import add_command
from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.errors import Exit, HostError

if TYPE_CHECKING:
    from nodeagent.spec.keys import Consul


def add_to(commands: Any) -> None:
    compose = add_command(
        commands,
        "compose",
        run_compose,
        example="sudo nodeagent compose > docker-compose.yml",
    )
    compose.description = f"{compose.description}\n\nYour own services are not in the file."
    consul = add_command(
        commands,
        "consul",
        run_consul,
        example="sudo nodeagent consul members",
    )
    consul.add_argument(
        "words",
        nargs=argparse.REMAINDER,
        metavar="WORD",
        help="arguments for Consul, whose exit code is returned",
    )


def run_compose(_arguments: argparse.Namespace) -> int:
    """Write the file to standard output; raises HostError when the System Engine is not there."""
    require_root("compose")
    from nodeagent.agent.operations import compose
    from nodeagent.machine.probes.local_probes import LocalProbes

    consul = _own_consul()
    if consul.runtime == "unit":
        text = compose.render_unit(consul.image)
    else:
        text = compose.render(compose.inspect_containers(LocalProbes()))
    sys.stdout.write(text)
    return Exit.OK


def _own_consul() -> Consul:
    """Return the spec's `consul` section, with the runtime that is used on this node."""
    from nodeagent.agent.steps import consul_binary
    from nodeagent.machine.local_host import local_host
    from nodeagent.spec import spec

    loaded_spec = spec.load(paths.SPEC, spec.Spec)
    return consul_binary.resolve_runtime(loaded_spec, local_host()).consul


def _is_consul_in_container() -> bool:
    """Whether the System Engine runs Consul. Most nodes can tell without loading the spec."""
    if paths.CONSUL_BINARY.exists() and not paths.SYSTEM_ENGINE_SOCKET.exists():
        return False
    return _own_consul().runtime == "container"


def run_consul(arguments: argparse.Namespace) -> int:
    """Replace this process with the Consul CLI, which then decides the exit code.

    Raises HostError when the token cannot be read or the command cannot be started.
    """
    require_root("consul")
    from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
    from nodeagent.machine.linux.files import LocalFiles

    command = [str(paths.CONSUL_BINARY)]
    if _is_consul_in_container():
        from nodeagent.agent.steps.consul_config import CONTAINER

        system_engine = f"--host=unix://{paths.SYSTEM_ENGINE_SOCKET}"
        inside = ("exec", "--interactive", f"--env={CONSUL_TOKEN_VARIABLE}", CONTAINER, "consul")
        command = ["docker", system_engine, *inside]
    try:
        text = LocalFiles().read(paths.CONSUL_TOKENS)
        tokens = json_text.parse(text or '{"token": ""}')
        # The token goes in the environment, because any user can read a process's arguments.
        environment = {**os.environ, CONSUL_TOKEN_VARIABLE: str(tokens["token"])}
        if port_numbers.CONSUL_OFFSET:
            environment["CONSUL_HTTP_ADDR"] = port_numbers.CONSUL_HTTP
        command += arguments.words
        os.execvpe(command[0], command, environment)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise HostError("run", command[0], error) from error
