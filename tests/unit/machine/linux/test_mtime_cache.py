"""A value is read again when a watched path has been modified, and only then."""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path

import pytest

from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.linux.mtime_cache import MtimeCache


class Counter:
    """A cached value that is the number of times it has been read."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.count = directory, 0
        self.cache: MtimeCache[int] = MtimeCache()
        self.age(10)

    def age(self, seconds: float) -> None:
        """Set the directory's modification time to this many seconds ago."""
        then = time.time() - seconds
        os.utime(self.directory, (then, then))

    def get(self, *, is_cacheable: bool = True) -> int:
        def read() -> int:
            self.count += 1
            return self.count

        return self.cache.get("it", [self.directory], read, lambda _: is_cacheable)


def test_a_value_is_cached_until_a_path_changes(tmp_path: Path) -> None:
    counter = Counter(tmp_path)
    assert [counter.get(), counter.get(), counter.get()] == [1, 1, 1]
    counter.age(5)
    assert [counter.get(), counter.get()] == [2, 2]


def test_after_a_change_a_value_is_read_until_all_is_quiet(tmp_path: Path) -> None:
    """Two changes in one tick of the file system's clock leave one and the same time."""
    counter = Counter(tmp_path)
    counter.age(0)
    assert [counter.get(), counter.get()] == [1, 2]
    counter.age(2 * mtime_cache.QUIET_S)
    assert [counter.get(), counter.get()] == [3, 3]


def test_files_change_in_ticks_shorter_than_the_quiet(tmp_path: Path) -> None:
    """Otherwise a value could be cached that a second change has made wrong."""
    steps: set[int] = set()
    while len(steps) < 20:
        (tmp_path / "file").touch()
        steps.add(os.stat(tmp_path / "file").st_mtime_ns)
    times = sorted(steps)
    # The others are longer where this test did not get the processor.
    tick_ns = min(later - earlier for earlier, later in itertools.pairwise(times))
    assert tick_ns < mtime_cache.QUIET_S * 1e9


def test_a_value_that_is_not_cacheable_or_has_no_path_is_always_read(tmp_path: Path) -> None:
    counter = Counter(tmp_path)
    assert [counter.get(is_cacheable=False), counter.get(is_cacheable=False)] == [1, 2]
    counter.directory = tmp_path / "none"
    assert [counter.get(), counter.get()] == [3, 4]


def test_a_cleared_cache_reads_again(tmp_path: Path) -> None:
    counter = Counter(tmp_path)
    assert counter.get() == 1
    counter.cache.clear()
    assert counter.get() == 2


def test_an_old_value_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counter = Counter(tmp_path)
    assert counter.get() == 1
    monkeypatch.setattr(mtime_cache, "MAX_AGE_S", 0.0)
    assert counter.get() == 2
