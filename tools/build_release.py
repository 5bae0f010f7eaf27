"""Builds a release in dist/: the wheel, a self-contained file for each architecture, and its page.

Architectures can be named: python tools/build_release.py x86_64

A file runs on every CPython of PYTHONS: it carries the dependencies' wheels for all of them in
one directory (compiled modules carry the interpreter's version in their names). Packages come from
wherever this machine's pip is configured to get them.
"""

# ruff: noqa: TID251

from __future__ import annotations

import configparser
import fcntl
import hashlib
import inspect
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parent.parent
DIST, BUILD = ROOT / "dist", ROOT / "build"
START = ROOT / "tools" / "release_main.py"
# The lowest first: its stable-ABI modules work on all.
PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14")
MACHINES = ("x86_64", "aarch64")
# The oldest C library with a Python 3.10 of its own is Ubuntu 22.04's 2.35.
PLATFORMS = (*(f"_2_{minor}" for minor in range(34, 4, -1)), "2014", "2010", "1")
# What no command of nodeagent ever imports.
UNUSED = re.compile(
    r"(^|/)(tests?|__pycache__|bin)/|\.(pyi|pyx|pxd|c|h)$|/RECORD$"
    r"|/WHEEL$|^_?cffi/(?!.*\.(py|so)$)|/sboms/"
    # requests guesses encodings with it, which no caller here needs. It takes 2.6 MB of memory.
    r"|^charset_normalizer/"
)
# Packages without a wheel on PyPI. They have no compiled modules, so theirs is built here.
SOURCE_ONLY = ("sdnotify",)
ABOUT = "nodeagent/__init__.py"  # has the version, and in a self-contained file the build
EPOCH = "1700000000"  # a date every zip can hold, and the same in every build


def pip(*arguments: str) -> str:
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900)
    if done.returncode:
        sys.exit(f"pip {' '.join(arguments[:2])} failed:\n{done.stderr.strip()}")
    return done.stdout


def dependencies(machine: str) -> Path:
    """Return a directory with all dependencies, made again only when what it is made of changes."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    wanted = setup["options"]["install_requires"].split()
    platforms = [f"--platform=manylinux{each}_{machine}" for each in PLATFORMS]
    parts = [
        wanted,
        PYTHONS,
        platforms,
        UNUSED.pattern,
        SOURCE_ONLY,
        inspect.getsource(conditional_requirements),
    ]
    recipe = json.dumps(parts)
    site = BUILD / "release" / hashlib.sha256(recipe.encode()).hexdigest()[:12]
    if site.exists():
        return site
    site.parent.mkdir(parents=True, exist_ok=True)
    binary = ["--only-binary=:all:", "--implementation=cp", *platforms]
    with tempfile.TemporaryDirectory(dir=site.parent) as scratch:
        from_source = [text for text in wanted if Requirement(text).name in SOURCE_ONLY]
        # Without --use-pep517, the pip of Debian 12 needs the package `wheel`.
        built = f"--wheel-dir={scratch}/built"
        pip("wheel", "--quiet", "--use-pep517", "--no-deps", built, *from_source)
        binary.append(f"--find-links={scratch}/built")
        dry = ["install", "--quiet", "--dry-run", "--ignore-installed", "--report=-"]
        # pip wants a target together with a foreign platform, also when nothing is installed.
        dry += [f"--target={scratch}/none", f"--python-version={PYTHONS[0]}", *binary]
        chosen = [item["metadata"] for item in json.loads(pip(*dry, *wanted))["install"]]
        pinned = [f"{each['name']}=={each['version']}" for each in chosen]
        whole = Path(scratch, "site")
        for version in PYTHONS:
            wheels = Path(scratch, version)
            download = ["download", "--quiet", "--no-deps", f"--dest={wheels}", *binary]
            pip(
                *download, f"--python-version={version}", *pinned, *conditional_requirements(chosen)
            )
            for wheel in sorted(wheels.glob("*.whl")):
                unpack(wheel, whole)
        whole.rename(site)
    return site


def conditional_requirements(chosen: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return what the packages require on only some of PYTHONS.

    pip would evaluate these environment markers for the Python that it runs on.
    """
    requirements = [Requirement(text) for each in chosen for text in each.get("requires_dist", ())]
    pythons = [{"python_version": each, "python_full_version": f"{each}.0"} for each in PYTHONS]
    return sorted(
        {
            f"{each.name}{each.specifier}"
            for each in requirements
            if each.marker and any(each.marker.evaluate({**env, "extra": ""}) for env in pythons)
        }
    )


