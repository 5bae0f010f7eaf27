"""Renders the containers that nodeagent runs on this node as a docker-compose.yml.

The file is generated from the System Engine's description of its containers, not from the spec, so
it shows how they actually run. If systemd runs Consul, it shows an equivalent container. Nothing
reads the file; it is for people who want to inspect or rebuild the setup.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Probes

TIMEOUT_S = 5.0  # for each of the Engine's answers
HEADER_FOR_UNIT = f"""\
# systemd runs Consul on this node ({paths.CONSUL_UNIT}). This container would do the same.
"""
HEADER = f"""\
# This node's service containers, as they run: nodeagent compose.
# They run in DOCKER_HOST=unix://{paths.SYSTEM_ENGINE_SOCKET}. This file holds no secret:
# a variable without a value is taken from the environment of docker compose.
"""


def inspect_containers(probes: Probes) -> list[JsonObject]:
    """Return what `docker inspect` would show of each running container of the System Engine.

    Raises HostError when that Engine does not answer.
    """
    containers = []
    for running in _get_from_system_engine(probes, "/containers/json"):
        container_id = running["Id"]
        containers.append(_get_from_system_engine(probes, f"/containers/{container_id}/json"))
    return containers


def _get_from_system_engine(probes: Probes, request: str) -> Any:
    """Return the System Engine's answer to a GET request, decoded."""
    url = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:{request}"
    try:
        answer = probes.get(url, timeout_s=TIMEOUT_S)
    except HostError as error:
        hint = "there is none if Consul runs as a binary; otherwise run sudo nodeagent diagnose"
        raise HostError("ask", "the System Engine", error.cause, hint) from error
    if answer.status != 200:
        raise HostError("ask", "the System Engine", f"{answer.status} {answer.body}")
    return answer.body


def render(containers: Sequence[JsonObject]) -> str:
    """Return the text of the file, for containers as `inspect_containers` returns them."""
    services = {}
    for container in containers:
        name = _container_name(container)
        services[name] = _compose_service(container)
    compose_file = {"services": services}
    return HEADER + yaml.safe_dump(compose_file, sort_keys=False, width=100)


def render_unit(image: str) -> str:
    """Return the text of the file for a Consul that systemd runs from an image."""
    config, data = paths.CONSUL_CONFIG.parent, paths.CONSUL_DATA
    service = {
        "container_name": "consul",
        "image": image,
        "entrypoint": ["consul"],
        "command": ["agent", f"-config-dir={config}"],
        "network_mode": "host",
        "volumes": [f"{config}:{config}:ro", f"{data}:{data}"],
        "restart": "always",
        "cap_drop": ["ALL"],
        "cap_add": ["NET_BIND_SERVICE"],
        "security_opt": ["no-new-privileges"],
        "user": "0",
    }
    compose_file = {"services": {"consul": service}}
    return HEADER_FOR_UNIT + yaml.safe_dump(compose_file, sort_keys=False, width=100)


def _container_name(container: JsonObject) -> str:
    name = str(container["Name"])
    return name.removeprefix("/")


def _compose_service(container: JsonObject) -> JsonObject:
    """Return a container as a Compose service, without its empty settings."""
    config = container["Config"]
    host = container["HostConfig"]
    service = {
        "container_name": _container_name(container),
        "image": config["Image"],
        "entrypoint": config["Entrypoint"],
        "command": config["Cmd"],
        "environment": _variables_to_show(config["Env"] or []),
        "network_mode": host["NetworkMode"],
        "dns": host["Dns"],
        "volumes": host["Binds"],
        "restart": host["RestartPolicy"]["Name"],
        "read_only": host["ReadonlyRootfs"],
        "cap_drop": host["CapDrop"],
        "cap_add": host["CapAdd"],
        "security_opt": host["SecurityOpt"],
    }
    return {key: value for key, value in service.items() if value}


def _variables_to_show(environment: list[str]) -> list[str]:
    """Return the name of Consul's token, if a container has one in its environment.

    Its value is a secret, and all other variables come from the image.
    """
    names = []
    for assignment in environment:
        name = assignment.partition("=")[0]
        if name == CONSUL_TOKEN_VARIABLE:
            names.append(name)
    return names
