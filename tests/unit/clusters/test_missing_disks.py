"""Machines whose data lies on a disk that is away: they wait for it, and are themselves again."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.steps import mounts
from nodeagent.core import paths
from nodeagent.machine.model import DiskMount, LogSettings, Unit
from tests.unit.clusters.classic import (
    assert_one_classic_swarm,
    converge_classic,
    ready_classic_cluster,
)
from tests.unit.clusters.native import (
    assert_one_swarm,
    cluster,
    converge,
    cycle,
    ready_cluster,
)
from tests.unit.fakes import NODE_ID, Machine, World

ENGINE_DATA = Path("/var/lib/docker")
FSTAB = "/etc/fstab"
LABELS = {"disk": "ssd"}


class DataDisk:
    """A disk of a machine; while it is away, the directory below its mount point is seen."""

    def __init__(self, machine: Machine, mount_point: Path, file: str = FSTAB) -> None:
        self.machine = machine
        self.mount = DiskMount(mount_point, "UUID=1234", file)
        self.hidden: dict[Path, str] = {}
        self._show(self.mount)

    def _show(self, *mounts: DiskMount) -> None:
        self.machine.systemd.disks = mounts

    def _swap(self) -> None:
        files = self.machine.files
        seen = {
            path: text
            for path, text in files.texts.items()
            if self.mount.mount_point in path.parents
        }
        files.remove_tree(self.mount.mount_point)
        files.texts |= self.hidden
        self.hidden = seen

    def is_missing_at_boot(self) -> None:
        """Cut the machine's power, and boot it without the disk."""
        self.machine.lose_power()
        self._swap()
        missing = replace(self.mount, is_mounted=False)
        self._show(*([missing] if missing.source_file else []))
        self.machine.boot()

    def is_mounted_again(self) -> None:
        self._swap()
        self.machine.clock.t += 1
        self._show(replace(self.mount, mounted_at_s=self.machine.clock.t))


def labelled_cluster() -> World:
    world = ready_cluster()
    engine = world.machines["server11"].engine
    engine.swarm_update_node(world.machines["worker21"].engine.node_id, labels=LABELS)
    return world


@pytest.mark.parametrize("name", ["worker21", "server12"])
@pytest.mark.parametrize("file", [FSTAB, ""], ids=["by-systemd", "by-a-script"])
@pytest.mark.parametrize("mount_point", [ENGINE_DATA, paths.STATE, Path("/var")], ids=str)
def test_a_node_without_its_disk_waits_and_is_itself_again(
    name: str, file: str, mount_point: Path
) -> None:
    world = labelled_cluster()
    machine = world.machines[name]
    disk = DataDisk(machine, mount_point, file)
    converge(world)
    [swarm] = world.swarms.values()
    before = (machine.engine.node_id, machine.engine.joins, sorted(world.tokens))
    disk.is_missing_at_boot()
    below = dict(machine.files.texts)
    for _ in range(3):
        messages = {each.name: cycle(each).message for each in world.machines.values()}
    assert messages[name].startswith(
        "blocked at identity: the disk with this node's data is not mounted: "
    )
    assert f"UUID=1234 at {mount_point}; " in messages[name]
    assert {
        path: text for path, text in machine.files.texts.items() if mount_point in path.parents
    } == {path: text for path, text in below.items() if mount_point in path.parents}, (
        "nothing is written below the mount point"
    )
    assert machine.engine.swarm_id == "" or mount_point == paths.STATE

    disk.is_mounted_again()
    converge(world)
    assert (machine.engine.node_id, machine.engine.joins, sorted(world.tokens)) == before
    assert swarm.node_labels.get("worker21") == LABELS
    assert_one_swarm(world)


@pytest.mark.parametrize("name", ["worker21", "server12"])
@pytest.mark.parametrize("file", [FSTAB, ""], ids=["by-systemd", "by-a-script"])
@pytest.mark.parametrize("mount_point", [ENGINE_DATA, paths.STATE], ids=str)
def test_a_classic_node_without_its_disk_takes_no_containers(
    name: str, file: str, mount_point: Path
) -> None:
    """Its labels stand in daemon.json, so a manager would send it what belongs to its data."""
    world = ready_classic_cluster(workers=1)
    machine = world.machines[name]
    machine.files.texts[ENGINE_DATA / "containers/db/config.v2.json"] = ""
    disk = DataDisk(machine, mount_point, file)
    converge_classic(world)
    disk.is_missing_at_boot()
    for _ in range(3):
        message = cycle(machine).message
    assert "the disk with this node's data is not mounted" in message
    assert not machine.system_engine.has_running(classic_swarm.JOIN_CONTAINER)

    disk.is_mounted_again()
    converge_classic(world)
    assert_one_classic_swarm(world)


def test_an_engine_that_has_containers_outside_its_data_disk_is_left_to_its_owner() -> None:
    world = labelled_cluster()
    worker = world.machines["worker21"]
    disk = DataDisk(worker, ENGINE_DATA)
    converge(world)
    node_id = worker.engine.node_id
    disk.is_missing_at_boot()
    worker.engine.logs = {"db": LogSettings("json-file", {}, 0.0)}
    disk.is_mounted_again()
    restarts = worker.systemd.restarts
    message = cycle(worker).message
    assert message == (
        "blocked at identity: the Engine has started before the disk with its data was mounted, "
        "and has created containers outside that disk: db; when their contents are no longer "
        "needed: systemctl "
        "restart docker.service"
    )
    assert worker.systemd.restarts == restarts

    worker.engine.logs = {}  # those are out of sight
    worker.systemd.restart(paths.ENGINE_UNIT)
    converge(world)
    assert worker.engine.node_id == node_id


