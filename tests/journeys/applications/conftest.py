"""A server and a worker that are not as the lab's others: as providers and owners make them."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers import names
from tests.lab.rig import images
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import image_disk, mtu, published_ports
from tests.lab.standins import registry

#: https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/instancedata-add-user-data.html
EC2_BYTES = 16 * 1024
#: A stand-in for docker-credential-ecr-login and its like.
HELPER = """#!/bin/sh
read -r server
echo "{\\"ServerURL\\": \\"$server\\", \\"Username\\": \\"%s\\", \\"Secret\\": \\"%s\\"}"
"""


@pytest.fixture(scope="package")
def authority(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The CA of a registry that wants an account, in the registry's directory."""
    with registry.started(lab, tmp_path_factory.mktemp("registry")) as file:
        registry.push(lab, images.consul_archive(), registry.CONSUL)
        yield file


def prepare(machine: Machine, authority: Path) -> None:
    """Pack its user-data, name the server in /etc/hosts, and give it a credential helper."""
    seed = machine.root / "var/lib/cloud/seed/nocloud/user-data"
    seed.write_bytes(gzip.compress(seed.read_bytes()))
    assert seed.stat().st_size < EC2_BYTES
    machine.write("/etc/hosts", f"127.0.0.1 localhost\n{cluster.PAIR['server1']} first\n")
    registry.trust(machine, authority)
    helper = HELPER % tuple(registry.ACCOUNT.split(":"))
    machine.write("/usr/local/bin/docker-credential-lab", helper, 0o755)
    helpers = {"credHelpers": {registry.ENDPOINT: "lab"}}
    machine.write("/root/.docker/config.json", json.dumps(helpers), 0o600)


@pytest.fixture(scope="package")
def site(lab: Lab, authority: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """The server has public addresses; the worker has a small disk, and an MTU of 1450."""
    lab.dns(a={names.OUTSIDE: [names.OUTSIDE_ADDRESS]})
    keys: dict[str, Any] = {"join": ["first"], "consul": {"image": registry.CONSUL}}
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner"), **keys) as made:
        made.user_data(cluster.PAIR)
        server, worker = made.make(cluster.PAIR)
        for machine, size in ((server, 1500), (worker, 1450)):
            prepare(machine, authority)
            mtu.set_mtu(machine, size)
        published_ports.give_public_addresses(server)
        image_disk.attach_disk(worker)
        made.boot(made.all)
        mtu.wait_mtu(made.all, 1450)
        yield made
