"""Downloads the wheels that a release's file includes: for Linux, and for each supported Python.

Root runs them on every node. So they are those that the package's lock names, and pip refuses a
file with another hash. tools/lock_wheels.py writes that lock.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Sequence
from pathlib import Path

from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.release import pip_and_shiv

LOCK = "data/wheels.lock"  # in the package
SOURCE = "source"  # in the lock, in place of a Python: the package has no wheel
# The oldest C library with a Python 3.10 of its own is Ubuntu 22.04's 2.35.
MANYLINUX = (*(f"_2_{minor}" for minor in range(34, 4, -1)), "2014", "2010", "1")


def cached_wheels(lock: str, processor: str, cache: Path, scratch: Path) -> list[Path]:
    """Return the wheels in this text of a lock, those for lower Pythons first.

    They are downloaded once. The caller holds the cache's lock. Raises HostError if pip fails.
    """
    by_python: dict[str, list[str]] = {}
    for line in lock.splitlines():
        if line.startswith(f"{processor} "):
            _, python, pin, sha256 = line.split()
            by_python.setdefault(python, []).append(f"{pin} --hash=sha256:{sha256}")
    directory = cache / f"{hashlib.sha256(lock.encode()).hexdigest()[:16]}-{processor}"
    if not directory.exists():
        files = build_from_source(by_python.pop(SOURCE, []), scratch)
        for python, requirements in by_python.items():
            files += download(requirements, python, processor, scratch)
        complete = scratch / "wheels"
        complete.mkdir()
        for file in files:
            file.replace(complete / file.name)
        LocalFiles().copy_tree(complete, directory)
    return sorted(directory.glob("*.whl"))


def download(requirements: Sequence[str], python: str, processor: str, scratch: Path) -> list[Path]:
    command = [
        "download",
        "--only-binary=:all:",
        "--implementation=cp",
        f"--python-version={python}",
        f"--abi=cp{python.replace('.', '')}",  # or a free-threaded Python would take its own
        *(f"--platform=manylinux{each}_{processor}" for each in MANYLINUX),
    ]
    return run_pip([*command, "--dest"], requirements, scratch)


def build_from_source(requirements: Sequence[str], scratch: Path) -> list[Path]:
    # Without --use-pep517, the pip of Debian 12 needs the package `wheel`.
    return run_pip(["wheel", "--use-pep517", "--wheel-dir"], requirements, scratch)


def run_pip(command: Sequence[str], requirements: Sequence[str], scratch: Path) -> list[Path]:
    """Return the files that a command makes, whose last option takes their directory."""
    if not requirements:
        return []
    directory = tempfile.mkdtemp(dir=scratch)
    file = Path(
        f"{directory}.txt"
    )  # pip takes hashes only from a file, and then demands them of all
    file.write_text("\n".join(requirements), "utf-8")
    options = ["--no-deps", "--quiet", "--no-input", "--disable-pip-version-check"]
    pip_and_shiv.run_tool(
        "pip",
        [*command, directory, *options, f"--requirement={file}"],
        scratch,
        target="the packages that the machines need",
        hint=f"check that pip reaches PyPI or your own index, {pip_and_shiv.WITHOUT_A_BUILD}",
    )
    return sorted(Path(directory).iterdir())
