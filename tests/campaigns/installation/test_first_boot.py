"""A first boot installs an Engine where the image has none, and works with unusual settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent import __version__
from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.installation import (
    GO_ON,
    TOLD,
    booted,
    engine_starts,
    from_an_index,
    wait_for,
    while_apt_is_held,
)


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    """The cluster file of a cluster of one; its agent comes as the file of a release."""
    return cluster.cluster_file(lab, cluster="ways", servers=1, join=[])


@pytest.fixture
def held(lab: Lab, data: dict[str, Any]) -> Iterator[Machine]:
    with while_apt_is_held(lab, data) as machine:
        yield machine


def test_a_machine_without_an_engine_gets_one_while_consul_elects(held: Machine) -> None:
    assert "apt" in wait_for(held, "engine", "waiting")["sentence"]

    def names_apt() -> bool | Waiting:
        """On a busy machine, the steps may answer too late for one diagnosis."""
        said = held.run("nodeagent", "diagnose", check=False, timeout_s=60).stdout
        assert "BROKEN" not in said, said
        return "apt to install" in " ".join(said.split()) or Waiting(said)

    wait_until(names_apt, 60, "diagnose to name apt")
    held.sh(f"touch {GO_ON}")
    cluster.wait_ready([held])
    assert held.wait_cloud_init()["errors"] == []
    assert engine_starts(held) == 1
    assert "E: " not in held.read(TOLD), "apt took what it was asked at first"
    assert "blocked" not in held.journal("nodeagent")
    assert len(cluster.swarm_nodes(held)) == 1, "the Engine's client has come with it"


@pytest.fixture(scope="module")
def unusual(lab: Lab, data: dict[str, Any]) -> Iterator[Machine]:
    """A ready server with the choices that no other journey makes."""
    consul = images.consul_binary()
    url = lab.serve(consul, f"consul_{images.CONSUL_VERSION}")
    source = {"archive": url, "sha256": cluster.digest(consul)}
    keys = {
        "agent": from_an_index(lab),
        "security": "off",
        "swarm": {"mode": "native"},
        "domain": "cluster",
        "consul": {"runtime": "binary", **source, "port_offset": 1000},
    }
    with booted(lab, "ways-other", "10.10.0.49", {**data, **keys}) as machine:
        cluster.wait_ready([machine])
        yield machine


def test_the_agent_comes_from_a_package_index(unusual: Machine) -> None:
    assert unusual.wait_cloud_init()["errors"] == []
    assert unusual.read(str(paths.LAUNCHER)).startswith(f"#!{paths.PROGRAM}/venv/bin/python")
    assert unusual.sh("nodeagent --version") == f"nodeagent {__version__}"


def test_consul_is_the_program_that_the_spec_names(unusual: Machine) -> None:
    running = unusual.sh(f"sha256sum /proc/{cluster.consul_pid(unusual)}/exe").split()[0]
    assert running == cluster.digest(images.consul_binary())


def test_a_server_runs_without_security_on_other_ports_and_with_another_domain(
    unusual: Machine,
) -> None:
    assert unusual.sh(f"stat -c %a {paths.STATE}") == "700"
    assert unusual.sh("curl -sSf -X PUT -d x http://127.0.0.1:9500/v1/kv/without-token") == "true"
    assert unusual.sh("ss -Hltn 'sport = :8500'") == ""
    assert unusual.sh("getent hosts consul.service.cluster").split()[0] == unusual.address
