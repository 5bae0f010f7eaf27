"""Package sources of the lab's own, from which machines take their updates."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.lab.rig import host, images
from tests.lab.rig.flavours import flavour
from tests.lab.rig.lab import Lab, Machine

#: Debian 13's Engine, with what that needs.
ENGINE = ("docker.io", "docker-cli", "containerd", "runc", "tini")
#: The same of Debian sid, which takes its place.
NEWER_ENGINE = (*ENGINE, "tini-static")
NFTABLES = ("nftables", "libnftables1", "libjansson4")
#: A stand-in for a kernel. Like Debian's, it asks nobody for the reboot that it needs.
KERNEL = "linux-image-lab"
#: A stand-in for one of the Engine's packages, under the name that Ubuntu has for it.
CONTAINERD = "containerd-stable"
#: A stand-in for any other package.
LIBRARY = "libshop"
#: By whom a source says that it is: one of security updates, and that of point releases.
SECURITY, POINT_RELEASE = "Debian-Security", "Debian"
FAILS = "#!/bin/sh\necho 'no space left on device' >&2\nexit 1\n"
#: After it, the Engine ends at once.
BREAKS_ENGINE = """#!/bin/sh
mkdir -p /etc/systemd/system/docker.service.d
printf '[Service]\\nExecStart=\\nExecStart=/bin/false\\n' \\
    >/etc/systemd/system/docker.service.d/broken.conf
systemctl daemon-reload
systemctl restart docker || :
"""
REPAIR_ENGINE = """
rm -f /etc/systemd/system/docker.service.d/broken.conf
systemctl daemon-reload
systemctl reset-failed docker || :
systemctl start docker
"""
FIREWALLD = (
    *("firewalld", "python3-firewall", "python3-nftables", "python3-dbus", "python3-gi", "libnm0"),
    *("libpam-systemd", "libatomic1", "libglib2.0-0t64", "gir1.2-glib-2.0", "gir1.2-nm-1.0"),
    *("sgml-base", "xml-core", "libduktape207", "libpolkit-gobject-1-0", "libpolkit-agent-1-0"),
    *("polkitd", "libgirepository-1.0-1", "gir1.2-girepository-2.0"),
)


def package(directory: Path, version: str, script: str = "", name: str = KERNEL) -> Path:
    """Build an empty package in this version; `script` is run after its installation.

    Several sources may have the same one.
    """
    file = directory / f"{name}-{version}.deb"
    if file.exists():
        return file
    tree = directory / f"tree-{name}-{version}"
    control = tree / "DEBIAN"
    control.mkdir(parents=True)
    (control / "control").write_text(
        f"Package: {name}\nVersion: {version}\nArchitecture: all\n"
        "Maintainer: the lab <lab@example.com>\nDescription: a stand-in\n",
        "utf-8",
    )
    if script:
        (control / "postinst").write_text(script, "utf-8")
        (control / "postinst").chmod(0o755)
    host.run("dpkg-deb", "--build", "--root-owner-group", tree, file)
    return file


def publish(
    lab: Lab, directory: Path, label: str, version: str, script: str = "", name: str = KERNEL
) -> str:
    """Serve a source with this label that has one package in this version; return its URL."""
    repository = directory / label
    repository.mkdir(exist_ok=True)
    file = package(directory, version, script, name)
    content = file.read_bytes()
    (repository / file.name).write_bytes(content)
    control = host.run("dpkg-deb", "--field", file).stdout.strip()
    packages = (
        f"{control}\nFilename: ./{file.name}\nSize: {len(content)}\n"
        f"SHA256: {hashlib.sha256(content).hexdigest()}\n"
    )
    (repository / "Packages").write_text(packages, "utf-8")
    digest = hashlib.sha256(packages.encode()).hexdigest()
    (repository / "Release").write_text(
        f"Origin: Debian\nLabel: {label}\nSuite: stable\n"
        f"SHA256:\n {digest} {len(packages.encode())} Packages\n",
        "utf-8",
    )
    return lab.serve(repository, label)


def use(machine: Machine, directory: Path, *urls: str, name: str = KERNEL) -> None:
    """Have a machine, which is off, take packages from these sources alone; one has version 1."""
    use_only(machine, *(f"deb [trusted=yes] {url} ./\n" for url in urls))
    _install_files(machine, [package(directory, "1", name=name)])


def install(machine: Machine, *groups: Sequence[str]) -> None:
    """Install packages of its Debian in a machine that is off; each group is kept in the store."""
    suite = flavour(machine.flavour).suite
    sources = [images.repository(packages, suite) for packages in groups]
    _install_files(machine, [file for source in sources for file in source.glob("*.deb")])


def _install_files(machine: Machine, files: Sequence[Path]) -> None:
    for file in files:
        shutil.copy(file, machine.root / "root")
    names = [f"/root/{file.name}" for file in files]
    # Debian's cloud-init has a conflict with firewalld.
    _dpkg(machine, "--force-conflicts", "--install", *names)


def _dpkg(machine: Machine, *arguments: str) -> None:
    inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
    host.run(*inside, "DEBIAN_FRONTEND=noninteractive", "dpkg", *arguments, timeout_s=240)


def with_debians_engine(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a cluster file for machines without Docker, which cannot reach Docker's repository."""
    return {**data, "engine": {**data.get("engine", {}), "packages": "distribution"}}


