"""All machines come back in another private network."""

from __future__ import annotations

import pytest

from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.lab.clusters.cluster import ask_consul
from tests.lab.observers.membership import voters

NETWORK = "/etc/systemd/network/10-host0.network"


@pytest.mark.parametrize(
    ("servers", "settings"),
    [(1, {}), (3, {"ports": {"cluster": "closed"}})],
    ids=["one-server", "three-with-closed-ports"],
)
def test_the_network_is_renumbered(owner: Owner, servers: int, settings: dict[str, object]) -> None:
    owner.create(servers, address="10.10.0.0/24", **settings)
    ids = owner.node_ids()
    for machine in owner.all:
        machine.sh(f"sed -i s/^Address=10.10.0./Address=10.10.9./ {NETWORK}")
        machine.address = machine.address.replace("10.10.0.", "10.10.9.")
    for machine in owner.all:
        machine.reboot(120)
    for machine in owner.all:
        machine.wait_booted(120)
    owner.wait_advised(owner["server1"])
    assert "correct `address` in demo/cluster.yaml" in owner.laptop.type(RECOVER)
    owner.laptop.must("sed -i s,10.10.0.0/24,10.10.9.0/24, demo/cluster.yaml")
    owner.follow_plan()
    assert "10.10.0." not in ask_consul(owner["server1"], "operator/raft/configuration")
    owner.assert_whole()
    assert (owner.owners_key(), owner.node_ids()) == ("kept", ids)
    assert sorted(voters(owner["server1"])) == [*owner.machines][:servers]
    assert "10.10.0." not in owner.laptop.must(
        "grep join: demo/cluster.yaml; cat demo/machines.txt"
    )
