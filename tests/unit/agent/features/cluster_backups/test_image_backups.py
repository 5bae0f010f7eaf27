"""Which images go to the storage, which failures are reported, and when a restore fetches them."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.cluster_backups import cluster_restore, image_backups, schedule
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.commands import backup, internal_commands
from nodeagent.core import paths
from nodeagent.core.errors import CommandFailed, HostError, Secret
from nodeagent.machine.image_store import manifests, peers, references
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.volumes.restic import BackupResult, Restic, Snapshot
from nodeagent.machine.volumes.restic_process import ResticOutcome
from nodeagent.shared.backups import backup_names, storage
from nodeagent.shared.backups.image_repository import ImageRepository
from nodeagent.shared.backups.storage import ClusterBackup, StoredBackups
from nodeagent.shared.records.backup_records import BackupIndex, StoredBackup
from tests.stored_images import add_image, backup_with, service_with
from tests.unit.clusters.native import ready_cluster

A, B = (f"sha256:{letter * 64}" for letter in "ab")


class Server:
    """It has a running image and an earlier one, and so has another server."""

    def __init__(self, top, monkeypatch) -> None:
        machine = ready_cluster().machines["server11"]
        backups = machine.spec.backups
        volumes = replace(backups.volumes, repository="/mnt/away")
        self.spec = replace(machine.spec, backups=replace(backups, volumes=volumes))
        self.host = machine.host
        monkeypatch.setattr(paths, "IMAGE_STORE", top / "own")
        self.store, self.other = ClusterImages(), ClusterImages(top / "other")
        for store in (self.store, self.other):
            self.images = {name: add_image(store, name.encode()) for name in ("running", "earlier")}
        self.stored: list[str] = []
        self.opened = Mock()
        self.opened.read_backup.return_value = backup_with(*self.images.values())
        self.restic = self.opened.repository.return_value
        self.restic.configure_mock(address="/mnt/away/images", back_up=self._back_up)
        self.restic.snapshots.return_value = [], []
        vars(machine.engine).update(swarm_services=lambda: [service_with(self.images["running"])])
        monkeypatch.setattr(repositories, "open_storage", lambda *_: self.opened)
        monkeypatch.setattr(repositories, "send_cluster_backup", Mock())
        monkeypatch.setattr(backup, "local_backup_job", lambda: self)
        monkeypatch.setattr(peers, "open_blob", self._open_blob)

    @contextlib.contextmanager
    def _open_blob(self, digest, _server):
        yield self.other.size(digest), self.other.read(digest)

    def _back_up(self, path, _cluster, _at, tags, siblings):
        content = b"".join(path.with_name(name).read_bytes() for name in (path.name, *siblings))
        self.stored += [
            name for name, it in self.images.items() if storage.image_tags([it]) == tags
        ]
        assert b"damaged" not in content
        return BackupResult({"snapshot_id": "1", "total_bytes_processed": len(content)}), True

    def send(self, name: str = "demo.backup") -> None:
        internal_commands.run_send_to_restic(Mock(file=paths.BACKUPS / name))


@pytest.fixture
def server(tmp_path, monkeypatch):
    return Server(tmp_path, monkeypatch)


@pytest.mark.parametrize("fault", ["missing", "damaged"])
@pytest.mark.parametrize(
    ("image", "is_everywhere", "stored", "is_failure"),
    [
        ("running", False, ["running", "earlier"], False),
        ("running", True, ["earlier"], True),
        ("earlier", True, ["running"], False),
    ],
)
def test_a_faulty_layer(server, fault, image, is_everywhere, stored, is_failure) -> None:
    for store in [server.store, server.other][: 1 + is_everywhere]:
        path = store.path(manifests.digest_of(image.encode()))
        path.unlink() if fault == "missing" else path.write_text("damaged")
    failure = pytest.raises(HostError, match="of shop_web: no server")
    with failure if is_failure else contextlib.nullcontext():
        server.send()
    assert server.stored == stored
    assert not list((server.store.root / "leases").iterdir())


def test_a_failure_with_images_holds_up_no_later_backup(server) -> None:
    names = [backup_names.file_name("demo", at, "ab" * 32) for at in (1000, 2000)]
    for name in names:
        server.host.files.write(paths.BACKUPS / name, "", 0o600)
    index = BackupIndex(tuple(StoredBackup(name, "ab" * 32, 1) for name in names))
    schedule.write_index(server.spec, server.host, index)
    server.restic.snapshots.side_effect = CommandFailed("restic list", 1, "403 Forbidden")
    server.send(names[0])
    with pytest.raises(HostError, match="403"):
        server.send(names[1])


def test_a_cluster_without_images_has_no_repository_for_them(server) -> None:
    server.opened.read_backup.return_value = replace(backup_with(A), listed={})
    server.send()
    server.opened.repository.assert_not_called()


def needing(*images: str, lineage: str = "own") -> ClusterBackup:
    return ClusterBackup("", "", 0.0, 1, "server11", lineage, images=images)


@pytest.mark.parametrize(
    ("backups", "removed"),
    [
        pytest.param(StoredBackups([needing(), needing(A)]), [B], id="one is needed"),
        pytest.param(StoredBackups([needing(A), needing(B, lineage="x")]), [], id="two clusters"),
        pytest.param(StoredBackups([needing()]), [A, B], id="none is needed"),
        pytest.param(StoredBackups([needing()], problems=["?"]), [], id="a backup is unreadable"),
        pytest.param(StoredBackups(), [], id="the backups are missing"),
    ],
)
def test_which_images_expire(server, backups, removed) -> None:
    listed = [Snapshot({"id": it, "tags": storage.image_tags([it])}) for it in (A, B)]
    server.restic.snapshots.return_value = [*listed, Snapshot({"id": "of the owner"})], []
    assert ImageRepository(server.restic, server.store).unneeded(lambda: backups) == removed


def test_storage_that_hangs_delays_a_restore_only_until_the_timeout(server) -> None:
    def hang(call, _output):
        server.host.clock.wait(call.timeout_s)
        return ResticOutcome(None, "")

    server.opened.repository.return_value = Restic("/r", Secret(""), run_process=hang)
    began = server.host.clock.monotonic()
    causes = image_backups.fetch(server.spec, server.host, [A, B], timeout_s=7)
    assert causes == dict.fromkeys([A, B], "could not fetch the images: no end within 7 s")
    assert server.host.clock.monotonic() - began == 7


def test_the_images_of_services_with_replicas_come_first() -> None:
    services = [service_with(A, "shop_idle", replicas=0), service_with(B), service_with(B, "x_y")]
    assert image_backups.images_of_services(services) == [B, A]


@pytest.mark.parametrize(("causes", "unpacked"), [({}, [B]), ({A: "403"}, [B]), ({B: "403"}, [])])
def test_a_cluster_restore_unpacks_what_it_could_fetch(server, monkeypatch, causes, unpacked):
    service, fetch, unpack = service_with(A), Mock(return_value=causes), Mock(side_effect=OSError)
    mount = {"Type": "bind", "Source": references.directory_path(B)}
    service.spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    monkeypatch.setattr(image_backups, "fetch", fetch)
    monkeypatch.setattr(cluster_restore, "unpack_directories", unpack)
    cluster_restore.FetchImages(server.spec, (service,)).apply(server.host)
    assert (fetch.call_args.args[2], unpack.call_args.args[0]) == ([A, B], unpacked)
