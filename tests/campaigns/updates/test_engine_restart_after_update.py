"""An updated Engine is restarted: with the real needrestart, and whoever has updated it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.units import invocation
from tests.lab.observers.updates import update_slot, version, wait_slot_released
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.repositories import NEEDRESTART, SECURITY

pytestmark = pytest.mark.in_order

#: One of the Engine's packages that Debian does not have, so that an empty one can stand for it.
PACKAGE = "runc-stable"
#: As an update of libc does it, after which every process uses a file that is deleted.
REPLACES_LIBC = """#!/bin/sh
for file in /usr/lib/*/libc.so.6; do cp -a $file $file.new; mv $file.new $file; done
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("source")


@pytest.fixture(scope="module")
def server(lab: Lab, source: Path) -> Iterator[Machine]:
    file = cluster.cluster_file(lab, servers=1, join=[], updates={"window": "never"})
    [machine] = cluster.make(lab, file, {"server-n": "10.10.7.41"})
    url = repositories.publish(lab, source, SECURITY, "1.1", REPLACES_LIBC, PACKAGE)
    repositories.use(machine, source, url, name=PACKAGE)
    repositories.install(machine, ("xz-utils",), NEEDRESTART)
    with cluster.ready([machine]):
        yield machine


def update_now(server: Machine) -> None:
    before = update_slot(server)["number"]
    server.sh("nodeagent update --now", timeout_s=120)
    wait_slot_released(server, before)
    cluster.wait_ready([server])


def test_needrestart_restarts_other_units_but_not_the_one_that_updates(server: Machine) -> None:
    units = (paths.ENGINE_UNIT, paths.AGENT_UNIT)
    before = {invocation(server, unit) for unit in units}
    assert f"{PACKAGE} 1 to 1.1" in server.sh("nodeagent update", timeout_s=120)
    update_now(server)
    assert version(server, PACKAGE) == "1.1"
    assert "status=15/TERM" not in server.journal(paths.UPDATE_UNIT)
    assert before.isdisjoint(invocation(server, unit) for unit in units)


def test_an_engine_that_was_left_running_is_restarted_in_an_update_slot(
    server: Machine, source: Path
) -> None:
    deb = repositories.package(source, "1.2", name=PACKAGE)
    cluster.inside(server, "/root/newer.deb").write_bytes(deb.read_bytes())
    server.sh("dpkg --install /root/newer.deb")
    before = invocation(server, paths.ENGINE_UNIT)
    assert "restart of the updated Engine" in server.sh("nodeagent update", timeout_s=120)
    assert invocation(server, paths.ENGINE_UNIT) == before
    update_now(server)
    assert invocation(server, paths.ENGINE_UNIT) != before
    assert "restart" not in server.sh("nodeagent update", timeout_s=120)
