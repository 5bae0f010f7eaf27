"""A node leaves classic Swarm: because its Engine has become too new, or with `reset`."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import yaml

from nodeagent.core import paths, port_numbers
from tests.journeys.installation.test_3_reset import assert_reset_leaves_nothing, owners_machine
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import classic_file, kv, wait_blocked
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import run
from tests.lab.rig.lab import Lab, Machine


@pytest.fixture
def one(lab: Lab) -> Iterator[Machine]:
    file = classic_file(lab, cluster="single", servers=1, join=[])
    [machine] = cluster.make(lab, file, {"server-one": "10.10.0.91"}, flavour="classic")
    try:
        machine.boot()
        yield machine
    finally:
        machine.destroy()


def test_an_engine_upgraded_past_20_10_comes_up_and_the_node_says_what_it_can_be(
    one: Machine,
) -> None:
    """The whole system under the machine becomes Debian 13, as after an upgrade and a reboot."""
    cluster.wait_ready([one])
    assert "cluster-store" in one.read(str(paths.DAEMON_JSON))
    one.power_off()
    run("umount", one.root, timeout_s=30)
    one.flavour = "trixie"
    one.boot()

    message = wait_blocked(one)
    engine = FLAVOURS["trixie"].engine
    assert f"cluster-store was removed in Docker Engine 23.0 and this is {engine}" in message
    assert "swarm.mode: native" in message
    assert one.sh("docker info -f '{{.ServerVersion}}'").startswith(engine)
    assert "Failed" not in one.sh("journalctl -b -u docker.service -o cat --no-pager")
    assert "cluster-store" not in one.read(str(paths.DAEMON_JSON))
    # And on to what it can be.
    spec = yaml.safe_load(one.read(str(paths.SPEC)))
    spec["swarm"]["mode"] = "native"
    one.write(str(paths.SPEC), json.dumps(spec), 0o600)
    one.sh(f"{kv(one, 'nodeagent/single/worker/swarm-mode')} -X DELETE")
    cluster.wait_ready([one])
    assert one.sh("docker info -f '{{.Swarm.LocalNodeState}}'") == "active"
    assert one.run(
        "curl", "-sk", f"https://{one.address}:{port_numbers.ENGINE_PORT}/", check=False
    ).returncode


def test_reset_leaves_nothing_of_a_classic_swarm_behind(lab: Lab) -> None:
    with owners_machine(lab, "classic") as machine:
        assert_reset_leaves_nothing(lab, machine)
