"""The real restic lists and restores the repositories that each release has written."""

from __future__ import annotations

from nodeagent.shared.backups import storage
from nodeagent.shared.backups.storage import Storage
from tests import programs
from tests.stored_samples import VOLUME_BACKUPS, sample, since

__all__ = ["sample"]


@since(VOLUME_BACKUPS)
def test_the_directorys_key_is_enough_to_restore_a_volume(sample, tmp_path):
    programs.need("restic", package="restic")
    restic = storage.with_credentials(str(sample.path / "storage/demo"), {})
    opened = Storage(restic, sample.secrets, sample.read_backup)

    stored = opened.read_cluster()
    files = sorted((sample.path / "backups").glob("*.backup"))
    assert [(each.name, each.size, each.lineage) for each in stored.cluster] == [
        (file.name, file.stat().st_size, sample.read_backup(file).manifest.lineage)
        for file in files
    ]

    stored = opened.read_volumes(stored, storage.repositories_named(stored))
    assert stored.problems == []
    regular = [each for each in stored.volumes if not each.role]
    backups = [each for each in regular if each.volume == "shop_data"][:2]
    assert [(each.node, each.consistency, each.size) for each in backups] == [
        ("worker1", "consistent", len(text)) for text in ("first\n", "second\n")
    ]
    notes = {"shop_data": "first\n", "/srv/pages": "index\n", "/srv/uploads": "photo\n"}
    for name in ("shop_data", *sample.directories):
        first = next(each for each in regular if each.volume == name)
        opened.repository(first.repository).restore(first.snapshot_id, tmp_path / first.snapshot_id)
        [volume] = (tmp_path / first.snapshot_id).iterdir()
        assert (volume / "note").read_text() == notes[name]
