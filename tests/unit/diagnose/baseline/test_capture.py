"""The files of a snapshot, by the real find(1) and sha256sum(1) in a directory of the test's."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.diagnose.baseline import capture
from nodeagent.diagnose.baseline.changes import describe_change
from nodeagent.diagnose.baseline.snapshots import Items, compare, without_implied
from nodeagent.diagnose.collect import Context
from nodeagent.machine.probes.local_probes import LocalProbes


@pytest.fixture
def apt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(capture, "TREES", (str(tmp_path),))
    (tmp_path / "apt").mkdir()
    monkeypatch.setattr(capture, "data_root", lambda _: str(tmp_path / "none"))
    monkeypatch.setattr(capture, "mounted_paths", lambda _: set())
    return tmp_path / "apt"


def capture_items(apt: Path, previous: Items | None = None) -> Items:
    probes = LocalProbes()
    probes.timeout_factor = 30
    return {
        path: item
        for path, item in capture.capture_files(Context(probes), previous or {}).items()
        if path.startswith(f"{apt}/")
    }


@pytest.mark.parametrize(
    ("content", "mode", "is_kept"),
    [
        (b"deb http://a/ b c\r\n", 0o644, True),
        (b"deb http://a/ b c\n", 0o640, False),
        (b"deb http://me:hunter2@a/ b c\n", 0o644, False),
        (b"password = hunter22\n", 0o644, False),
        (b"[Service]\nEnvironment=KEY=hunter2\n", 0o644, False),
        (b"\xff\xfe", 0o644, False),
        (b"x" * (capture.MAX_TEXT_BYTES + 1), 0o644, False),
    ],
    ids=["plain", "private", "url", "named", "environment", "binary", "long"],
)
def test_a_files_text_is_kept_only_if_it_holds_no_secret(
    apt: Path, content: bytes, mode: int, is_kept: bool
) -> None:
    file = apt / "a name\nwith all"
    file.write_bytes(content)
    file.chmod(mode)
    assert capture_items(apt)[str(file)].detail == (content.decode() if is_kept else "")


def test_a_file_that_is_written_again_as_it_was_has_not_changed(apt: Path) -> None:
    for name in ("same", "other"):
        (apt / name).write_text("one")
    (apt / "link").symlink_to("same")
    before = capture_items(apt)
    (apt / "link").unlink()
    (apt / "link").symlink_to("other")
    (apt / "same").write_text("one")
    (apt / "other").write_text("two")
    differences = compare({"file": before}, {"file": capture_items(apt, before)})
    assert [Path(each.name).name for each in differences] == ["link", "other"]


@pytest.mark.usefixtures("apt")
def test_a_path_that_a_container_mounts_for_a_while_is_neither_new_nor_gone(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    data = tmp_path_factory.mktemp("data")
    probes = LocalProbes()
    probes.timeout_factor = 30
    snapshots = [capture.capture_files(Context(probes), {})]

    def changes_with(*mounted: str) -> list[str]:
        monkeypatch.setattr(capture, "mounted_paths", lambda _: set(mounted))
        snapshots.append(capture.capture_files(Context(probes), snapshots[-1]))
        differences = compare({"file": snapshots[-2]}, {"file": snapshots[-1]})
        return [describe_change(each) for each in without_implied(differences)]

    assert changes_with(str(data)) == []
    assert changes_with() == []
    data.rmdir()
    assert changes_with() == [f"{data} is gone"]
