"""`compose`: what `docker inspect` says of our containers, as a file for docker compose."""

from __future__ import annotations

import copy
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent.agent.operations import compose
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.dockerd import CONSUL_TOKEN_VARIABLE
from nodeagent.machine.probes.protocol import HttpResponse
from tests import programs
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.expect import assert_golden

# Version 1 or 2: Debian's package of either brings this command.
CANARY = "0c6f3c1e-canary"
HOST = {
    "NetworkMode": "host",
    "RestartPolicy": {"Name": "always", "MaximumRetryCount": 0},
    "ReadonlyRootfs": True,
    "CapDrop": ["ALL"],
    "SecurityOpt": ["no-new-privileges"],
}
CONSUL = {
    "Name": "/consul",
    "Config": {
        "Image": "hashicorp/consul:1.21",
        "Entrypoint": ["consul"],
        "Cmd": ["agent", "-config-dir=/consul/config"],
        "Env": ["PATH=/usr/local/bin:/usr/bin", "VERSION=1.21.0"],
    },
    "HostConfig": {
        **HOST,
        "Binds": [
            "/var/lib/nodeagent/consul/config:/consul/config:ro",
            "/var/lib/nodeagent/consul/data:/consul/data",
        ],
        "CapAdd": ["NET_BIND_SERVICE"],
        "Dns": None,
    },
}
JOIN = {
    "Name": "/swarm-join",
    "Config": {
        "Image": "swarm:1.2.9",
        "Entrypoint": ["/swarm"],
        "Cmd": ["join", "--advertise=10.10.0.21:2376", "consul://127.0.0.1:8500"],
        "Env": [f"{CONSUL_TOKEN_VARIABLE}={CANARY}", "PATH=/bin"],
    },
    "HostConfig": {**HOST, "Binds": None, "CapAdd": None, "Dns": ["169.254.53.53"]},
}


def probes(*containers: dict[str, Any]) -> FakeProbes:
    engine = f"unix:{paths.SYSTEM_ENGINE_SOCKET}:/containers"
    listed = [{"Id": container["Name"][1:]} for container in containers]
    answers: dict[str, HttpResponse | str] = {f"{engine}/json": HttpResponse(200, {}, listed)}
    for container in containers:
        answers[f"{engine}/{container['Name'][1:]}/json"] = HttpResponse(
            200, {}, copy.deepcopy(container)
        )
    return FakeProbes(answers=answers)


def test_the_compose_file_is_as_expected_and_has_no_secret() -> None:
    text = compose.render(compose.inspect_containers(probes(CONSUL, JOIN)))
    assert_golden("docker-compose.yml", text)
    assert CANARY not in text


def test_a_node_without_containers_has_a_file_without_services() -> None:
    assert yaml.safe_load(compose.render(compose.inspect_containers(probes()))) == {"services": {}}


def test_a_system_engine_that_does_not_answer_is_an_error() -> None:
    with pytest.raises(HostError, match="refused"):
        compose.inspect_containers(FakeProbes())


def read_by_compose(text: str, file: Path) -> Any:
    """The services as `docker-compose config` has them."""
    file.write_text(text)
    argv = [
        str(programs.need("docker-compose", package="docker-compose")),
        "-f",
        str(file),
        "config",
    ]
    done = subprocess.run(argv, capture_output=True, text=True, env={CONSUL_TOKEN_VARIABLE: "abc"})
    assert done.returncode == 0, done.stderr
    return yaml.safe_load(done.stdout)["services"]


def test_docker_compose_reads_the_same(tmp_path: Path) -> None:
    text = compose.render(compose.inspect_containers(probes(CONSUL, JOIN)))
    services = read_by_compose(text, tmp_path / "docker-compose.yml")
    assert services["consul"]["command"] == ["agent", "-config-dir=/consul/config"]
    assert services["swarm-join"]["environment"] == {CONSUL_TOKEN_VARIABLE: "abc"}
