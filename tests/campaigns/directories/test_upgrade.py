"""The last release's bind mounts and their backups are upgraded. Each step needs the last."""

from __future__ import annotations

from functools import partial

import pytest

from tests.campaigns.directories import clusters
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.data_disks import Disk
from tests.lab.scenarios import absent_disks, volumes
from tests.lab.scenarios.bind_mounts import Stack, in_parallel

pytestmark = pytest.mark.in_order

#: By the stack's name. /data is a link to /mnt/vol, and /mnt/disk is a mount point.
SOURCES = {
    "linked": "/data/linked",
    "respelled": "/data/respelled",
    "same": "/srv//same/",
    "disk": "/mnt/disk/files",
}


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    with clusters.bootstrapped(lab, home, clusters.PAIR, releases.LAST) as made:
        yield made


@pytest.fixture(scope="module")
def worker(owner):
    return owner["worker1"]


@pytest.fixture(scope="module")
def disk(worker):
    return Disk.add(worker, "/mnt/disk")


@pytest.fixture(scope="module")
def stacks(owner, worker, disk):  # noqa: ARG001 - the disk is mounted first
    """Each has its name in the only backup, and has been written to since."""
    worker.sh("mkdir /mnt/vol; ln -s /mnt/vol /data")
    made = [Stack(owner, name, source) for name, source in SOURCES.items()]

    def start(stack: Stack) -> None:
        owner.laptop.must(stack.write(worker))
        stack.sh(worker, f"echo {stack.name} >row")

    in_parallel(start, made)
    owner.laptop.must("nodeagent backup demo --now")
    in_parallel(lambda stack: stack.sh(worker, "echo later >row"), made)
    return {stack.name: stack for stack in made}


@pytest.fixture(scope="module")
def containers(worker, stacks):
    return running(worker, stacks)


def running(worker, stacks):
    """A container that has restarted keeps its id, and gets another start time."""
    return [(each.container(worker), each.started_containers(worker)) for each in stacks.values()]


def check_restore(worker, stack):
    stack.owner.laptop.must(f"nodeagent restore demo {stack.service} --yes")
    assert stack.sh(worker, "cat row") == stack.name
    assert worker.read(f"{stack.source}/row") == f"{stack.name}\n"


def test_no_service_restarts(owner, worker, stacks, disk, containers):
    owner.upgrade_laptop()
    for machine in owner.machines.values():
        releases.install(owner.lab, machine, cluster.release())
        absent_disks.wait_no_fault(owner)
        assert running(worker, stacks) == containers
    releases.assert_runs(cluster.release(), owner.machines.values())
    absent_disks.wait_recorded(disk)
    owner.laptop.must("nodeagent status demo --wait")
    assert running(worker, stacks) == containers


def test_deploying_the_same_files_restarts_nothing(owner, worker, stacks, containers):
    in_parallel(owner.laptop.must, [stack.command for stack in stacks.values()])
    assert running(worker, stacks) == containers


def test_the_earlier_backups_are_restored(worker, stacks, disk):
    in_parallel(partial(check_restore, worker), [stacks[n] for n in ("linked", "same", "disk")])
    assert (worker.sh("readlink /data"), disk.is_mounted) == ("/mnt/vol", True)


def test_a_backup_of_the_link_is_restored_to_the_real_path(owner, worker, stacks):
    stack = stacks["respelled"]
    stack.source = "/mnt/vol/respelled"
    owner.laptop.must(stack.write(worker))
    assert stack.sh(worker, "cat row") == "later"
    check_restore(worker, stack)


def test_the_path_with_extra_slashes_is_moved(owner, worker, stacks):
    stack, server = stacks["same"], owner["server1"]
    volumes.wait_released(server)
    stack.sh(worker, "echo moved >row")
    owner.laptop.must("nodeagent move demo same_app server1 --yes")
    assert stack.sh(server, "cat row") == "moved"
    task = stack.container(server)
    owner.laptop.must(stack.write())
    assert stack.container(server) == task
    owner.laptop.must("nodeagent backup demo --now")
    absent_disks.wait_no_fault(owner)
