"""User-data's script waits for the locks of the real apt and dpkg, however long they are held."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import programs
from tests.contract.test_apt import HOLD
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig.host import run
from tests.lab.standins import repositories

CONFIG = """
Dir "{root}";
Dir::State::status "{root}/var/lib/dpkg/status";
APT::Sandbox::User "root";
"""
# Each works in the test's directory alone, and waits by itself for no time instead of five minutes.
WRAPPERS = {
    "apt-get": 'exec {real} "$@" -o DPkg::Lock::Timeout=0 -o Dir::Bin::dpkg={root}/bin/dpkg',
    "dpkg": 'exec {real} --root={root} --log=/dev/null --force-not-root --force-bad-path "$@"',
    "systemctl": "exit 0",
}
INSTALL = "import bootstrap; bootstrap.LOCK_PAUSE_S = 0.1; bootstrap.apt_install([{!r}], '', 0)"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """The root directory of a machine whose only source has the package `tool`."""
    programs.need("apt-get", package="apt")
    for path in (
        *("bin", "etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/log/apt", "var/lib/dpkg"),
        *("var/lib/apt/lists/partial", "var/cache/apt/archives/partial", "source"),
    ):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "var/lib/dpkg/status").touch()
    (tmp_path / "apt.conf").write_text(CONFIG.format(root=tmp_path), "utf-8")
    for name, text in WRAPPERS.items():
        command = text.format(real=shutil.which(name), root=tmp_path)
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{command}\n", "utf-8")
        (tmp_path / "bin" / name).chmod(0o755)
    deb = repositories.package(tmp_path / "source", "1", name="tool")
    digest = hashlib.sha256(deb.read_bytes()).hexdigest()
    entry = f"Filename: ./{deb.name}\nSize: {deb.stat().st_size}\nSHA256: {digest}\n"
    control = run("dpkg-deb", "--field", deb).stdout
    (deb.parent / "Packages").write_text(control + entry, "utf-8")
    source = f"deb [trusted=yes] file:{deb.parent} ./\n"
    (tmp_path / "etc/apt/sources.list").write_text(source, "utf-8")
    return tmp_path


def start_install(root: Path, package: str) -> subprocess.Popen[str]:
    env = {"PATH": f"{root}/bin:{os.environ['PATH']}", "APT_CONFIG": str(root / "apt.conf")}
    command = [sys.executable, "-B", "-c", INSTALL.format(package)]
    return subprocess.Popen(
        command, cwd=PROJECT / "cloud-init", env=env, stdout=subprocess.PIPE, text=True
    )


@pytest.mark.parametrize(
    "lock",
    [
        "var/lib/apt/lists/lock",
        "var/cache/apt/archives/lock",
        "var/lib/dpkg/lock-frontend",
        "var/lib/dpkg/lock",
    ],
)
def test_the_packages_are_installed_once_a_lock_is_free(root: Path, lock: str) -> None:
    hold, pipe = [sys.executable, "-c", HOLD, str(root / lock)], subprocess.PIPE
    with subprocess.Popen(hold, stdin=pipe, stdout=pipe, text=True) as holder:
        assert holder.stdout.readline() == "held\n"
        with start_install(root, "tool") as script:
            retries = (line for line in script.stdout if "trying again" in line)
            first_three = [next(retries, None) for _ in range(3)]
            holder.communicate()
            script.stdout.read()
    assert (script.returncode, None in first_three) == (0, False)
    assert "Status: install ok installed" in (root / "var/lib/dpkg/status").read_text("utf-8")


def test_any_other_failure_ends_the_script(root: Path) -> None:
    with start_install(root, "absent") as script:
        assert "trying again" not in script.communicate(timeout=60)[0]
    assert script.returncode == 1
