"""The stream that holds a cluster's lock, with the real flock and a real session, but no ssh."""

from __future__ import annotations

import contextlib
import subprocess
import sys

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.ssh import remote_node, stream_lock
from tests.unit.laptop.fake_ssh import LocalPipes

HOLDER = """
import sys
from tests.contract.test_push_lock import lock
stream = lock(sys.argv[1], "first")
print(stream.ask(timeout_s=30), flush=True)
sys.stdin.read()
"""


def lock(file, name, *, is_again=False, expiry_s=30):
    node = remote_node.RemoteNode(LocalPipes(), "here", "here", 30)
    return node.stream(stream_lock.hold, str(file), name, is_again=is_again, expiry_s=expiry_s)


def holder(file, name, *, is_again=False):
    with contextlib.closing(lock(file, name, is_again=is_again)) as stream:
        return stream.ask(timeout_s=30)


def test_the_lock_ends_with_a_process_that_is_killed(tmp_path):
    file, pipe = tmp_path / "lock", subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", HOLDER, file], stdin=pipe, stdout=pipe) as process:
        assert process.stdout.readline() == b"None\n"
        assert holder(file, "second") == "first"
        process.kill()
    assert holder(file, "first", is_again=True) is None
    assert holder(file, "second") is None
    assert holder(file, "first", is_again=True) == "second"


def test_it_and_the_flock_program_of_the_last_release_exclude_each_other(tmp_path):
    file, pipe = tmp_path / "lock", subprocess.PIPE
    file.write_text("earlier\n")
    with subprocess.Popen(["flock", file, "cat", file, "-"], stdin=pipe, stdout=pipe) as process:
        assert process.stdout.readline() == b"earlier\n"
        assert holder(file, "ours") == "earlier"
    with contextlib.closing(lock(file, "ours")) as stream:
        assert stream.ask(timeout_s=30) is None
        assert subprocess.call(["flock", "--nonblock", file, "true"]) == 1
    assert file.read_text() == "ours\n"


@pytest.mark.parametrize("is_awake", [True, False])
def test_the_lock_ends_when_no_keepalive_comes(tmp_path, monkeypatch, is_awake):
    """The second session waits for 2 s, which is longer than the expiry."""
    monkeypatch.setattr(remote_node, "KEEPALIVE_S", 0.1 if is_awake else 60)
    file = tmp_path / "lock"
    with contextlib.closing(lock(file, "first", expiry_s=1)) as first:
        assert first.ask(timeout_s=30) is None
        assert holder(file, "second") == ("first" if is_awake else None)
        if not is_awake:
            with pytest.raises(HostError):
                first.ask(timeout_s=30)
