"""Three servers and a worker that know each other only by an SRV record."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import (
    cluster,
    sites,
)
from tests.lab.lab import Lab
from tests.lab.sites import Site

SRV = "_consul._tcp.names.lab"


@pytest.fixture(scope="package")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    hosts = {f"{name}.lab": [address] for name, address in cluster.SERVERS.items()}
    lab.dns(a=hosts, srv={SRV: [(name, 8301) for name in hosts]})
    with sites.site(lab, tmp_path_factory.mktemp("owner"), join=[SRV]) as made:
        made.begin({**cluster.SERVERS, **cluster.WORKERS})
        yield made
