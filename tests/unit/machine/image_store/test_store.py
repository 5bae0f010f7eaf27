"""A server's store, on real files."""

import errno
import fcntl
import json
import os
from types import SimpleNamespace

import pytest

from nodeagent.machine.image_store import store as store_module
from nodeagent.machine.image_store.manifests import digest_of
from nodeagent.machine.image_store.store import ClusterImages, DamagedBlob, room_in, verified
from tests.unit.machine.image_store.stored import put, put_image

GIB = 1 << 30


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(store_module, "room_in", lambda _path: GIB)
    return ClusterImages(tmp_path / "store")


def incoming(store):
    return os.listdir(store.root / "incoming")


def test_the_end_of_a_damaged_blob_is_never_passed_on():
    received = []
    with pytest.raises(DamagedBlob):
        received.extend(verified(digest_of(b"abc"), [b"a", b"", b"b", b"x", b""]))
    assert received == [b"a", b"b"]


@pytest.mark.parametrize(
    ("total", "free", "room"),
    [(2, 1, 0.5), (20, 5, 3), (20, 1, 0), (1000, 6, 1)],
)
def test_a_part_of_the_disk_stays_free(tmp_path, monkeypatch, total, free, room):
    usage = SimpleNamespace(total=total * GIB, free=free * GIB)
    monkeypatch.setattr(store_module.shutil, "disk_usage", lambda _path: usage)
    assert room_in(tmp_path) == room * GIB


@pytest.mark.parametrize(("content", "room"), [(b"wrong", GIB), (b"layer", 4)])
def test_a_blob_that_is_wrong_or_too_large_leaves_nothing(store, monkeypatch, content, room):
    monkeypatch.setattr(store_module, "room_in", lambda _path: room)
    with pytest.raises(OSError, match=r"does not match|nearly full"):
        store.add(digest_of(b"layer"), [content])
    assert (store.digests(), incoming(store)) == (set(), [])


def test_only_a_digest_names_a_blob(store):
    with pytest.raises(OSError, match="not a digest"):
        store.has("sha256:../../lock")


def test_a_reader_deletes_a_damaged_blob(store):
    image = put_image(store, b"layer")
    store.path(digest_of(b"layer")).write_bytes(b"wrong")
    with pytest.raises(DamagedBlob):
        list(store.read(digest_of(b"layer")))
    assert not store.is_complete(image)


@pytest.mark.parametrize(("code", "stays"), [(errno.EIO, False), (errno.ENOMEM, True)])
def test_a_reader_deletes_a_blob_on_a_bad_sector(store, monkeypatch, code, stays):
    digest = put(store, b"layer")

    def fail(*_arguments):
        raise OSError(code, "cannot read")

    monkeypatch.setattr(store_module, "verified", fail)
    with pytest.raises(OSError, match="cannot read"):
        list(store.read(digest))
    assert store.has(digest) == stays


def test_an_image_is_complete_only_with_each_blob_of_each_platform(store):
    image = put_image(store, b"layer", architectures=("amd64", "arm64"))
    assert len(store.digests()) == 6
    for digest in store.digests():
        assert store.is_complete(image)
        content = store.path(digest).read_bytes()
        store.path(digest).unlink()
        assert not store.is_complete(image)
        put(store, content)


def test_collection_keeps_what_images_and_leases_need(store):
    needed = put_image(store, b"base", b"1", architectures=("amd64", "arm64"))
    store.lease("new", [put_image(store, b"base", b"2"), put(store, b"a layer alone")])
    kept = store.digests()
    for name in ("ended", "expired"):
        store.lease(name, [put_image(store, b"base", name.encode())])
    store.end_lease("ended")
    os.utime(store.root / "leases" / "expired", (0, 0))
    store.collect(lambda: [needed])
    assert (store.digests(), os.listdir(store.root / "leases")) == (kept, ["new"])
    index = json.loads((store.root / "index.json").read_text())
    assert [each["digest"] for each in index["manifests"]] == [needed]


def test_a_release_that_is_stored_just_after_the_listing_keeps_its_image(store):
    image = put_image(store, b"layer")
    store.lease("laptop", [image])

    def list_needed():
        with (store.root / "lock").open() as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # no lease can begin now
        store.end_lease("laptop")
        return []

    store.collect(list_needed)
    assert store.is_complete(image)


def test_collection_removes_a_killed_upload_and_not_a_running_one(store):
    def chunks():
        (store.root / "incoming" / "killed").touch()
        store.collect(list)
        yield b"layer"

    store.add(digest_of(b"layer"), chunks())
    assert (store.digests(), incoming(store)) == ({digest_of(b"layer")}, [])