def choose_debians_engine(directory: Path) -> None:
    """The same for the cluster directory that `bootstrap` is about to use."""
    directory.mkdir(0o700, exist_ok=True)
    with (directory / "cluster.yaml").open("a", encoding="utf-8") as file:
        file.write("engine:\n  packages: distribution\n")


def leave_engine_to_apt(machine: Machine) -> None:
    """Take the Engine off a machine that is off, and give it sources with all that a node needs."""
    _dpkg(machine, "--purge", *ENGINE)
    url = machine.lab.serve(images.repository(ENGINE, "trixie"), "engine-of-trixie")
    others = (nftables_source(machine.lab), wireguard_source(machine.lab))
    use_only(machine, f"deb [trusted=yes] {url} ./\n", *others)


def nftables_source(lab: Lab) -> str:
    """Serve a source with nftables, which an image gets; return its line for sources.list(5)."""
    url = lab.serve(images.repository(NFTABLES, "trixie"), "nftables")
    return f"deb [trusted=yes] {url} ./\n"


def wireguard_source(lab: Lab) -> str:
    url = lab.serve(images.repository(["wireguard-tools"], "trixie"), "wireguard")
    return f"deb [trusted=yes] {url} ./\n"


def use_only(machine: Machine, *lines: str) -> None:
    """Have a machine, which is off, take packages from these sources alone."""
    for path in (machine.root / "etc/apt/sources.list.d").iterdir():
        path.unlink()
    (machine.root / "etc/apt/sources.list").write_text("".join(lines), "utf-8")


def no_engine(lab: Lab, directory: Path) -> str:
    """Serve a source that has no Engine yet, and return its URL."""
    repository = directory / "engine"
    repository.mkdir()
    packages = repository / "Packages"
    packages.write_text("", "utf-8")
    os.utime(packages, (1, 1))  # apt takes only a later one for another, and the next may be stored
    return lab.serve(repository, "engine")


def newer_engine(lab: Lab) -> str:
    """Have that source serve the Engine of Debian sid, and return its URL."""
    return lab.serve(images.repository(NEWER_ENGINE, "sid"), "engine")


#: Each with what it needs in Debian 13.
UNATTENDED_UPGRADES = (
    *("unattended-upgrades", "xz-utils", "distro-info-data", "libatomic1", "libglib2.0-0t64"),
    *("python-apt-common", "python3-apt", "python3-dbus", "python3-distro-info"),
)
NEEDRESTART = (
    *("needrestart", "gettext-base", "perl", "perl-modules-5.40", "libperl5.40", "libgdbm6t64"),
    *("libgdbm-compat4t64", "libintl-perl", "libmodule-find-perl", "libterm-readkey-perl"),
    *("libproc-processtable-perl", "libsort-naturally-perl"),
)
