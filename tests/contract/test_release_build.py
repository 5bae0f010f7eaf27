"""A release's file, built with the real pip and shiv from a directory of small wheels."""

from __future__ import annotations

import os
import re
import shutil
import threading
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.release import builder
from nodeagent.machine.release.builder import BUILD_TOOLS, PackageContents
from nodeagent.machine.release.release_file import PROCESSORS, release_identity, release_processor
from tools import lock_wheels

FILES = {"__init__.py": b'__version__ = "1.0"\n__build__ = ""\n', "cli.py": b"def main(): pass\n"}
REQUIRES = ("First>=1", "shared", "shiv", "pytest; extra == 'dev'")
PYTHONS = ("3.10", "3.14")
REQUIRED_BY_FIRST = (
    "compiled[more]; platform_machine == 'aarch64' and sys_platform == 'linux'",
    "shared<2; python_version < '3.11'",
    "absent; platform_machine == 'x86_64' or sys_platform == 'darwin'",
    "absent; extra == 'more'",
)


def write_wheel(index: Path, name: str, version: int, tag: str, *requires: str) -> None:
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"]
    metadata += [f"Requires-Dist: {each}\n" for each in requires]
    with zipfile.ZipFile(index / f"{name}-{version}-{tag}.whl", "w") as wheel:
        wheel.writestr(f"{name}/{version}-{tag.partition('-')[0]}", "")
        wheel.writestr(f"{name}-{version}.dist-info/METADATA", "".join(metadata))
        wheel.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\n")


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PackageContents]:
    """A package with its lock. Its index has got a newer version since that was written."""
    index = tmp_path_factory.mktemp("index")
    write_wheel(index, "first", 1, "py3-none-any", *REQUIRED_BY_FIRST)
    write_wheel(index, "extra", 1, "py3-none-any")
    for version in (1, 2):
        write_wheel(index, "shared", version, "py3-none-any")
    for python, version in (("cp310", 1), ("cp314", 1), ("cp314", 2)):
        tag = f"{python}-{python}-manylinux2014_aarch64"
        write_wheel(index, "compiled", version, tag, "extra; extra == 'more'")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PIP_CONFIG_FILE", os.devnull)
        patch.setenv("PIP_NO_INDEX", "1")
        patch.setenv("PIP_FIND_LINKS", str(index))
        patch.setattr(lock_wheels, "PYTHONS", PYTHONS)
        lock = "".join(lock_wheels.lock_lines(REQUIRES, "aarch64", tmp_path_factory.mktemp("lock")))
        write_wheel(index, "first", 2, "py3-none-any")
        yield PackageContents({**FILES, builder.LOCK: lock.encode()}, REQUIRES)


def with_lock(package: PackageContents, pattern: bytes, new: bytes) -> PackageContents:
    lock = re.sub(pattern, new, package.files[builder.LOCK])
    return replace(package, files={**package.files, builder.LOCK: lock})


def build(cache: Path, package: PackageContents) -> Path:
    return builder.cached_file(package, "aarch64", cache, lambda: None)


@pytest.fixture(scope="module")
def built(package: PackageContents, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("cache"), package)


@pytest.fixture
def cache(built: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A cache that has only the wheels, on a computer that reaches no index."""
    shutil.copytree(built.parents[2] / builder.WHEELS, tmp_path / builder.WHEELS)
    monkeypatch.delenv("PIP_FIND_LINKS")
    return tmp_path


def test_a_release_has_what_the_nodes_need_whatever_computer_builds_it(
    built: Path, tmp_path: Path
) -> None:
    with zipfile.ZipFile(built) as archive:
        names = [name for name in archive.namelist() if name.startswith("site-packages/")]
    assert [name.partition("/")[2] for name in names if ".dist-info" not in name] == [
        "compiled/1-cp310",
        "compiled/1-cp314",
        "extra/1-py3",
        "first/1-py3",
        "nodeagent/__init__.py",
        "nodeagent/cli.py",
        "nodeagent/data/wheels.lock",
        "shared/1-py3",
    ]
    shutil.copy(built, tmp_path / "renamed")
    assert release_processor(tmp_path / "renamed") == "aarch64"


def test_two_runs_at_once_after_a_kill_give_the_same_bytes(
    package: PackageContents, built: Path, cache: Path
) -> None:
    (cache / builder.SCRATCH / "killed").mkdir(parents=True)
    both_have_missed = threading.Barrier(2, timeout=60)

    def run(_: int) -> bytes:
        def wait() -> None:
            both_have_missed.wait()

        return builder.cached_file(package, "aarch64", cache, wait).read_bytes()

    with ThreadPoolExecutor(2) as pool:
        assert set(pool.map(run, range(2))) == {built.read_bytes()}
    assert os.listdir(cache / builder.SCRATCH) == []


def test_a_changed_package_is_another_build(
    package: PackageContents, built: Path, cache: Path
) -> None:
    changed = build(cache, replace(package, files={**package.files, "cli.py": b""}))
    assert changed.parent.name != built.parent.name
    assert release_identity(changed).build not in ("", release_identity(built).build)


def test_without_an_index_nothing_is_cached_and_the_fix_is_named(
    package: PackageContents, cache: Path
) -> None:
    before = os.listdir(cache / builder.WHEELS)
    with pytest.raises(HostError, match=r"found for \w+==1 .*--program FILE"):
        build(cache, with_lock(package, b"first", b"other"))
    assert os.listdir(cache / builder.WHEELS) == before


def test_a_wheel_with_another_hash_is_refused(package: PackageContents, tmp_path: Path) -> None:
    with pytest.raises(HostError, match="DO NOT MATCH THE HASHES"):
        build(tmp_path, with_lock(package, rb"(first==1) \w+", rb"\1 " + b"0" * 64))


def test_our_lock_has_what_setup_cfg_requires() -> None:
    ours = builder.read_package(builder.RUNNING_PACKAGE)
    for processor in PROCESSORS:
        lock = ours.files[builder.LOCK].decode()
        locked = dict(re.findall(rf"(?m)^{processor} \S+ (\S+)==(\S+)", lock))
        for each in lock_wheels.requirements_on_nodes(ours.requires, processor):
            if each.name not in BUILD_TOOLS:
                assert locked.get(each.name, "0") in each.specifier, f"{each}: make lock"


def test_a_damaged_wheel_in_the_cache_is_named(package: PackageContents, cache: Path) -> None:
    next(cache.rglob("*.whl")).write_text("damaged")
    with pytest.raises(HostError, match=f"remove {cache / builder.WHEELS} "):
        build(cache, package)


def test_a_checkout_gives_what_its_wheel_would_have(tmp_path: Path) -> None:
    texts = {
        "setup.cfg": "[metadata]\nname = nodeagent\n[options]\ninstall_requires =\n a>=1\n b\n"
        "[options.package_data]\nnodeagent = data/units/*\n",
        "nodeagent/cli.py": "",
        "nodeagent/data/secrets.json": "",
        "units/a.service": "unit",
        "units/.a.service.swp": "",
    }
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "nodeagent/data/units").symlink_to("../../units")
    assert builder.read_package(tmp_path / "nodeagent") == PackageContents(
        {"cli.py": b"", "data/units/a.service": b"unit"}, ("a>=1", "b")
    )
    (tmp_path / "setup.cfg").unlink()
    with pytest.raises(HostError, match="no metadata"):
        builder.read_package(tmp_path / "nodeagent")
