"""Three servers and a worker, whose nodes find the servers only by an A record."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab

NAME = "servers.lab"


@contextlib.contextmanager
def site(lab: Lab, directory: Path) -> Iterator[Site]:
    addresses = {**cluster.SERVERS, **cluster.WORKERS}
    keys: dict[str, Any] = {"join": [NAME], "backups": {"every": "never"}}
    with owners_machines.site(lab, directory, **keys) as made:
        made.user_data(addresses)
        made.make(addresses)
        publish(made)
        made.boot(made.all)
        cluster.wait_ready(made.all)
        yield made


def publish(site: Site) -> None:
    """Give the name the addresses that the servers have now."""
    site.lab.dns(a={NAME: [server.address for server in site.servers]})
