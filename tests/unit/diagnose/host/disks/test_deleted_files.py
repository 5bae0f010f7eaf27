"""A disk that is full of a deleted file: what is seen of this very process, and what frees it."""

from __future__ import annotations

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.host.disks import DELETED_FILES, DeletedFile
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.probes.protocol import Space
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.host import deleted
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of

TEXT = "x" * (1 << 20)


class FullMachine(LocalProbes):
    """Its disks are full, and this is its only process."""

    def space(self, path: str) -> Space | None:
        space = super().space(path)
        return replace(space, free_bytes=0) if space else None

    def glob(self, pattern: str) -> tuple[str, ...]:
        return super().glob(pattern.replace("[0-9]*", str(os.getpid())))


class WithoutSystemd(Context):
    """The systemd of the machine that runs the tests is not asked."""

    @property
    def units(self) -> dict[str, dict[str, str]]:
        return {}


def seen(path: Path) -> list[DeletedFile]:
    context = WithoutSystemd(FullMachine())
    return [file for file in DELETED_FILES.read(context) if file["path"] == str(path)]


def follow_advice(file: DeletedFile) -> None:
    changes = deleted(
        descriptor=file["descriptor"], inode=file["inode"], is_log=file["is_log"], pid=file["pid"]
    )
    first = diagnose.diagnose(facts_of(Case("", "", "", changes))).root_cause
    subprocess.run(
        ["sh", "-c", "\n".join(map(str, first.finding.fix))], check=False, capture_output=True
    )


@pytest.mark.parametrize(("mode", "left"), [("a", 0), ("w+", len(TEXT))], ids=["log", "data"])
def test_a_deleted_file_is_emptied_if_it_is_a_log(tmp_path: Path, mode: str, left: int) -> None:
    path = tmp_path / "file"
    with path.open(mode) as stream:
        print(TEXT, end="", file=stream, flush=True)
        assert seen(path) == []
        path.unlink()
        [file] = seen(path)
        assert file["pid"] == os.getpid()
        follow_advice(file)
        assert os.fstat(stream.fileno()).st_size == left


def test_a_file_with_another_name_is_neither_blamed_nor_emptied(tmp_path: Path) -> None:
    path = tmp_path / "file"
    other = tmp_path / "other"
    with path.open("a") as stream:
        print(TEXT, end="", file=stream, flush=True)
        path.unlink()
        [file] = seen(path)
        with other.open("a") as other_stream:
            print(TEXT, end="", file=other_stream, flush=True)
            os.dup2(other_stream.fileno(), stream.fileno())  # before the advice is followed
        follow_advice(file)
        assert other.read_text() == TEXT
        path.hardlink_to(other)
        other.unlink()
        assert seen(other) == []


def test_nothing_is_searched_for_while_there_is_space() -> None:
    class Unsearched(FakeProbes):
        def glob(self, pattern: str) -> tuple[str, ...]:
            raise AssertionError(pattern)

    assert DELETED_FILES.read(Context(Unsearched(file_systems={"/": Space(9, 9, 9, 9)}))) == []