def test_a_disk_that_was_replaced_by_an_empty_one_blocks_until_the_owner_accepts_it() -> None:
    """Its data may be on the other one yet. If not, the owner says so, and the node joins anew."""
    world = labelled_cluster()
    worker = world.machines["worker21"]
    disk = DataDisk(worker, ENGINE_DATA)
    converge(world)
    cycle(world.machines["server11"])  # it notes the labels
    worker.lose_power()
    worker.files.remove_tree(ENGINE_DATA)
    worker.systemd.disks = (replace(disk.mount, disk="UUID=5678"),)
    worker.boot()
    assert cycle(worker).message == (
        "blocked at identity: this node's data was on UUID=1234; now UUID=5678 is mounted at "
        "/var/lib/docker, and has none of it; mount UUID=1234 there, and restart docker.service; "
        "if that data is permanently lost: rm /etc/nodeagent/disks.json, and this node joins as "
        "a new one"
    )
    worker.files.remove(paths.DISKS)
    converge(world)
    converge(world)
    assert worker.engine.joins == 2
    [swarm] = world.swarms.values()
    assert swarm.node_labels["worker21"] == LABELS
    assert_one_swarm(world)


def test_a_new_machine_waits_for_the_disk_that_systemd_waits_for() -> None:
    """`blocked` would end a bootstrap; the disk of a cloud comes a minute late."""
    world = cluster()
    worker = world.machines["worker21"]
    late = DiskMount(ENGINE_DATA, "/dev/sdb", FSTAB, is_mounted=False, is_pending=True)
    worker.systemd.disks = (late,)
    for _ in range(3):
        messages = [cycle(machine).message for machine in world.machines.values()]
    assert messages[-1] == (
        "waiting at identity for /dev/sdb to be mounted at /var/lib/docker, where this node's data "
        "belongs"
    )
    worker.clock.t += 1
    worker.systemd.disks = (DiskMount(ENGINE_DATA, "/dev/sdb", FSTAB, mounted_at_s=worker.clock.t),)
    restarts = worker.systemd.restarts
    converge(world)
    assert worker.systemd.restarts > restarts, "the Engine has started before its disk was there"
    assert worker.engine.joins == 1


def test_a_node_of_an_older_release_that_has_its_data_is_not_held_up() -> None:
    """fstab still has a line for a disk that was given up long ago."""
    world = ready_cluster()
    worker = world.machines["worker21"]
    worker.files.remove(paths.DISKS)
    worker.systemd.disks = (DiskMount(ENGINE_DATA, "/dev/sdb", FSTAB, is_mounted=False),)
    worker.lose_power()
    worker.boot()
    converge(world)
    assert worker.engine.joins == 1


def test_an_owner_moves_the_data_off_its_disk() -> None:
    world = labelled_cluster()
    worker = world.machines["worker21"]
    DataDisk(worker, ENGINE_DATA)
    converge(world)
    assert "UUID=1234" in worker.files.texts[paths.DISKS]
    worker.lose_power()
    worker.systemd.disks = ()
    worker.boot()
    converge(world)
    assert worker.engine.joins == 1
    assert paths.DISKS not in worker.files.texts


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied-too", "without"])
def test_a_clone_whose_data_disk_comes_late_is_not_its_original(*, is_copied: bool) -> None:
    world = labelled_cluster()
    original = world.machines["worker21"]
    disk = DataDisk(original, ENGINE_DATA)
    converge(world)
    clone = world.clone(original, "worker22", "10.10.0.22")
    disk = DataDisk(clone, ENGINE_DATA)
    disk.is_missing_at_boot()
    if not is_copied:
        disk.hidden = {}
    for _ in range(3):
        message = cycle(clone).message
    assert "the disk with this node's data is not mounted" in message
    assert not clone.consul_is_up
    disk.is_mounted_again()
    converge(world)
    assert world.duplicate_starts == []
    assert_one_swarm(world)


@pytest.mark.parametrize("is_classic", [True, False], ids=["classic", "native"])
def test_a_server_without_consuls_disk_does_not_begin_anew(*, is_classic: bool) -> None:
    world = ready_classic_cluster(workers=1) if is_classic else ready_cluster()
    server = world.machines["server12"]
    disk = DataDisk(server, paths.CONSUL_DATA)
    converge_classic(world)
    node_id = server.files.texts[NODE_ID]
    disk.is_missing_at_boot()
    for _ in range(3):
        message = cycle(server).message
    assert "the disk with this node's data is not mounted" in message
    assert NODE_ID not in server.files.texts
    disk.is_mounted_again()
    converge_classic(world)
    assert server.files.texts[NODE_ID] == node_id


def test_containerd_starts_again_with_its_engine_alone() -> None:
    """Without an Engine that is late, too, it would end containers that it does not find."""
    world = ready_classic_cluster(workers=1)
    worker = world.machines["worker21"]
    worker.systemd.units[paths.CONTAINERD_UNIT] = Unit("loaded", "active", "run-0", "enabled")
    worker.engine.logs = {"db": LogSettings("json-file", {}, 0.0)}
    late = DiskMount(mounts.CONTAINERD_ROOT, "UUID=1234", FSTAB, mounted_at_s=worker.clock.t + 1)
    worker.systemd.disks = (late,)
    assert mounts.observe(worker.host).late_mounts == {}

    worker.systemd.disks = (replace(late, mount_point=Path("/var/lib")),)
    state = mounts.observe(worker.host)
    first_unit, *_, last_unit = state.late_mounts
    assert (first_unit, last_unit) == (paths.CONTAINERD_UNIT, paths.ENGINE_UNIT)
    assert state.containers == ["db"]
