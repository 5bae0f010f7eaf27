"""A test that hangs fails, with all that it waits for, and the next one runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil

from tests.lab.clusters import cluster

CONFTEST = """
from tests import time_limits
time_limits.LIMIT_S = 1
def pytest_configure(config):
    config.pluginmanager.register(time_limits)
"""
TESTS = """
import subprocess
import threading
import pytest

@pytest.fixture
def program():
    with subprocess.Popen(["sleep", "SECONDS"]) as program:  # waits for its end in the end
        yield program

def test_that_waits_for_ever(program):
    program.wait()

def test_whose_fixture_waits_for_ever(program):
    pass

def test_that_waits_for_nothing():
    threading.Event().wait()

def test_after_them():
    pass
"""


def test_what_hangs_fails_and_is_ended(tmp_path: Path) -> None:
    seconds = f"86399.{os.getpid()}"
    (tmp_path / "conftest.py").write_text(CONFTEST, "utf-8")
    (tmp_path / "test_hangs.py").write_text(TESTS.replace("SECONDS", seconds), "utf-8")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", "/dev/null", "."],
        cwd=tmp_path,
        env={"PYTHONPATH": str(cluster.PROJECT), "PATH": "/usr/bin:/bin"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed, 2 passed, 1 error in" in done.stdout, done.stdout
    assert done.stdout.count("no end within 1 s") >= 3
    left = [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if seconds in (process.info["cmdline"] or ())
    ]
    assert left == []
