"""What `make dist` makes: the same bytes each time, and all that each Python needs."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import zipfile
from collections import defaultdict
from pathlib import Path

import pytest

from nodeagent.machine.release.release_file import PROCESSORS, PYTHONS
from tests.lab.clusters import cluster

ELF_MACHINE = {"x86_64": 62, "aarch64": 183}  # elf.h: EM_X86_64, EM_AARCH64


def files() -> dict[str, str]:
    return {
        path.name: cluster.digest(path) for path in (cluster.PROJECT / "dist").glob("nodeagent-*")
    }


def test_two_builds_at_once_make_the_same_as_one() -> None:
    cluster.release()
    before = files()
    words = (sys.executable, "tools/build_release.py", platform.machine())
    builds = [subprocess.Popen(words, cwd=cluster.PROJECT) for _ in range(2)]
    assert [each.wait(900) for each in builds] == [0, 0]
    assert files() == before
    for name, digest in before.items():
        if not name.endswith(".sha256"):
            about = Path(cluster.PROJECT, "dist", f"{name}.sha256")
            assert about.read_text() == f"{digest}  {name}\n"


@pytest.mark.parametrize("machine", PROCESSORS)
def test_every_python_finds_its_compiled_modules(machine: str) -> None:
    subprocess.run(
        (sys.executable, "tools/build_release.py", machine), cwd=cluster.PROJECT, check=True
    )
    (file,) = (cluster.PROJECT / "dist").glob(f"*-{machine}.pyz")
    pythons: dict[str, set[str]] = defaultdict(set)
    with zipfile.ZipFile(file) as archive:
        for name in archive.namelist():
            if name.endswith(".so"):
                header = archive.open(name).read(20)
                assert int.from_bytes(header[18:], "little") == ELF_MACHINE[machine], name
                module, tag = re.findall(r"^(.+?)\.(?:cpython-)?(abi3|\d+)", name)[0]
                pythons[module].add(tag)
    assert len(pythons) > 3
    every = {version.replace(".", "") for version in PYTHONS}
    assert {name: tags for name, tags in pythons.items() if tags not in ({"abi3"}, every)} == {}