def unpack(wheel: Path, site: Path) -> None:
    """Add what a wheel holds; of two files of one name the first stays."""
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if not UNUSED.search(name) and not name.endswith("/") and not (site / name).exists():
                archive.extract(name, site)


def build_wheel(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "tools.shell_files"], cwd=ROOT, check=True, timeout=60)
    # setuptools would pack modules that are gone by now
    shutil.rmtree(BUILD / "lib", ignore_errors=True)
    pip("wheel", "--quiet", "--no-deps", f"--wheel-dir={directory}", str(ROOT))
    (wheel,) = directory.glob("*.whl")
    return wheel


def build_file(wheel: Path, version: str, machine: str) -> None:
    """Build the self-contained file, in the wheel's directory."""
    with tempfile.TemporaryDirectory(dir=BUILD) as scratch:
        whole = Path(scratch, "site-packages")
        shutil.copytree(dependencies(machine), whole)
        unpack(wheel, whole)
        write_build_id(whole, wheel)
        pack(whole, wheel.with_name(f"nodeagent-{version}-{machine}.pyz"), machine)


def write_build_id(site: Path, wheel: Path) -> None:
    """Set `__build__` to a digest of the inputs, which is the same for every architecture."""
    packages = sorted(path.name for path in site.glob("*.dist-info"))
    made_of = wheel.read_bytes() + START.read_bytes() + " ".join(packages).encode()
    build = hashlib.sha256(made_of).hexdigest()[:8]
    text = (site / ABOUT).read_text("utf-8")
    (site / ABOUT).write_text(text.replace('__build__ = ""', f'__build__ = "{build}"'), "utf-8")


def pack(site: Path, file: Path, machine: str) -> None:
    """Pack `site` into one file, which explains itself on a machine where it cannot run."""
    packed = file.with_suffix(".shiv")
    shiv = [sys.executable, "-m", "shiv", "--site-packages", str(site), "--output-file"]
    shiv += [str(packed), "--console-script", "nodeagent", "--python", "/usr/bin/env python3"]
    subprocess.run([*shiv, "--compressed", "--reproducible"], check=True, timeout=300)
    main_text = f"{START.read_text('utf-8')}\n\nmain({machine!r})\n"
    with file.open("wb") as made:
        made.write(b"#!/usr/bin/env python3\n")
        with zipfile.ZipFile(packed) as old, zipfile.ZipFile(made, "w") as new:
            for entry in old.infolist():
                is_main = entry.filename == "__main__.py"
                new.writestr(entry, main_text if is_main else old.read(entry))
    file.chmod(0o755)
    packed.unlink()


def version_and_build(file: Path) -> bytes:
    """Return what is the same in the self-contained files of one build; b"" for a damaged one."""
    try:
        with zipfile.ZipFile(file) as archive:
            return archive.read(f"site-packages/{ABOUT}")
    except (zipfile.BadZipFile, KeyError):
        return b""


def publish(made: Path, version: str, dist: Path) -> None:
    """Make `dist` the release of what is in `made`.

    Of what was there, only this same build's files for other processors stay.
    """
    builds = {version_and_build(file) for file in made.glob("*.pyz")}
    for old in dist.glob("nodeagent-*.pyz"):
        if not (made / old.name).exists() and version_and_build(old) in builds:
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


def main(machines: Sequence[str]) -> None:
    os.environ["SOURCE_DATE_EPOCH"] = EPOCH
    started = time.monotonic()
    BUILD.mkdir(exist_ok=True)
    with (BUILD / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=BUILD) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)  # setuptools always uses the same build directory
        made = Path(scratch)
        wheel = build_wheel(made)
        version = wheel.name.split("-")[1]
        for machine in machines:
            build_file(wheel, version, machine)
        publish(made, version, DIST)
        for line in (DIST / "SHA256SUMS").read_text("utf-8").splitlines():
            digest, name = line.split()
            print(f"{digest}  dist/{name}  {(DIST / name).stat().st_size / 1e6:.1f} MB")
    print(f"made in {time.monotonic() - started:.1f} s")


if __name__ == "__main__":
    main(sys.argv[1:] or MACHINES)
