"""Unpacks and removes stored directories, on real files."""

import contextlib
import errno
import gzip
import os
import stat
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.machine.image_store import directories, manifests, peers
from nodeagent.machine.image_store import store as store_module
from nodeagent.machine.image_store.directories import remove_directories, unpack_directories
from nodeagent.machine.image_store.references import directory_path
from nodeagent.machine.image_store.store import ClusterImages, verified
from tests.unit.laptop.deploy.build.test_directories import layers_of, pack
from tests.unit.machine.image_store.stored import archive, entry, link, put, put_image

PAGE = archive(entry("index.html", b"hello"))


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "IMAGE_STORE", tmp_path / "store")
    monkeypatch.setattr(paths, "RELEASE_DIRECTORIES", tmp_path / "directories")
    monkeypatch.setattr(directories, "directory_digest", lambda path: _digest(Path(path).name))
    monkeypatch.setattr(directories.system_calls, "syncfs", lambda _descriptor: None)
    for module in (directories, store_module):
        monkeypatch.setattr(module, "room_in", lambda _path: 1 << 30)
    return ClusterImages()


def _digest(name):
    return f"sha256:{name}" if len(name) == 64 else ""


@pytest.fixture
def servers(tmp_path, monkeypatch):
    stores = {name: ClusterImages(tmp_path / name) for name in ("a", "b")}

    @contextlib.contextmanager
    def open_blob(digest, server):
        content = stores[server].path(digest).read_bytes()
        pieces = [content[start : start + 700] for start in range(0, len(content), 700)]
        yield len(content), verified(digest, pieces)

    monkeypatch.setattr(peers, "open_blob", open_blob)
    return stores


def contents(digest):
    root = Path(directory_path(digest))
    files = [path for path in root.rglob("*") if path.is_file() and not path.is_symlink()]
    return {str(path.relative_to(root)): path.read_bytes() for path in files}


def directory_names():
    return {path.name for path in paths.RELEASE_DIRECTORIES.iterdir() if path.is_dir()}


def test_layers_are_applied_in_order(store):
    large = os.urandom(3 << 20)
    first = archive(entry("a/x", b"old"), entry("b", b"file"), entry("c/y"), entry("big", large))
    second = archive(entry("a/x", b"new"), entry("b", type=tarfile.DIRTYPE), entry("c", b"file"))
    digest = put_image(store, first, second, archive(), archive(link("b/up", "../a/x")))
    unpack_directories([digest], [])
    assert contents(digest) == {"a/x": b"new", "c": b"file", "big": large}
    assert Path(directory_path(digest), "b/up").read_bytes() == b"new"


@pytest.mark.parametrize("names", [[], ["a/b\n", "x" * 200, os.fsdecode(b"\xff")]])
def test_it_unpacks_what_deploy_has_packed(store, tmp_path, names):
    (tmp_path / "site/a" if names else tmp_path / "site").mkdir(parents=True)
    for name in names:
        (tmp_path / "site" / name).write_bytes(b"text")
    digest, image = pack(tmp_path / "site")
    put(store, *(gzip.decompress(b"".join(each.read_gzipped())) for each in layers_of(image)))
    assert put(store, *manifests.assemble(image.configs, store.size)) == digest
    unpack_directories([digest], [])
    assert contents(digest) == dict.fromkeys(names, b"text")


def test_containers_can_read_it_and_users_of_the_node_cannot(store):
    digest = put_image(store, archive(entry("bin/run", mode=0o4755, mtime=1234, uid=7)))
    paths.RELEASE_DIRECTORIES.mkdir(0o755)
    umask = os.umask(0o077)
    try:
        unpack_directories([digest], [])
    finally:
        os.umask(umask)
    program = Path(directory_path(digest), "bin/run")
    modes = [stat.S_IMODE(path.stat().st_mode) for path in (program, *list(program.parents)[:3])]
    assert modes == [0o755, 0o755, 0o755, 0o700]
    assert program.stat().st_uid == os.getuid()
    assert program.stat().st_mtime > 1234  # or browsers would keep an earlier release's file


