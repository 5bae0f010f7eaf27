"""An answer is asked for anew when there are signs of a change, and only then."""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path

import pytest

from nodeagent.machine.adapters import mtime_cache
from nodeagent.machine.adapters.mtime_cache import Remembered


class Asked:
    """Counts how often it is asked, and answers with the count."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.count = directory, 0
        self.remembered: Remembered[int] = Remembered()
        self.age(10)

    def age(self, seconds: float) -> None:
        """Have the directory changed last so many seconds ago."""
        then = time.time() - seconds
        os.utime(self.directory, (then, then))

    def ask(self, *, is_settled: bool = True) -> int:
        def answer() -> int:
            self.count += 1
            return self.count

        return self.remembered.get("it", [self.directory], answer, lambda _: is_settled)


def test_an_answer_holds_until_a_sign_changes(tmp_path: Path) -> None:
    asked = Asked(tmp_path)
    assert [asked.ask(), asked.ask(), asked.ask()] == [1, 1, 1]
    asked.age(5)
    assert [asked.ask(), asked.ask()] == [2, 2]


def test_after_a_change_it_is_asked_until_all_is_quiet(tmp_path: Path) -> None:
    """Two changes in one tick of the file system's clock leave one and the same time."""
    asked = Asked(tmp_path)
    asked.age(0)
    assert [asked.ask(), asked.ask()] == [1, 2]
    asked.age(2 * mtime_cache.QUIET_S)
    assert [asked.ask(), asked.ask()] == [3, 3]


def test_files_change_in_ticks_shorter_than_the_quiet(tmp_path: Path) -> None:
    """Else an answer could be kept that a second change has made wrong."""
    steps: set[int] = set()
    while len(steps) < 20:
        (tmp_path / "file").touch()
        steps.add(os.stat(tmp_path / "file").st_mtime_ns)
    times = sorted(steps)
    # The others are longer where this test did not get the processor.
    tick_ns = min(later - earlier for earlier, later in itertools.pairwise(times))
    assert tick_ns < mtime_cache.QUIET_S * 1e9


def test_what_is_not_settled_or_leaves_no_sign_is_always_asked(tmp_path: Path) -> None:
    asked = Asked(tmp_path)
    assert [asked.ask(is_settled=False), asked.ask(is_settled=False)] == [1, 2]
    asked.directory = tmp_path / "none"
    assert [asked.ask(), asked.ask()] == [3, 4]


def test_what_was_changed_here_is_asked_for_again(tmp_path: Path) -> None:
    asked = Asked(tmp_path)
    assert asked.ask() == 1
    asked.remembered.forget()
    assert asked.ask() == 2


def test_an_old_answer_is_asked_for_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = Asked(tmp_path)
    assert asked.ask() == 1
    monkeypatch.setattr(mtime_cache, "MAX_S", 0.0)
    assert asked.ask() == 2
