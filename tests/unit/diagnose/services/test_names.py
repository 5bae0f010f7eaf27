"""Which service a host name means to the service `web`, which is in the network `front`."""

from __future__ import annotations

import pytest

from nodeagent.diagnose.services.names import PeerResolver
from nodeagent.machine.swarm.services import SwarmService


def service(name: str, **aliases: list[str]) -> SwarmService:
    """Return a service with a running task; the keywords are its networks."""
    networks = [{"Target": network, "Aliases": names} for network, names in aliases.items()]
    spec = {"Name": name, "TaskTemplate": {"Networks": networks}}
    return SwarmService({"ID": name, "Spec": spec, "ServiceStatus": {"RunningTasks": 1}})


@pytest.mark.parametrize(
    ("host", "outcome", "peer"),
    [
        pytest.param("tasks.DB", "resolves", "shop_db", id="an-alias-that-two-stacks-use"),
        pytest.param("store", "similar-name", "shop_db", id="an-alias-in-another-network"),
        pytest.param("my-db", "similar-name", "shop_db", id="an-alias-as-part-of-the-name"),
        pytest.param("blog_db", "no-shared-network", "blog_db", id="a-name-in-another-network"),
    ],
)
def test_a_name_resolves_only_in_a_shared_network(host: str, outcome: str, peer: str) -> None:
    web = service("web", front=[])
    others = [service("blog_db", blog=["db"]), service("shop_db", front=["db"], back=["store"])]
    lookup = PeerResolver(services=[web, *others], network_ids={"front"}, own=web).look_up(host)
    assert (lookup.outcome, lookup.peer.name) == (outcome, peer)