@pytest.mark.parametrize(
    "layer",
    [
        pytest.param(lambda _: archive(entry("../../outside/kept", b"x")), id="dots"),
        pytest.param(lambda out: archive(entry(f"{out}/kept", b"x")), id="absolute"),
        pytest.param(lambda out: archive(link("a", out), entry("a/kept", b"x")), id="below a link"),
        pytest.param(lambda out: archive(link(".", out), entry("kept", b"x")), id="root is a link"),
        pytest.param(lambda out: archive(link("a", out / "kept", tarfile.LNKTYPE)), id="hard link"),
        pytest.param(lambda _: archive(entry("a", type=tarfile.CHRTYPE)), id="device"),
        pytest.param(lambda _: archive(entry("a", b"x" * 5000))[:2048], id="cut off"),
        pytest.param(lambda _: archive(entry("a/" * 1100 + "x")), id="too deep to remove"),
        pytest.param(lambda _: b"no archive" * 100, id="no archive"),
    ],
)
def test_a_bad_archive_is_refused_and_leaves_nothing(store, tmp_path, layer):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").write_text("kept")
    with pytest.raises(OSError, match="cannot unpack"):
        unpack_directories([put_image(store, layer(outside))], [])
    assert directory_names() == set()
    assert [path.read_text() for path in outside.iterdir()] == ["kept"]


def test_an_entry_replaces_a_link_and_not_its_target(store, tmp_path):
    kept = tmp_path / "kept"
    kept.write_text("kept")
    mode = tmp_path.stat().st_mode
    links = archive(link("a", kept), link("b", tmp_path))
    later = archive(entry("a", b"new"), entry("b", type=tarfile.DIRTYPE, mode=0o777))
    digest = put_image(store, links, later)
    unpack_directories([digest], [])
    assert contents(digest) == {"a": b"new"}
    assert (kept.read_text(), tmp_path.stat().st_mode) == ("kept", mode)


def test_nothing_of_a_damaged_copy_is_used(store, servers):
    for each in (store, *servers.values()):
        digest = put_image(each, PAGE)
    for each in (store, servers["a"]):
        each.path(manifests.digest_of(PAGE)).write_bytes(archive(entry("wrong")) + bytes(20480))
    with pytest.raises(OSError, match="from a: the content of"):
        unpack_directories([digest], ["a"])
    assert directory_names() == set()
    unpack_directories([digest], ["a", "b"])
    assert contents(digest) == {"index.html": b"hello"}


@pytest.mark.parametrize("rooms", [[len(PAGE)], [1 << 30, 1 << 30, 3]], ids=["first", "meanwhile"])
def test_the_disk_is_not_filled(store, monkeypatch, rooms):
    digest, left = put_image(store, PAGE), iter(rooms)
    monkeypatch.setattr(directories, "room_in", lambda _path: next(left))
    with pytest.raises(OSError, match="nearly full") as raised:
        unpack_directories([digest], ["a"])
    assert (raised.value.errno, directory_names()) == (errno.ENOSPC, set())


def test_calls_at_once_after_a_kill_leave_one_whole_directory(store):
    digest = put_image(store, archive(*(entry(f"d/{number}", b"x") for number in range(50))))
    (paths.RELEASE_DIRECTORIES / "partial" / "left").mkdir(parents=True)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda _: unpack_directories([digest], []), range(4)))
    assert (len(contents(digest)), len(directory_names())) == (50, 1)
    assert os.listdir(directory_path(digest)) == ["d"]


def test_a_path_is_not_a_digest():
    with pytest.raises(OSError, match="not a digest"):
        unpack_directories(["sha256:.."], [])


def test_a_directory_stays_for_its_lease_its_service_and_its_container(store):
    digest = put_image(store, PAGE)
    unpack_directories([digest], [])
    for needed, mounted in (([], []), ([digest], []), ([], [digest])):
        remove_directories(needed, mounted.copy)
        assert directories.is_unpacked(digest)
    remove_directories([], list)
    assert os.listdir(paths.RELEASE_DIRECTORIES) == ["lock"]


def test_a_lease_expires_unless_it_is_renewed(store):
    digests = [put_image(store, archive(entry(name))) for name in "ab"]
    unpack_directories(digests, [])
    for lease in paths.RELEASE_DIRECTORIES.glob("*.lease"):
        os.utime(lease, (0, 0))
    unpack_directories(digests[:1], [])
    remove_directories([], list)
    assert list(map(directories.is_unpacked, digests)) == [True, False]
