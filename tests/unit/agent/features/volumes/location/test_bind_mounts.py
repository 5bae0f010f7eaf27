"""A service's directory on a simulated cluster: its disk goes and returns, and it is deleted.

The directories are real. The mount table is a stand-in; the campaign `directories` has a real disk.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.features.volumes import local_volumes, volumes
from nodeagent.agent.features.volumes.location import bind_mounts, disks, locations
from nodeagent.core import json_records, paths
from nodeagent.machine.model import Op
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.machine.volumes import containers
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.records.volume_records import (
    Location,
    LocationHistory,
    VolumeState,
    location_constraint,
    location_label,
)
from nodeagent.shared.volumes import mounts
from nodeagent.shared.volumes.node_paths import NodePaths
from nodeagent.shared.volumes.problems import find_problems
from tests.unit.agent.operations.restore.moving_cluster import KEYS, Files, three_nodes

ROOT = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"
NODE = "worker21"


class Site:
    """`db` mounts `data`, which is a mount point, on worker21."""

    def __init__(self, top, monkeypatch):
        self.top, self.data, self.changed = top, top / "data", lambda: None
        self.data.mkdir()
        self.machines = three_nodes().machines
        self.server, self.worker = self.machines["server11"], self.machines[NODE]
        # The stand-in does not declare the whole protocol.
        self.host = replace(self.worker.host, files=Files(self, self.worker.files))
        self.services: list[SwarmService] = []
        vars(self.server.engine).update(
            swarm_services=lambda: self.services, swarm_service_tasks=list
        )
        monkeypatch.setattr(mounts, "is_cleared_at_boot", lambda _path: False)  # it is below /tmp
        monkeypatch.setattr(StartTransientUnit, "apply", self._run_guard)
        engine = Mock(containers=list, volumes_by_name=dict)
        monkeypatch.setattr(containers, "VolumeEngine", lambda: engine)
        self.mount("8:16")

    def _run_guard(self, host):
        bind_mounts.guard(self.worker.spec, host)

    def mount(self, device, uuid="first"):
        line = f"2 1 {device} / {self.data} rw - ext4 /dev/sdb rw\n" if device else ""
        self.worker.files.texts[paths.MOUNT_INFO] = ROOT + line
        self.worker.files.texts[paths.UDEV_DATA / f"b{device}"] = f"E:ID_FS_UUID={uuid}\n"

    def deploy(self, source, *, is_pinned=True):
        """As `deploy` of 0.7.0, which made the label of the path as it was spelled."""
        name = source.rstrip("/")
        template = {
            "ContainerSpec": {"Mounts": [{"Type": "bind", "Source": source}]},
            "Placement": {"Constraints": [location_constraint(name)] * is_pinned},
        }
        spec = {"Name": "db", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": template}
        self.services = [SwarmService({"ID": "db", "Spec": spec})]
        labels = {**self.node.labels, location_label(name): "true"}
        self.server.engine.swarm_set_node(self.node, "active", labels)
        history = LocationHistory({name: Location(NODE, self.node.id)}, ())
        if not self.server.host.consul.get(KEYS.volume_locations):
            op = Op("set", KEYS.volume_locations, json_records.dump(history))
            self.server.host.consul.transact(op)
        self.settle()

    @property
    def node(self):
        return next(each for each in self.server.engine.swarm_nodes() if each.name == NODE)

    @property
    def can_start(self):
        """The Swarm needs the label, and the Engine the directory."""
        [service] = self.services
        source = Path(service.template.mounts[0].source)
        return meets_constraints(service.template, self.node) and source.exists()

    @property
    def locations(self):
        host = self.server.host
        return locations.read_locations(self.server.spec, host, host.consul.get(KEYS.prefix))

    @property
    def problems(self):
        return find_problems(self.locations, "demo")

    def settle(self, after_each=lambda: None):
        for _ in range(20):
            has_changed = False
            for machine, host in ((self.worker, self.host), (self.server, self.server.host)):
                plan = locations.diff(machine.spec, locations.observe(machine.spec, host))
                for change in plan.changes:
                    change.apply(host)
                    has_changed = True
                    after_each()
            if not has_changed:
                return
        raise AssertionError("the steps keep changing something")


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


@pytest.mark.parametrize("is_pinned", [True, False])
@pytest.mark.parametrize("is_boot", [True, False])
@pytest.mark.parametrize("inner", ["", "/stale"])
def test_no_task_can_start_until_the_disk_is_back(site, is_pinned, is_boot, inner):
    Path(f"{site.data}{inner}").mkdir(exist_ok=True)
    site.deploy(f"{site.data}{inner}", is_pinned=is_pinned)
    assert site.can_start
    site.mount("")
    if is_boot:
        disks.guard_at_boot(site.host)
        assert not site.can_start
    seen = []
    site.settle(lambda: seen.append(site.can_start))
    assert set(seen) == {False}
    assert site.data.exists() == bool(is_pinned or inner), "mount(8) needs the mount point"
    [problem] = site.problems
    assert (problem.kind, problem.is_fault, problem.service) == ("no-disk", True, "db")
    assert problem.fix[0].command == f"mount -o X-mount.mkdir UUID=first {site.data}"

    site.mount("8:32")  # its device can change
    site.settle()
    assert (site.can_start, site.problems) == (True, [])
    assert list(site.top.rglob(f"*{disks.HIDDEN_SUFFIX}*")) == []


@pytest.mark.parametrize("device", ["", "8:16"], ids=["none", "another"])
def test_the_printed_command_gives_a_disk_up(site, device):
    site.deploy(str(site.data))
    site.mount(device, uuid="second")
    site.settle()
    assert not site.can_start
    [problem] = site.problems
    [file] = [note.rpartition(": rm ")[2] for note in problem.notes if ": rm " in note]
    del site.worker.files.texts[Path(file)]
    site.settle()
    assert (site.can_start, site.problems) == (True, [])


def test_a_directory_is_forgotten_once_it_is_unused_and_deleted(site):
    path = site.data / "db"
    for is_used, exists in ((True, True), (True, False), (False, True), (False, False)):
        path.mkdir(exist_ok=True)
        site.deploy(str(path))
        site.services = site.services * is_used
        if not exists:
            path.rmdir()
        site.settle()
        assert (location_label(str(path)) in site.node.labels) == (is_used or exists)


def test_a_directory_is_not_forgotten_while_its_disk_is_absent(site):
    (site.data / "db").mkdir()
    site.deploy(f"{site.data}/db")
    site.services = []
    site.mount("")
    (site.data / "db").rmdir()
    site.settle()
    assert location_label(f"{site.data}/db") in site.node.labels
    assert [(each.kind, each.is_fault) for each in site.problems] == [("unused-no-disk", False)]


def test_the_label_of_an_earlier_spelling_stays_for_as_long_as_a_pin_needs_it(site):
    (site.top / "link").symlink_to("data")
    for source in (f"{site.top}//data/", str(site.data), f"{site.top}/link"):
        site.deploy(source)
        assert site.can_start
        names = {source.rstrip("/"), str(Path(source))}
        assert site.node.labels.keys() >= set(map(location_label, names))
    assert location_label(str(site.data)) not in site.node.labels


def test_a_directory_is_backed_up_although_its_service_is_scaled_to_0(site):
    site.deploy(str(site.data))
    site.services[0].spec["Mode"] = {"Replicated": {"Replicas": 0}}
    site.services = [SwarmService(each.data) for each in site.services]
    assert volumes._volumes_without_container(NODE, site.locations) == {str(site.data): ("db",)}


def test_backups_of_a_directory_end_when_it_is_deleted_or_has_another_name(site):
    (site.top / "link").symlink_to("data")
    known = [VolumeState(str(site.data), ("db",), 0, taken_at=1)]

    def active(*tasks):
        node = NodePaths.read(site.host.files, {})
        found = local_volumes.select(
            known, tasks, {}, {"db": {}}, mounts.NOTHING_SHARED, 0, node=node
        )
        return [each.name for each in found if each.is_active]

    mount = {"Type": "bind", "Source": f"{site.top}/link", "RW": True}
    task = ListedContainer({"Labels": {"com.docker.swarm.service.name": "db"}, "Mounts": [mount]})
    assert (active(), active(task)) == ([str(site.data)], [f"{site.top}/link"])
    shutil.rmtree(site.data)
    assert active() == []
