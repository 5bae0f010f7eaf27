"""What the scripts that install and switch Docker's packages do with the real apt's answers.

The campaign `installation` has the signed repository, and the switch of a running Engine.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.shared import engine_packages
from tests import programs
from tests.lab.clusters.cluster import PROJECT
from tests.unit.fakes import FakeFiles

CONFIG = 'Dir "{0}";\nDir::State::status "{0}/status";\nAPT::Sandbox::User "root";\n'
DEBIAN = 'ID=debian\nVERSION_CODENAME="trixie"\n'
CLASSIC = {"ServerVersion": "29.1.3", "Driver": "overlay2", "DriverStatus": []}
CONTAINERD = {
    **CLASSIC,
    "Driver": "overlayfs",
    "DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]],
}
IO, CE = "docker.io", "docker-ce"


@pytest.fixture
def switch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The module of the switch. It and bootstrap.py see a machine whose root is `tmp_path`."""
    programs.need("apt-get", package="apt")
    for path in (
        *("etc/apt/apt.conf.d", "etc/apt/preferences.d", "etc/apt/sources.list.d", "bin"),
        *("var/lib/apt/lists/partial", "var/cache/apt/archives/partial"),
    ):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "status").touch()
    (tmp_path / "os-release").write_text(DEBIAN)
    (tmp_path / "apt.conf").write_text(CONFIG.format(tmp_path))
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setenv("DPKG_ADMINDIR", str(tmp_path))
    monkeypatch.syspath_prepend(PROJECT / "cloud-init")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    module = importlib.import_module("switch_engine")
    for name, value in {
        "APT_DIRECTORY": tmp_path / "etc/apt",
        "OS_RELEASE": tmp_path / "os-release",
        "CA_CERTIFICATES": tmp_path,
        "DOCKER_REPOSITORY": f"file:{tmp_path}/docker",
        "ATTENDED_PATIENCE_S": 0,
    }.items():
        monkeypatch.setattr(module.bootstrap, name, value)
    monkeypatch.setattr(module, "ETC", tmp_path / "etc")
    monkeypatch.setattr(module, "TARGET", tmp_path / "target")
    monkeypatch.setattr(module, "finish_interrupted_dpkg", lambda: None)
    return module


@pytest.fixture
def closed_url():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}/linux"


def apt_files(root: Path) -> dict[str, str]:
    files = (path for path in (root / "etc/apt").rglob("*") if path.is_file())
    return {path.name: path.read_text() for path in files}


def refusal(bootstrap, patience_s: float) -> str:
    with pytest.raises(bootstrap.BootstrapError, match=r"engine\.packages: distribution") as error:
        bootstrap.update_lists(patience_s, Path(os.devnull), needs_docker=True)
    return str(error.value)


@pytest.mark.parametrize(
    ("os_release", "directory", "suite"),
    [
        pytest.param(DEBIAN, "debian", "trixie", id="debian"),
        pytest.param("ID=ubuntu\nUBUNTU_CODENAME=noble\n", "ubuntu", "noble", id="ubuntu"),
        pytest.param(
            "ID=linuxmint\nVERSION_CODENAME=wilma\nUBUNTU_CODENAME=noble\n",
            *("ubuntu", "noble"),
            id="based-on-ubuntu",
        ),
    ],
)
def test_apt_asks_for_the_releases_own_list(switch, tmp_path, os_release, directory, suite) -> None:
    (tmp_path / "os-release").write_text(os_release)
    switch.bootstrap.add_repository(0)
    asked = subprocess.check_output(["apt-get", "update", "--print-uris"], text=True)
    assert f"/docker/{directory}/dists/{suite}/stable/binary-" in asked
    assert apt_files(tmp_path)["docker.asc"] == (PROJECT / "cloud-init/docker.asc").read_text()


@pytest.mark.parametrize("is_there", [True, False], ids=["unsigned", "unsupported-release"])
def test_a_refused_repository_is_not_retried_and_is_removed(
    switch, tmp_path, monkeypatch, is_there
) -> None:
    if is_there:
        (tmp_path / "docker/debian/dists/trixie").mkdir(parents=True)
        (tmp_path / "docker/debian/dists/trixie/Release").write_text("Suite: trixie\n")
    monkeypatch.setattr(switch.bootstrap, "time", type("Clock", (), {"monotonic": int}))  # no sleep
    cause = "is not signed with Docker's key" if is_there else "does not have a Release file"
    assert cause in refusal(switch.bootstrap, 300)
    assert apt_files(tmp_path) == {}


def test_an_unreachable_repository_is_named(switch, tmp_path, monkeypatch, closed_url) -> None:
    monkeypatch.setattr(switch.bootstrap, "DOCKER_REPOSITORY", closed_url)
    assert f"E: Failed to fetch {closed_url}/debian" in refusal(switch.bootstrap, 0)
    assert apt_files(tmp_path) == {}


def test_a_release_without_a_code_name_is_refused(switch, tmp_path) -> None:
    (tmp_path / "os-release").write_text("ID=debian\n")
    assert "only for the releases of Debian and Ubuntu" in refusal(switch.bootstrap, 0)


def test_a_failing_mirror_is_the_cause_of_a_missing_package(switch, tmp_path, closed_url) -> None:
    (tmp_path / "etc/apt/sources.list").write_text(f"deb {closed_url} trixie main\n")
    with pytest.raises(switch.bootstrap.BootstrapError, match=f"Failed to fetch {closed_url}"):
        switch.bootstrap.apt_install([IO], IO, 0)


