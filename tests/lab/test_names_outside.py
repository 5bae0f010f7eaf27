"""A machine that is no node resolves the cluster's names, by what docs/services.md says."""

from __future__ import annotations

from tests.lab import cluster
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Lab
from tests.lab.pages import printed

SERVER, CLIENT, GONE = "10.10.0.97", "10.10.0.98", "10.10.0.96"
OUTSIDE = {"outside.example": ["203.0.113.80"]}


def test_a_client_follows_the_page(lab: Lab) -> None:
    """One of the two nodes that it names is away."""
    script = printed("services.md", "resolved.conf.d", {"10.10.0.11": GONE, "10.10.0.12": SERVER})
    lab.dns(a=OUTSIDE)
    file = cluster.cluster_file(lab, servers=1, join=[SERVER], dns={"clients": [CLIENT]})
    client = lab.machine("client", address=CLIENT)
    try:
        client.boot()
        with cluster.ready(cluster.make(lab, file, {"server-o": SERVER})):
            client.wait_booted()
            client.sh(script)

            def found(name: str) -> str:
                said = client.run("getent", "ahostsv4", name, check=False).stdout
                return (said.split() or [""])[0]

            def is_found() -> bool | Waiting:
                address = found("consul.service.consul")
                return address == SERVER or Waiting(address)

            wait_until(is_found, 60, "the cluster's name")
            assert found("outside.example") == "203.0.113.80"
            assert found("nobody.example") == ""
            print(client.run("resolvectl", "status").stdout)
    finally:
        client.destroy()
        lab.dns()
