"""Streams of `restore --download` that are complete, cut off, or lead out of the directory."""

from __future__ import annotations

import contextlib
import io
import os
import stat
import tarfile
import tracemalloc
from pathlib import Path
from tarfile import CHRTYPE, DIRTYPE, LNKTYPE, REGTYPE, SYMTYPE

import pytest

from nodeagent.core.errors import HostError, LoginError, RefusedError
from nodeagent.machine.volumes import download_stream
from nodeagent.machine.volumes.download_stream import END, DownloadHeader, receive

TIME = 1_700_000_000


def member(name, kind=REGTYPE, link="", mode=0o644):
    made = tarfile.TarInfo(name)
    made.type, made.linkname, made.mode, made.mtime = kind, link, mode, TIME
    made.size = len(b"backed up") if kind == REGTYPE else 0
    return made


TOP = member("data", DIRTYPE, mode=0o755)


def archive_of(*members):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for each in members:
            archive.addfile(each, io.BytesIO(b"backed up"))
    return output.getvalue()


def stream_of(*members, names=("data",)):
    output = io.BytesIO()
    DownloadHeader(dict.fromkeys(names, 9)).write(output)
    return b"The plan.\n" + output.getvalue() + archive_of(*members, tarfile.TarInfo(END))


def download(stream, directory, end=lambda: 0, *, is_plan=False, say=lambda _line: None):
    def send(output):
        with contextlib.suppress(BrokenPipeError):
            os.write(output.fileno(), stream)
        return end()

    return receive(send, directory, say, is_plan=is_plan)


def test_files_keep_their_content_and_time_and_stay_private(tmp_path):
    said: list[str] = []
    stream = stream_of(
        TOP,
        member("data/keys", DIRTYPE, mode=0o500),
        member("data/keys/\udcff\n", mode=0o400),
        member("data/link", SYMTYPE, "/etc/hosts"),
        member("data/program", mode=0o6777),
        member("single"),
        names=("data", "single"),
    )
    out = tmp_path / "new/out"
    assert download(stream, out, say=said.append) == 0
    assert said == ["The plan.", f"Downloaded {out}/data (9 Bytes), {out}/single (9 Bytes)."]
    assert os.readlink(out / "data/link") == "/etc/hosts"
    found = {str(each.relative_to(out)): each for each in out.rglob("*") if not each.is_symlink()}
    umask = os.umask(0o022)
    os.umask(umask)
    assert {name: stat.S_IMODE(path.stat().st_mode) for name, path in found.items()} == {
        "data": 0o700,
        "data/keys": 0o700,
        "data/keys/\udcff\n": 0o600,
        "data/program": 0o755 & ~umask,
        "single": 0o600,
    }
    assert {path.stat().st_mtime for path in found.values()} == {TIME}
    assert {path.read_text() for path in found.values() if path.is_file()} == {"backed up"}


WAYS_OUT = {
    "dots at the top": lambda _: [member("../../outside/new")],
    "dots in a directory": lambda _: [member("data/../../../outside/new")],
    "a directory of dots": lambda _: [member("data/..", DIRTYPE), member("data/../new")],
    "an absolute path": lambda outside: [member(f"{outside}/new")],
    "a file below a link": lambda outside: [
        member("data/link", SYMTYPE, outside),
        member("data/link/new"),
    ],
    "a file below a relative link": lambda _: [
        member("data/link", SYMTYPE, "../../../outside"),
        member("data/link/new"),
    ],
    "a directory over a link": lambda outside: [
        member("data/link", SYMTYPE, outside),
        member("data/link", DIRTYPE),
        member("data/link/new"),
    ],
    "a link over a directory": lambda outside: [
        member("data/link", DIRTYPE),
        member("data/link", SYMTYPE, outside),
        member("data/link/new"),
    ],
    "a file over a link": lambda outside: [
        member("data/link", SYMTYPE, f"{outside}/own"),
        member("data/link"),
    ],
    "a file over a dangling link": lambda outside: [
        member("data/link", SYMTYPE, f"{outside}/new"),
        member("data/link"),
    ],
    "a file over a hard link": lambda outside: [
        member("data/link", LNKTYPE, f"{outside}/own"),
        member("data/link"),
    ],
    "a hard link": lambda _: [member("data/link", LNKTYPE, "../../outside/own")],
    "a device": lambda _: [member("data/disk", CHRTYPE)],
    "a name that was not announced": lambda _: [member("other")],
}


