"""When a disk is short of space, images go that no service needs any more, and no others."""

from __future__ import annotations

from pathlib import Path

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import image_disk
from tests.lab.standins import registry


def test_an_old_image_is_removed_and_the_one_for_a_rollback_stays(
    server: Machine, worker: Machine, authority: Path
) -> None:
    pair = image_disk.Pair(server, worker, authority.parent)
    for version in (1, 2, 3):
        pair.versions.append(pair.publish(f"app:{version}"))
        pair.deploy("app", f"{registry.ENDPOINT}/app:{version}", "--with-registry-auth")
        pair.wait_newest_judged()
    worker.sh(
        f"docker container prune --force; fallocate --length 1G {image_disk.MOUNT_POINT}/filler"
    )
    try:
        cluster.edit_spec(worker, disk={"keep_free": "90%"})
        cluster.wait_ready([worker])
        pair.wait_message("no image can be removed")
        assert pair.versions_left() == pair.versions[1:]
        assert pair.id_of(images.BOX_IMAGE), "it was loaded by hand"
    finally:
        worker.sh(f"rm {image_disk.MOUNT_POINT}/filler")
        cluster.edit_spec(worker, disk=None)
