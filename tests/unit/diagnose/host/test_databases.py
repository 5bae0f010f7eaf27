"""The facts about the BoltDB files of the daemons."""

from __future__ import annotations

from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_a_boltdb_file_that_cannot_be_opened_is_reported() -> None:
    volumes = "/var/lib/docker/volumes/metadata.db"
    probes = FakeProbes(files={volumes: "", "/var/lib/docker/buildkit/cache.db": ""})
    assert read("databases", probes) == {"troubles": {}, "has_snapshots": False}
    probes.boltdb_errors[volumes] = "is empty"
    probes.files["/var/lib/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/1"] = ""
    assert read("databases", probes) == {"troubles": {volumes: "is empty"}, "has_snapshots": True}
    probes.stats[volumes] = Stat(0o600, 0, 0, mtime_s=probes.clock()["now"])
    assert read("databases", probes)["troubles"] == {}, "it is just being made"
