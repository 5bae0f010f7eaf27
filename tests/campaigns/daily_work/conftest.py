"""Three servers, and a laptop that has psql and no Docker."""

from __future__ import annotations

import pytest

from tests.lab.clusters import cluster
from tests.lab.scenarios import volumes
from tests.lab.standins import standin_images


@pytest.fixture(scope="package")
def owner(lab, tmp_path_factory):
    """The nodes have the images `postgres:17`, and BusyBox as `shop:1.0` and `shop:1.1`."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "server2": 12, "server3": 13})
        tags = f"for tag in 1.0 1.1; do docker tag {cluster.BOX_IMAGE} shop:$tag; done"
        cluster.on_all([*made.machines.values()], tags)
        standin_images.install_psql(made.laptop.home)
        (made.laptop.home / "bin/docker").symlink_to("/bin/false")  # hides any that the box has
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        yield made
