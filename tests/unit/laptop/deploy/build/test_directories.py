"""The layers and the digest of a packed directory."""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import tarfile
import tracemalloc

import pytest

from nodeagent.core.errors import HostError
from nodeagent.laptop.deploy.build import directories
from nodeagent.laptop.deploy.build.directories import Packer
from nodeagent.laptop.deploy.translate.directory_contents import list_directory
from nodeagent.machine.image_store import manifests


def pack(directory):
    packer = Packer()
    digest = packer.pack(list_directory(directory, ()).members.values())
    return digest, packer.images[digest]


def layers_of(image):
    with image.open_layers(manifests.layers_of(image.configs[0])) as layers:
        return list(layers)


def unpack(image):
    """Return each member's content: bytes for a file, a text for a link, None for a directory."""
    found = {}
    for layer in layers_of(image):
        data = gzip.decompress(b"".join(layer.read_gzipped()))
        assert (manifests.digest_of(data), len(data)) == (layer.digest, layer.size)
        with tarfile.open(fileobj=io.BytesIO(data), mode="r|") as archive:
            for each in archive:
                assert each.mode & 0o444 == 0o444
                assert "/" not in each.name or os.path.dirname(each.name) in found
                file = archive.extractfile(each) if each.isfile() else None
                found[each.name] = file.read() if file else each.linkname or None
    return found


def test_the_digest_depends_only_on_names_contents_and_the_executable_bit(tmp_path):
    (tmp_path / "b").mkdir(0o700)
    file = tmp_path / "b/é"
    file.write_text("text")
    digest = pack(tmp_path)[0]
    # Another one would restart the services of every user.
    assert digest == "sha256:50117a097fd5f01cfa535d9372bea12a3b073a7ea43d9aea14f807724163b2e3"
    file.chmod(0o600)
    os.utime(file, (1, 1))
    assert pack(tmp_path)[0] == digest
    file.chmod(0o700)
    assert pack(tmp_path)[0] != digest


def test_an_empty_directory_has_one_empty_layer(tmp_path):
    image = pack(tmp_path)[1]
    assert (len(layers_of(image)), unpack(image)) == (1, {})


def test_odd_names_and_links_arrive_as_they_are(tmp_path):
    names = ["a\nb", "-", " ", "x" * 255, "数据", os.fsdecode(b"\xff"), ".wh.a"]
    for name in names:
        (tmp_path / name).write_bytes(os.fsencode(name))
    links = {"out": "/etc/passwd", "up": "..", "loop": "loop", "long": "y" * 200}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    (tmp_path / "empty").mkdir()
    os.mkfifo(tmp_path / "pipe")
    expected = {name: os.fsencode(name) for name in names} | links | {"empty": None}
    assert unpack(pack(tmp_path)[1]) == expected


@pytest.mark.parametrize("change", ["edit", "add", "delete"])
def test_one_changed_file_changes_few_layers(tmp_path, monkeypatch, change):
    monkeypatch.setattr(directories, "LAYER_BYTES", 8192)
    for number in range(300):
        (tmp_path / str(number)).write_bytes(bytes(number))
    before = {each.digest for each in layers_of(pack(tmp_path)[1])}
    file = tmp_path / ("10a" if change == "add" else "10")
    file.unlink() if change == "delete" else file.write_bytes(bytes(3000))
    after = {each.digest for each in layers_of(pack(tmp_path)[1])}
    assert len(before) > 20
    assert 1 <= len(after - before) <= 2


def test_the_number_of_layers_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(directories, "LAYER_BYTES", 512)
    monkeypatch.setattr(directories, "MAX_LAYERS", 10)
    for number in range(200):
        (tmp_path / str(number)).touch()
    assert len(layers_of(pack(tmp_path)[1])) <= 20


def test_memory_does_not_grow_with_a_files_size(tmp_path):
    with (tmp_path / "video").open("wb") as file:
        file.truncate(32 << 20)
    tracemalloc.start()
    try:
        for chunk in layers_of(pack(tmp_path)[1])[0].read_gzipped():
            hashlib.sha256(chunk)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("content", ["longer text", "", "same", None])
def test_a_file_that_changes_before_it_is_sent_is_named(tmp_path, monkeypatch, content):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "page"
    file.write_text("text")
    image, status = pack(tmp_path)[1], file.stat()
    file.unlink()
    if content is not None:
        file.write_text(content)
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    with pytest.raises(HostError, match=r": page (has changed|cannot be read)"):
        unpack(image)
