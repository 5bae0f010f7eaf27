"""The DNS name by which the nodes of this journey find their servers."""

from __future__ import annotations

from tests.lab.clusters.owners_machines import Site

NAME = "servers.lab"


def publish(site: Site) -> None:
    """Give the name the addresses that the servers have now."""
    site.lab.dns(a={NAME: [server.address for server in site.servers]})
