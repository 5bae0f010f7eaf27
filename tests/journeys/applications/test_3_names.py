"""Names of the cluster and of the world outside resolve on nodes and in containers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.observers import names
from tests.lab.rig.lab import Lab, Machine


@pytest.fixture(scope="module")
def node(pair: list[Machine]) -> Iterator[Machine]:
    """The worker, with a container on each kind of network."""
    server, worker = pair
    server.sh("docker network create -d overlay --attachable named-overlay")
    worker.sh("docker network create -d bridge named-bridge")
    names.start_containers(worker)
    yield worker
    worker.sh("docker ps -aq --filter name=box- | xargs -r docker rm --force")


def test_names_resolve_everywhere(node: Machine) -> None:
    assert "through systemd-resolved" in names.dns_message(node)
    names.assert_all_resolve(node)


def test_without_consul_names_outside_resolve(node: Machine) -> None:
    names.assert_outside_resolves_without_consul(node)


def test_a_stranger_on_the_network_is_told_no_names(lab: Lab, node: Machine) -> None:
    names.assert_strangers_hear_nothing(lab, node)
