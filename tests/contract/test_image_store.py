"""In which directory a real Engine has the images of containerd's store."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodeagent.machine.docker.images import DockerImages
from tests.contract.surroundings import needs_root
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.lab import Lab

pytestmark = [pytest.mark.lab, pytest.mark.full, needs_root]

DROP_IN = "[Service]\nExecStart=\nExecStart=dockerd -H fd://\n"


@pytest.mark.parametrize("containerd", ["system", "child"])
def test_the_disk_that_is_measured_has_the_images(tmp_path: Path, containerd: str) -> None:
    features = {"containerd-snapshotter": True}
    with Lab(tmp_path) as lab:
        machine = lab.machine("one", address="10.10.0.11", flavour="sid")
        machine.write("/etc/docker/daemon.json", json.dumps({"features": features}))
        if containerd == "child":
            machine.write("/etc/systemd/system/docker.service.d/child.conf", DROP_IN)
            (machine.root / "etc/systemd/system/containerd.service").symlink_to("/dev/null")
        machine.boot()
        machine.wait_booted(180)
        url = lab.serve(images.box_archive(), "box.tar")
        machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)
        root = cluster.inside(machine, "/")
        adapter = DockerImages(socket=root / "run/docker.sock", root=root)
        store = adapter.store(Path("/var/lib/containerd"), ())
        assert list(store.directory.glob("io.containerd.content.v1.content/blobs/sha256/*"))
