"""The self-contained file: where it cannot run, it says why in one message."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodeagent.core.errors import Exit
from nodeagent.machine.release import builder as release_builder
from nodeagent.machine.release import check_before_start
from nodeagent.machine.release.release_file import PYTHONS

HERE = platform.machine()
PYTHON_3_10 = (3, 10, 0, "final", 0)


@pytest.mark.parametrize(
    ("system", "machine", "version", "names", "says"),
    [
        pytest.param("Linux", "x86_64", PYTHON_3_10, {"CS_GNU_LIBC_VERSION": 2}, "", id="right"),
        pytest.param(
            "Linux", "x86_64", (3, 9, 2, "final", 0), {}, "python3 is 3.9.2 here and", id="python"
        ),
        pytest.param(
            "Linux", "aarch64", PYTHON_3_10, {}, "and this machine is aarch64 (", id="processor"
        ),
        pytest.param("Linux", "x86_64", (3, 16, 0), {}, "python3 is 3.16.0 here", id="too-new"),
        pytest.param("Linux", "x86_64", PYTHON_3_10, {}, "this file needs glibc", id="alpine"),
        pytest.param("Darwin", "arm64", PYTHON_3_10, {}, ": pipx install nodeagent-", id="mac"),
    ],
)
def test_what_keeps_the_file_from_running_is_named(
    system: str,
    machine: str,
    version: tuple[object, ...],
    names: dict[str, int],
    says: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(sysname=system, machine=machine))
    monkeypatch.setattr(os, "confstr_names", names)
    monkeypatch.setattr(sys, "version_info", version)
    found = check_before_start.obstacle("x86_64")
    assert says in found
    assert bool(found) == bool(says)


def test_the_file_accepts_the_pythons_that_it_is_built_for() -> None:
    limits = (check_before_start.LOWEST_PYTHON, check_before_start.HIGHEST_PYTHON)
    assert [f"{major}.{minor}" for major, minor in limits] == [PYTHONS[0], PYTHONS[-1]]


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release's file, with a program of one line in it."""
    top = tmp_path_factory.mktemp("release")
    for name, text in {
        "nodeagent/__init__.py": "",
        "nodeagent/cli.py": "import sys\n\ndef main(): open(sys.argv[1])\n",
    }.items():
        path = top / "site" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    release_builder.pack(top / "site", top / "nodeagent.pyz", HERE)
    return top / "nodeagent.pyz"


def run(file: Path, argument: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(file), argument],
        env={"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


def test_where_it_cannot_unpack_itself_it_says_what_to_set(file: Path, tmp_path: Path) -> None:
    found = run(file, os.devnull, HOME=os.devnull)
    assert found.stderr.startswith("nodeagent: could not unpack itself: ")
    assert found.stderr.endswith(" (set SHIV_ROOT to a directory of yours)\n")
    assert found.stderr.count("\n") == 1
    assert found.returncode == Exit.WAITING
    again = run(file, os.devnull, HOME=os.devnull, SHIV_ROOT=str(tmp_path))
    assert (again.returncode, again.stderr) == (0, "")


def test_an_error_of_the_program_is_its_own(file: Path, tmp_path: Path) -> None:
    found = run(file, str(tmp_path / "none"), HOME=str(tmp_path))
    assert "Traceback" in found.stderr
    assert "unpack" not in found.stderr


def test_the_same_files_make_the_same_bytes_whatever_their_modes(file: Path) -> None:
    before = file.read_bytes()
    (file.parent / "site/nodeagent/cli.py").chmod(0o600)
    release_builder.pack(file.parent / "site", file, HERE)
    assert file.read_bytes() == before
