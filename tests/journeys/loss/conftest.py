"""Three servers and a worker with a stack, which know each other only by an A record."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.journeys.loss import servers_name
from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    addresses = {**cluster.SERVERS, **cluster.WORKERS}
    keys: dict[str, Any] = {"join": [servers_name.NAME], "backups": {"every": "never"}}
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner"), **keys) as made:
        made.user_data(addresses)
        made.make(addresses)
        servers_name.publish(made)
        made.boot(made.all)
        cluster.wait_ready(made.all)
        backups.deploy(made["server1"], "worker1")
        backups.wait_stack(made.all, "worker1")
        yield made
