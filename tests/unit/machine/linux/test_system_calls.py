"""The calls work on the real kernel, even if this build of Python lacks them."""

from __future__ import annotations

import os
import select
import subprocess
from pathlib import Path

import pytest

from nodeagent.machine.linux import system_calls


@pytest.fixture(autouse=True, params=["as-built", "portable-build"])
def python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "portable-build":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(os, "memfd_create", raising=False)


def test_a_pidfd_becomes_readable_when_its_process_exits() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        descriptor = system_calls.pidfd_open(process.pid)
        assert select.select([descriptor], [], [], 0)[0] == []
    assert select.select([descriptor], [], [], 0)[0] == [descriptor]
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        system_calls.pidfd_open(process.pid)


def test_a_file_in_memory_can_be_read_by_its_path() -> None:
    descriptor = system_calls.memfd_create("test")
    os.write(descriptor, b"text")
    assert Path(f"/proc/self/fd/{descriptor}").read_bytes() == b"text"
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)
