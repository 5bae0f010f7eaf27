"""A database keeps its rows through a missing disk, and an update of its service."""

from __future__ import annotations

from tests.lab.rig.data_disks import Disk
from tests.lab.scenarios import absent_disks, shop, volumes
from tests.lab.scenarios.bind_mounts import Database
from tests.lab.scenarios.volumes import Owner, query

ROWS = "SELECT string_agg(word, ' ') FROM words"


def test_a_database_waits_for_a_disk_that_is_absent_after_a_reboot(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    volumes.start_database(server, "--constraint node.role==worker")
    query(worker, "CREATE TABLE words AS SELECT 'kept' AS word")
    disk = Disk.add(worker, "/mnt/data")
    stack = Database(owner, "disk", disk.mount_point)
    stack.deploy(worker)
    with stack.writing(worker) as writes:
        absent_disks.wait_recorded(disk)

    earlier = stack.started_containers(worker)
    disk.detach()
    worker.reboot()
    worker.wait_booted(180)
    assert query(worker, ROWS) == "kept", "the node's other database runs"
    finding = absent_disks.check_fault(stack, disk, earlier)

    disk.attach()
    volumes.follow_fix(owner, server, finding)
    assert writes.rows <= stack.rows(worker)
    absent_disks.wait_no_fault(owner)


def test_no_row_is_lost_by_an_update_in_the_images_volume(owner: Owner) -> None:
    """The file's volume is one directory too high, so the rows are in the image's own."""
    mount = "database:/var/lib/postgresql"
    owner.laptop.must(shop.write(owner, stack="wiki", mount=mount))
    node = shop.node_of(owner, "wiki")
    query(node, "CREATE TABLE words AS SELECT 'kept' AS word", "wiki_db")
    old = volumes.container(node, "wiki_db")
    owner.laptop.must(shop.write(owner, stack="wiki", mount=mount, release=2))
    assert volumes.container(node, "wiki_db") != old
    assert query(node, ROWS, "wiki_db") == "kept"
