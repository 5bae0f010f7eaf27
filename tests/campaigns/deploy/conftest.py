"""The campaign's clusters. Their laptops have no `docker`."""

from __future__ import annotations

import pytest

from tests.campaigns.deploy import planned
from tests.lab.scenarios import volumes
from tests.lab.standins import docker_client


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    """Three servers and a worker."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        docker_client.hide(made.laptop.home / "bin")
        made.rent({"server1": 11, "server2": 12, "server3": 13, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield made


#: Each has its own group, so that they can run at the same time.
FLAVOURS = [
    pytest.param(each, marks=pytest.mark.xdist_group(each)) for each in ("bookworm", "trixie")
]


@pytest.fixture(scope="module", params=FLAVOURS)
def pair(lab, tmp_path_factory, request):
    """On Engine 20.10, and on Debian 13's or the one that NODEAGENT_LAB_DOCKERD names."""
    with planned.started(lab, tmp_path_factory.mktemp("laptop"), request.param) as made:
        print("Engine", made.ask_engine("/version")["Version"])
        yield made


@pytest.fixture
def site(pair):
    """A server and a worker without services, and a laptop that is logged in to the registry."""
    pair.log_in()
    yield pair
    pair.remove_stacks()
