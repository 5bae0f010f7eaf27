"""Releases of nodeagent: those of other commits on machines, and this tree's wheel on a laptop."""

from __future__ import annotations

import functools
import importlib.metadata
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from nodeagent import __version__
from nodeagent.machine.release import builder as release_builder
from nodeagent.machine.release.release_file import VERSION_MODULE
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, run, wait_until
from tests.lab.rig.lab import Lab, Machine
from tools import build_release

#: The last release. What older ones have stored is in tests/data/releases.
LAST = "94270d71b0918357bc8d4cf8c8faae8a21ff01af"
LAST_VERSION = "0.7.0"
DOWNLOADED_WHEELS = build_release.CACHE / release_builder.WHEELS  # by `make dist`
PRINT_BUILT_FILE = """
import platform
from nodeagent.commands.file_arguments import release_finder
print(release_finder(None)(platform.machine()))
"""


def of(commit: str, version: str = "") -> Path:
    """The self-contained file of a commit, built by that commit's own script.

    With `version`, it says that it is this one. Raises `LabError` if this clone does not have the
    commit.
    """
    git = ("git", "-C", str(cluster.PROJECT))
    if subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], check=False).returncode:
        raise LabError(f"no commit {commit[:7]} in this clone: git fetch --unshallow")
    cluster.release()

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            run("sh", "-c", f'{" ".join(git)} archive {commit} | tar -x -C "$0"', scratch)
            if version:
                about = Path(scratch, "nodeagent/__init__.py")
                text = re.sub('__version__ = ".*"', f'__version__ = "{version}"', about.read_text())
                about.write_text(text, "utf-8")
                with Path(scratch, "CHANGELOG.md").open("a", encoding="utf-8") as changelog:
                    changelog.write(f"\n## [{version}]\n")  # no release is made without that
            # Wheels that it has in common with this tree are not fetched again.
            run("cp", "-a", cluster.PROJECT / "build", f"{scratch}/build", timeout_s=60)
            command = (sys.executable, "tools/build_release.py", platform.machine())
            own_package = {**os.environ, "PYTHONPATH": scratch}  # not this tree's
            run(*command, cwd=Path(scratch), env=own_package, timeout_s=900)
            (release,) = Path(scratch, "dist").glob("*.pyz")
            run("cp", release, part)

    kind = f"release-as-{version}" if version else f"release-{commit[:7]}"
    return images.stored(kind, [commit, version, platform.machine()], build, ".pyz")


@functools.cache
def upcoming(lab: Lab) -> Path:
    """This tree's self-contained file, beside its install.sh, with a version above the last one.

    Nodes update themselves only to a higher version, and the tree keeps the last release's number
    until the next release is made. Until then, this is a copy with another number.
    """
    program = cluster.release()
    if __version__ != LAST_VERSION:
        return program
    version = f"{LAST_VERSION}.1"
    copy = lab.http_root / "upcoming" / program.name.replace(__version__, version)
    copy.parent.mkdir(exist_ok=True)
    with program.open("rb") as file:
        copy.write_bytes(file.readline())  # the line with #!
    with zipfile.ZipFile(program) as old, zipfile.ZipFile(copy, "a") as new:
        for member in old.infolist():
            content = old.read(member)
            if member.filename == VERSION_MODULE:
                content = content.replace(__version__.encode(), version.encode())
            new.writestr(member, content, compresslevel=1)
    script = program.with_name("install.sh").read_text("utf-8").replace(__version__, version)
    script = script.replace(cluster.digest(program), cluster.digest(copy))
    copy.with_name("install.sh").write_text(script, "utf-8")
    return copy


def wheel_of(commit: str) -> Path:
    """The wheel of a commit, for `install_wheel`."""

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            run("sh", "-c", f'git archive {commit} | tar -x -C "$0"', scratch, cwd=cluster.PROJECT)
            pip = (sys.executable, "-m", "pip", "wheel", "--no-deps", f"--wheel-dir={part}")
            run(*pip, scratch, timeout_s=600)

    (wheel,) = images.stored(f"wheel-{commit[:7]}", commit, build).glob("*.whl")
    return wheel


def install_wheel(directory: Path, wheel: Path | None = None, *, compiles: bool = False) -> Path:
    """Install a wheel in a new virtual environment, and return its command `nodeagent`.

    The default is this tree's wheel. The environment starts without pip, as those of pipx and uv
    do. pipx also `compiles` the modules.
    """
    if wheel is None:
        (wheel,) = cluster.release().parent.glob("nodeagent-*.whl")
    run(sys.executable, "-m", "venv", "--clear", "--without-pip", directory)
    pip = [sys.executable, "-m", "pip", f"--python={directory}/bin/python"]
    options = [
        "--quiet",
        "--disable-pip-version-check",
        "--compile" if compiles else "--no-compile",
    ]
    options += [f"--find-links={each}" for each in DOWNLOADED_WHEELS.iterdir()]
    shiv = f"shiv=={importlib.metadata.version('shiv')}"  # another one would pack other bytes
    environment = {**os.environ, "PYTHONPATH": ""}  # pip would take a checkout there as installed
    run(*pip, "install", *options, wheel, shiv, env=environment, timeout_s=600)
    return directory / "bin/nodeagent"


def warm_cache(command: Path, environment: Mapping[str, str]) -> None:
    """Have an installation build its file for this processor, in `environment`'s XDG_CACHE_HOME.

    The lab's laptop reaches no package index. Raises `LabError` unless the file is byte for byte
    the one that `make dist` has built beside the wheel.
    """
    cache = Path(environment["XDG_CACHE_HOME"], "nodeagent")
    shutil.copytree(DOWNLOADED_WHEELS, cache / release_builder.WHEELS, dirs_exist_ok=True)
    python = (command.with_name("python"), "-I", "-c", PRINT_BUILT_FILE)
    printed = run(*python, env={**os.environ, **environment}, timeout_s=600).stdout
    file = Path(printed.splitlines()[-1])
    if cluster.digest(file) != cluster.digest(cluster.release()):
        raise LabError(f"{file} differs from {cluster.release()}")


def source(lab: Lab, release: Path) -> dict[str, str]:
    """The key `agent` of the cluster file of machines that get this release from the lab."""
    return {"url": lab.serve(release), "sha256": cluster.digest(release)}


def version_on(machine: Machine) -> str:
    """The version of its command `nodeagent`, without the build."""
    return machine.run("nodeagent", "--version").stdout.split()[1]


def assert_runs(release: Path, machines: Iterable[Machine]) -> None:
    """Compare the build too, since two releases may have the same version."""
    build = run(sys.executable, "-I", release, "--version").stdout.strip()
    assert "build" in build
    assert {machine.sh("nodeagent --version") for machine in machines} == {build}


def install(lab: Lab, machine: Machine, release: Path) -> None:
    """Install a release as docs/upgrade.md says; returns when its agent has a ready node."""
    pid = cluster.status(machine)["pid"]
    url = lab.serve(release, "other.pyz")
    machine.sh(f"curl -sSfo other.pyz {url}; python3 other.pyz install", timeout_s=120)

    def is_replaced() -> bool | Waiting:
        return cluster.status(machine).get("pid") != pid or Waiting("the former one is there")

    wait_until(is_replaced, 60, f"{machine.name}'s other agent")
    cluster.wait_ready([machine])