@pytest.mark.parametrize("way", WAYS_OUT)
def test_nothing_is_written_outside_of_the_directory(tmp_path, way):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "own").write_text("the user's")
    before = (outside / "own").stat()
    with pytest.raises(HostError, match="could not download into"):
        download(stream_of(TOP, *WAYS_OUT[way](str(outside))), tmp_path / "out")
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "out", outside, outside / "own"]
    assert (outside / "own").stat() == before
    assert (outside / "own").read_text() == "the user's"


@pytest.mark.parametrize("name", ["..", "../x", "/x", ""])
def test_the_header_names_nothing_outside_of_the_directory(tmp_path, name):
    with pytest.raises(HostError, match="unclear"):
        download(stream_of(member(name), names=[name]), tmp_path / "out")
    assert not list(tmp_path.iterdir())


def test_a_stream_that_is_cut_off_leaves_nothing_even_with_exit_code_0(tmp_path):
    stream = stream_of(TOP, member("data/a"), member("data/b"))
    start, end = stream.index(b"data/"), stream.index(END.encode() + b"\0" * 99)
    for length in (0, 12, *range(start, end + 512, 128)):
        with pytest.raises(HostError):
            download(stream[:length], tmp_path)
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("error", [None, LoginError("run", "ssh", "lost"), KeyboardInterrupt()])
def test_a_failure_leaves_nothing(tmp_path, monkeypatch, error):
    def progress(line):
        if line.startswith("download: "):
            assert line == "download: 9 Bytes of 9 Bytes"
            [incomplete] = tmp_path.iterdir()
            assert incomplete.name.startswith("nodeagent-incomplete-")
            assert stat.S_IMODE(incomplete.stat().st_mode) == 0o700
            if error:
                raise error

    monkeypatch.setattr(download_stream, "PROGRESS_BYTES", 9)
    with pytest.raises(type(error) if error else HostError):
        download(stream_of(TOP, member("data/a")), tmp_path, lambda: 6, say=progress)
    assert not list(tmp_path.iterdir())


def test_a_refusal_keeps_its_exit_code(tmp_path):
    assert download(b"Reading the storage.\n", tmp_path / "out", lambda: 3) == 3
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("when", ["before", "with --plan", "meanwhile"])
@pytest.mark.parametrize("make", [Path.touch, Path.mkdir, lambda path: path.symlink_to("none")])
def test_nothing_is_replaced(tmp_path, monkeypatch, make, when):
    def say(line):
        if line.startswith("download: " if when == "meanwhile" else "The plan"):
            make(tmp_path / "data")

    monkeypatch.setattr(download_stream, "PROGRESS_BYTES", 9)
    with pytest.raises(RefusedError, match="data exists: move it away"):
        download(stream_of(TOP, member("data/a")), tmp_path, is_plan="plan" in when, say=say)
    assert list(tmp_path.rglob("*")) == [tmp_path / "data"]


def test_a_plan_creates_nothing(tmp_path):
    said: list[str] = []
    assert download(stream_of(TOP), tmp_path / "out", is_plan=True, say=said.append) == 0
    assert said[-1] == f"Without --plan, this writes {tmp_path}/out/data (9 Bytes)."
    assert not list(tmp_path.iterdir())


def test_memory_does_not_grow_with_the_number_of_files():
    peaks = []
    for count in (200, 1000):
        stream = io.BytesIO(archive_of(*(member(str(number)) for number in range(count))))
        tracemalloc.start()
        assert sum(1 for _ in download_stream.members(stream)) == count
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.2 * peaks[0]
