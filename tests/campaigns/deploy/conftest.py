"""Three servers and a worker, and a laptop with Docker's client."""

from __future__ import annotations

import pytest

from tests.lab.scenarios import volumes
from tests.lab.standins import docker_client


@pytest.fixture(scope="package")
def owner(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        docker_client.install(made.laptop.home / "bin")
        made.rent({"server1": 11, "server2": 12, "server3": 13, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield made
