"""The services that a rehearsal does not start, in a backup of a real Swarm."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nodeagent.machine.swarm import protobuf
from nodeagent.shared.backups import rehearsal
from nodeagent.shared.backups.contents import Backup
from nodeagent.shared.volumes.mounts import DISPOSABLE_LABEL, SharedStorage
from tests.unit.machine.backup.test_file_format import sample_backup

# Ids in the sample's store.
WEB = "iqdrcms41d1myza4iam0d49ol"
HOST, OVERLAY = "1wx7v23ocawdjo10uual6v66c", "ahhhz3s1unqdy656rpr4x8jnt"
SERVICE, NETWORK, TASK = 2, 3, 4  # kinds of objects


def volume(name: str, **options: Any) -> dict[str, Any]:
    return {"Type": "volume", "Source": name, "Target": "/data", "VolumeOptions": options}


def backup_with(network: str = OVERLAY, mount: dict[str, Any] | None = None) -> Backup:
    sample = sample_backup()
    macvlan = protobuf.message((1, b"lan"), (4, protobuf.message((1, b"macvlan"))))
    sample.store.objects[NETWORK, b"lan"] = macvlan
    template = {"Networks": [{"Target": network}], "ContainerSpec": {"Mounts": [mount or {}]}}
    web = {"ID": WEB, "Spec": {"Name": "web", "TaskTemplate": template}}
    shared = {"node": SharedStorage(("external",), ("/mnt/nfs",))}
    manifest = replace(sample.manifest, shared=shared)
    return replace(sample, manifest=manifest, listed={"service": [web]})


NFS = {"Options": {"type": "nfs"}}


@pytest.mark.parametrize(
    ("network", "mount", "reason"),
    [
        (OVERLAY, volume("local"), ""),
        (OVERLAY, {"Source": "/srv/files"}, ""),
        (HOST, None, "the host's network"),
        ("lan", None, "a network with the driver macvlan"),
        (OVERLAY, volume("nfs", DriverConfig=NFS), "the shared storage nfs"),
        (OVERLAY, volume("", DriverConfig=NFS), "the shared storage /data"),
        (OVERLAY, volume("plugin", DriverConfig={"Name": "rexray"}), "the shared storage plugin"),
        (OVERLAY, volume("external"), "the shared storage external"),
        (OVERLAY, {"Source": "/mnt/nfs/a", "ReadOnly": True}, "the shared storage /mnt/nfs/a"),
        (
            OVERLAY,
            volume("cache", DriverConfig=NFS, Labels={DISPOSABLE_LABEL: "true"}),
            "the shared storage cache",
        ),
    ],
)
def test_what_gets_past_the_firewall(network: str, mount: Any, reason: str) -> None:
    found = rehearsal.services_to_block(backup_with(network, mount))
    assert found == ({"web": reason} if reason else {})


def test_a_blocked_service_gets_the_constraint_and_loses_only_its_pending_task() -> None:
    backup = backup_with(HOST)
    store = backup.store
    assert store is not None
    for name, service in ((b"own", WEB.encode()), (b"other", b"db")):
        store.objects[TASK, name] = protobuf.message((1, name), (4, service))
    blocked = rehearsal.with_blocks(store, backup).objects
    assert store.objects.keys() - blocked.keys() == {(TASK, b"own")}
    constrained = [key for key in blocked if rehearsal.CONSTRAINT.encode() in blocked[key]]
    assert constrained == [(SERVICE, WEB.encode())]
