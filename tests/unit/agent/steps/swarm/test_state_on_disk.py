"""The Engine reports no Swarm or no volume, and the agent looks further before it believes that."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.agent.features.volumes.location import locations
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.docker.socket_owner import OtherEngineError
from tests.unit.agent.operations.restore.moving_cluster import three_nodes
from tests.unit.clusters.native import converge, cycle

ROOT = paths.DEFAULT_DATA_ROOT
MEMBERSHIP = ("docker-state.json", "certificates/swarm-node.crt", "raft/wal-v3-encrypted/0.wal")


def put_membership(machine):
    for name in MEMBERSHIP:
        machine.files.texts[ROOT / "swarm" / name] = "{}"


def test_the_agent_changes_nothing_while_a_second_engine_answers(monkeypatch):
    server = three_nodes().machines["server11"]

    def info():
        raise HostError("ask", "it", "taken") from OtherEngineError(
            "it is taken", "other.service", 700
        )

    monkeypatch.setattr(server.engine, "info", info)
    result = cycle(server)
    fix = "systemctl disable --now other.service && systemctl restart docker.socket docker.service"
    assert (result.message, result.made_changes) == (f"blocked at engine: it is taken; {fix}", 0)


def test_a_membership_on_the_disk_is_not_overwritten_by_a_join():
    worker = three_nodes().machines["worker21"]
    worker.engine.swarm_leave()
    put_membership(worker)
    assert "membership on its disk, in /var/lib/docker/swarm" in cycle(worker).message
    info = worker.engine.info()
    assert info.swarm.state == "inactive"


@pytest.mark.parametrize(
    ("new_id", "message"),
    [("new", "its state is still in /var/lib/docker;"), ("old", "is gone")],
    ids=["an-empty-data-root", "the-original-of-a-copy-is-outdated"],
)
def test_a_swarm_in_the_former_data_root_is_not_called_gone(new_id, message, monkeypatch):
    server = three_nodes().machines["server11"]
    server.engine.swarm_leave()
    put_membership(server)
    server.files.texts |= {ROOT / "engine-id": "old", Path("/data/engine-id"): new_id}
    monkeypatch.setattr("nodeagent.agent.converge.swarm_copies.data_root", lambda _: Path("/data"))
    assert message in cycle(server).message


def test_a_volume_is_reported_until_its_directory_is_gone():
    world = three_nodes()
    worker, directory = world.machines["worker21"], ROOT / "volumes/rows/_data"
    identity = directory.with_name(paths.VOLUME_IDENTITY_NAME)
    files = {directory / "table": "", identity: "1700000000.1\n"}
    worker.files.texts |= files
    worker.engine.volume_entries = (
        {"Name": "rows", "Driver": "local", "Mountpoint": str(directory)},
    )
    converge(world)
    listed = locations.observe(worker.spec, worker.host).report
    assert listed.names == ("rows",)

    worker.engine.volume_entries = ()
    assert locations.observe(worker.spec, worker.host).report == listed
    for path in files:
        del worker.files.texts[path]
    deleted = locations.observe(worker.spec, worker.host).report
    assert deleted.names == ()
