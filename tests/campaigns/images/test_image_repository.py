"""The real restic stores the images of cluster backups once, returns them, and removes them."""

from __future__ import annotations

import os
import random
from dataclasses import replace

import pytest

from nodeagent.agent.features.cluster_backups import image_backups
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.quantities import DAY_S, MIB
from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.volumes import restic_process
from nodeagent.machine.volumes.restic import Restic
from nodeagent.shared.backups import backup_names
from nodeagent.shared.backups.image_repository import ImageRepository
from nodeagent.shared.backups.storage import Storage
from tests import programs
from tests.stored_images import add_image, backup_with
from tests.unit.clusters.native import ready_cluster

BASE = random.Random(0).randbytes(2 * MIB)  # a layer that all images share


class Server:
    """A simulated server with a real store of images, and real storage in a directory."""

    def __init__(self, top, monkeypatch) -> None:
        programs.need("restic", package="restic")
        machine = ready_cluster().machines["server11"]
        backups = machine.spec.backups
        volumes = replace(backups.volumes, repository=str(top / "storage"))
        self.spec = replace(machine.spec, backups=replace(backups, volumes=volumes))
        self.top, self.host, self.backups, self.commands = top, machine.host, {}, []
        restic = Restic(volumes.repository, Secret(""), run_process=self._run)
        keys = repositories.load_node_secrets(self.spec, self.host)
        self.storage = Storage(restic, keys, self.backups.__getitem__)
        monkeypatch.setattr(repositories, "open_storage", lambda *_: self.storage)
        monkeypatch.setattr(repositories, "require_other_disk", lambda *_: None)
        monkeypatch.setattr(self.host.consul, "members", tuple)  # so that no server is asked
        self._monkeypatch = monkeypatch
        self.replace_disk("first")

    def _run(self, call, output):
        self.commands.append(call.command[2])
        return restic_process.run(call, output)

    def replace_disk(self, name: str) -> None:
        self._monkeypatch.setattr(paths, "IMAGE_STORE", self.top / name)
        self.store = ClusterImages()

    def back_up(self, *images: str):
        """Send a backup, and return restic's commands for its images."""
        now = self.host.clock.now()
        file = self.top / backup_names.file_name("demo", now, os.urandom(6).hex())
        file.write_text("encrypted")
        self.backups[file] = backup_with(*images, at=now)
        repositories.send_cluster_backup(self.spec, self.host, file)
        self.commands.clear()
        image_backups.send(self.spec, self.host, file)
        return list(self.commands)

    @property
    def packs(self):
        return [path for path in (self.top / "storage/images/data").rglob("*") if path.is_file()]


@pytest.fixture
def server(tmp_path, monkeypatch):
    return Server(tmp_path, monkeypatch)


def test_images_are_stored_once_and_stay_as_long_as_a_backup_needs_them(server) -> None:
    old, new = add_image(server.store, BASE, b"old"), add_image(server.store, BASE, b"new")
    server.back_up(new, old)
    assert len(BASE) < sum(path.stat().st_size for path in server.packs) < 1.1 * len(BASE)
    assert server.back_up(new) == ["list", "snapshots"]
    first, second = server.storage.read_cluster().cluster
    assert ({*first.images}, second.images) == ({old, new}, (new,))

    server.host.clock.wait(DAY_S)
    assert "forget" not in server.back_up(new)
    server.storage.repository("cluster").forget([first.snapshot_id])
    server.host.clock.wait(DAY_S)
    assert "forget" in server.back_up(new)

    server.replace_disk("second")
    assert image_backups.fetch(server.spec, server.host, [old, new]) == {
        old: image_backups.NOT_STORED
    }
    assert b"".join(server.store.read(manifests.digest_of(BASE))) == BASE
    assert server.store.is_complete(new)


def test_damage_passes_in_neither_direction(server) -> None:
    good, bad = add_image(server.store, BASE), add_image(server.store, b"layer")
    server.store.path(manifests.digest_of(b"layer")).write_bytes(b"LAYER")
    assert server.back_up(good, bad).count("backup") == 1

    pack = max(server.packs, key=lambda path: path.stat().st_size)
    content = bytearray(pack.read_bytes())
    content[MIB] ^= 1
    pack.chmod(0o600)
    pack.write_bytes(content)
    server.replace_disk("second")
    causes = image_backups.fetch(server.spec, server.host, [bad, good], timeout_s=30)
    assert (causes[bad], "restic dump" in causes[good]) == (image_backups.NOT_STORED, True)
    assert not server.store.has(manifests.digest_of(BASE))


def test_a_snapshot_that_lacks_a_layer_is_not_kept(server) -> None:
    image, restic = add_image(server.store, b"layer"), server.storage.repository("images")
    restic.create()

    def lose_layer(call, output):
        server.store.path(manifests.digest_of(b"layer")).unlink(missing_ok=True)
        return restic_process.run(call, output)

    with pytest.raises(HostError, match="could not read all"):
        ImageRepository(replace(restic, run_process=lose_layer), server.store).add(image, "demo", 0)
    assert not ImageRepository(restic, server.store).has(image)
