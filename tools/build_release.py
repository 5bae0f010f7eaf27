"""Builds a release in dist/: the wheel, a self-contained file for each architecture, and its page.

Architectures can be named: python tools/build_release.py x86_64

The files are built from the wheel, just as a pip installation of nodeagent builds them.
Packages come from wherever this machine's pip is configured to get them.
"""

# ruff: noqa: TID251

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import HostError, UsageError
from nodeagent.machine.release import builder, release_file
from nodeagent.machine.release.release_file import PROCESSORS

ROOT = Path(__file__).resolve().parent.parent
DIST, BUILD = ROOT / "dist", ROOT / "build"
CACHE = BUILD / "cache"


def build_wheel(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "tools.shell_files"], cwd=ROOT, check=True, timeout=60)
    # setuptools would include modules that have been deleted since the last build
    shutil.rmtree(BUILD / "lib", ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--quiet"]
    pip += ["--no-deps", f"--wheel-dir={directory}", str(ROOT)]
    if subprocess.run(pip, cwd=ROOT, timeout=900).returncode:
        sys.exit(1)  # it has printed the reason
    (wheel,) = directory.glob("*.whl")
    return wheel


def build_files(wheel: Path, processors: Sequence[str]) -> None:
    """Build the self-contained files, in the wheel's directory."""
    with tempfile.TemporaryDirectory(dir=BUILD) as site, zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
        package = builder.read_package(Path(site, "nodeagent"))
    for processor in processors:
        file = wheel.with_name(package.file_name(processor))
        try:
            builder.build(package, processor, file, CACHE)
        except HostError as error:  # its hint is for a laptop
            sys.exit(f"could not {error.operation} {error.target}: {error.cause}")
        except UsageError:
            sys.exit(f"{processor} is not one of {', '.join(PROCESSORS)}")


def publish(made: Path, version: str, dist: Path) -> None:
    """Replace the release in `dist` with the files in `made`.

    Of the old files, only this same build's files for other architectures are kept.
    """
    identity = release_file.release_identity(next(made.glob("*.pyz")))
    for old in dist.glob("nodeagent-*.pyz"):
        if not (made / old.name).exists() and release_file.is_release(old, identity):
            shutil.copy(old, made)
    page = [sys.executable, "-m", "tools.release_page", str(made), version]
    if subprocess.run(page, cwd=ROOT, timeout=60).returncode:
        sys.exit(1)  # it has printed the reason
    dist.mkdir(exist_ok=True)
    for old in dist.glob("nodeagent-*"):
        if not (made / old.name).exists():
            old.unlink()
    for path in made.iterdir():
        path.replace(dist / path.name)  # atomic: a reader never sees a partial file


def main(processors: Sequence[str]) -> None:
    os.environ["SOURCE_DATE_EPOCH"] = builder.SOURCE_DATE_EPOCH
    started = time.monotonic()
    BUILD.mkdir(exist_ok=True)
    with (BUILD / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=BUILD) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)  # setuptools always uses the same build directory
        made = Path(scratch)
        wheel = build_wheel(made)
        version = wheel.name.split("-")[1]
        build_files(wheel, processors)
        publish(made, version, DIST)
        for line in (DIST / "SHA256SUMS").read_text("utf-8").splitlines():
            digest, name = line.split()
            print(f"{digest}  dist/{name}  {(DIST / name).stat().st_size / 1e6:.1f} MB")
    print(f"made in {time.monotonic() - started:.1f} s")


if __name__ == "__main__":
    main(sys.argv[1:] or PROCESSORS)