def test_the_owners_source_is_used_as_it_is(switch, tmp_path) -> None:
    own = "deb [signed-by=/own.gpg] https://download.docker.com/linux/debian trixie stable\n"
    (tmp_path / "etc/apt/sources.list.d/own.list").write_text(own)
    switch.bootstrap.add_repository(0)
    switch.bootstrap.remove_repository()
    assert apt_files(tmp_path) == {"own.list": own}


@pytest.mark.parametrize("is_dockers", [True, False])
def test_the_owners_key_file_stays_and_is_used_only_if_it_is_dockers(
    switch, tmp_path, is_dockers
) -> None:
    key = switch.bootstrap.DOCKER_KEY.read_text() if is_dockers else "another key"
    switch.bootstrap.write(tmp_path / "etc/apt/keyrings/docker.asc", key)
    assert ("is not Docker's key" in refusal(switch.bootstrap, 0)) != is_dockers
    assert apt_files(tmp_path) == {"docker.asc": key}


def test_reset_removes_what_was_added_unless_docker_needs_it(switch, tmp_path) -> None:
    switch.bootstrap.add_repository(0)
    added = {
        path: paths.APT / path.relative_to(tmp_path / "etc/apt")
        for path in switch.bootstrap.added_files()
    }
    files = FakeFiles({there: here.read_text() for here, there in added.items()})
    assert (len(added), engine_packages.unused_apt_files(files)) == (2, list(added.values()))
    files.write(paths.DPKG_INFO / "docker-ce.md5sums", "x", 0o644)
    assert engine_packages.unused_apt_files(files) == []


# -- Before a switch


def control(name: str, version: str, more: str = "") -> str:
    return f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: x\n{more}"


def offer(root: Path, installed: str, package: str, version: str) -> None:
    """Give the machine one Engine, and the other in a source that its owner has configured."""
    status = "Status: install ok installed\nDescription: x\n\n"
    (root / "status").write_text(control(installed, "1", status))
    source = root / "download.docker.com/linux"
    source.mkdir(parents=True)
    (source / "x.deb").write_bytes(b"x")
    entry = f"Filename: ./x.deb\nSize: 1\nSHA256: {hashlib.sha256(b'x').hexdigest()}\n"
    (source / "Packages").write_text(control(package, version, f"Conflicts: {installed}\n{entry}"))
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] copy:{source} ./\n")


def download(switch, monkeypatch, package: str, info) -> str:
    """Return why the switch is refused; "" if it has downloaded the package."""
    monkeypatch.setattr(switch, "engine_info", lambda: info)
    try:
        switch.download(package)
    except switch.BootstrapError as error:
        return str(error)
    assert list(switch.ETC.parent.glob(f"var/cache/apt/archives/{package}_*.deb"))
    return ""


@pytest.mark.parametrize(
    ("package", "version", "info", "refused"),
    [
        pytest.param(CE, "5:29.10.2-1", CLASSIC, "", id="upgrade"),
        pytest.param(CE, "5:29.10.2-1", CONTAINERD, "", id="upgrade-with-containerds-store"),
        pytest.param(IO, "26.1.5+dfsg1-9", CLASSIC, "", id="back-with-the-classic-store"),
        pytest.param(IO, "29.1.3-0ubuntu3", CONTAINERD, "", id="back-to-ubuntus"),
        pytest.param(IO, "26.1.5+dfsg1-9", CONTAINERD, "docker.io 26.1.5 may not", id="too-old"),
        pytest.param(CE, "5:29.10.2-1", {**CLASSIC, "Driver": "aufs"}, "driver aufs", id="aufs"),
        pytest.param(CE, "5:29.10.2-1", {}, "does not answer", id="stopped"),
    ],
)
def test_a_switch_that_could_hide_images_is_refused(
    switch, tmp_path, monkeypatch, package, version, info, refused
) -> None:
    offer(tmp_path, IO if package == CE else CE, package, version)
    said = download(switch, monkeypatch, package, info)
    assert refused in said
    assert bool(said) == bool(refused), said


def test_a_switch_removes_no_other_package(switch, tmp_path, monkeypatch) -> None:
    offer(tmp_path, IO, CE, "5:29.10.2-1")
    with (tmp_path / "status").open("a") as status:
        more = "Depends: docker.io\nStatus: install ok installed\nDescription: x\n"
        status.write(control("panel", "1", more))
    assert download(switch, monkeypatch, CE, CLASSIC).endswith("apt-get remove panel")


@pytest.mark.parametrize(
    ("file", "text", "is_refused"),
    [
        ("default/docker", 'DOCKER_OPTS="--data-root /data"\n', True),
        ("default/docker", '#DOCKER_OPTS="--dns 8.8.8.8"\nDOCKER_OPTS=""\n', False),
        ("systemd/system/docker.service.d/own.conf", "ExecStart=/usr/sbin/dockerd -D\n", True),
        ("systemd/system/docker.service.d/own.conf", "ExecStart=dockerd -D\n", False),
    ],
)
def test_options_that_only_one_package_applies_are_refused(
    switch, tmp_path, monkeypatch, file, text, is_refused
) -> None:
    offer(tmp_path, IO, CE, "5:29.10.2-1")
    switch.bootstrap.write(tmp_path / "etc" / file, text)
    said = download(switch, monkeypatch, CE, CLASSIC)
    assert (file in said, bool(said)) == (is_refused, is_refused)
