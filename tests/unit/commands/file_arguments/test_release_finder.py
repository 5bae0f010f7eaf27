"""Which file of a release the machines get, for each way in which nodeagent is installed."""

from __future__ import annotations

import os
import zipfile
from pathlib import Path

import pytest

from nodeagent import __version__
from nodeagent.agent import install
from nodeagent.commands.file_arguments import release_finder
from nodeagent.core import paths
from nodeagent.core.errors import HostError, UsageError
from nodeagent.machine.release import builder
from nodeagent.machine.release.release_file import VERSION_MODULE, ReleaseIdentity, release_identity


def write_release(file: Path, processor: str = "x86_64", build: str | None = "1a2b3c4d") -> Path:
    build_line = "" if build is None else f'__build__ = "{build}"\n'
    file.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("__main__.py", f"main({processor!r})\n")
        archive.writestr(VERSION_MODULE, f'"""Text."""\n\n__version__ = "0.2.0"\n{build_line}')
    return file


def run_as_release(monkeypatch: pytest.MonkeyPatch, file: Path | None) -> None:
    site = install.LIBRARY / "site-packages"
    program = install.ProgramLocation("python3", site, site, is_self_contained=True, file=file)
    monkeypatch.setattr(install, "running_program", lambda: program)


@pytest.mark.parametrize("build", ["1a2b3c4d", pytest.param(None, id="before-0.2.0")])
def test_a_named_file_is_taken(tmp_path: Path, build: str | None) -> None:
    file = write_release(tmp_path / "any", build=build)
    assert release_finder(file)("x86_64") == file
    assert release_identity(file) == ReleaseIdentity("0.2.0", build or "")


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("missing", "cannot be read: No such file"),
        *((name, "is not the file of a release") for name in ("cut", "wheel", "pipe", ".")),
    ],
)
def test_another_file_is_refused(tmp_path: Path, name: str, says: str) -> None:
    (tmp_path / "cut").write_bytes(write_release(tmp_path / "whole").read_bytes()[:-30])
    with zipfile.ZipFile(tmp_path / "wheel", "w") as archive:
        archive.writestr("nodeagent/__init__.py", '__version__ = "0.2.0"\n')
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match=f"{says}.*--program"):
        release_finder(tmp_path / name)("x86_64")


def test_a_running_file_gives_itself_or_its_own_build_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = write_release(tmp_path / "nodeagent")
    run_as_release(monkeypatch, running)
    write_release(tmp_path / "a-aarch64.pyz", "aarch64", build="another")
    (tmp_path / "b-aarch64.pyz").write_text("damaged")
    find = release_finder(None)
    assert find("x86_64") == running
    with pytest.raises(UsageError, match=r"--program nodeagent-0\.2\.0-aarch64\.pyz"):
        find("aarch64")
    sibling = write_release(tmp_path / "c.pyz", "aarch64")
    assert find("aarch64") == sibling


def test_a_node_gives_the_file_that_install_has_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_as_release(monkeypatch, None)
    monkeypatch.setattr(paths, "RELEASES", tmp_path)
    monkeypatch.setattr(paths, "RELEASE_DIGEST", tmp_path / "sha256")
    write_release(paths.release("a" * 64), build="earlier")
    paths.RELEASE_DIGEST.write_text(f"{'b' * 64}\n")
    with pytest.raises(UsageError, match="--program FILE"):
        release_finder(None)("x86_64")
    kept = write_release(paths.release("b" * 64))
    assert release_finder(None)("x86_64") == kept


@pytest.mark.parametrize(("variable", "cache"), [("{}/xdg", "xdg"), ("relative", ".cache")])
def test_a_package_builds_its_file_once_and_says_so(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    variable: str,
    cache: str,
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", variable.format(tmp_path))
    monkeypatch.setattr(builder, "_build", lambda _, __, file, *___: write_release(file))
    file = release_finder(None)("aarch64")
    assert release_finder(None)("aarch64") == file
    assert file.is_relative_to(tmp_path / cache / "nodeagent")
    assert file.name == f"nodeagent-{__version__}-aarch64.pyz"
    assert capsys.readouterr().out.count("\n") == 1


@pytest.mark.parametrize(
    ("processor", "cache", "error", "says"),
    [
        pytest.param("riscv64", "cache", UsageError, "not for riscv64", id="processor"),
        pytest.param("x86_64", "file/cache", HostError, "set XDG_CACHE_HOME", id="cache"),
        pytest.param("x86_64", "cache", HostError, "has no absent_tool ", id="tool"),
    ],
)
def test_a_build_that_cannot_start_names_the_other_way(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    processor: str,
    cache: str,
    error: type[Exception],
    says: str,
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / cache))
    monkeypatch.setattr(builder, "BUILD_TOOLS", ("pip", "absent_tool"))
    with pytest.raises(error, match=f"{says}.*--program FILE"):
        release_finder(None)(processor)
