"""A provider's plain image, which has no Engine, and the part of Debian's archive that it asks for.

The lists are Debian's own, whole and signed, with sources and translations as its cloud images have
them: what `apt-get update` costs is what it costs there, but for the network.
"""

from __future__ import annotations

import shlex
import shutil
import tempfile
import urllib.parse
from pathlib import Path

from tests.lab.rig import disk
from tests.lab.rig.flavours import FLAVOURS, debian_mirror
from tests.lab.rig.host import run
from tests.lab.rig.images import rootfs, stored
from tests.lab.rig.lab import GATEWAY, HTTP_PORT, Lab

SUITE = disk.FLAVOUR.suite
LISTS = (
    "InRelease",
    "main/binary-amd64/Packages.xz",
    "main/i18n/Translation-en.xz",
    "main/source/Sources.xz",
)
WANTED = ("docker.io", "nftables", "pigz")  # with all that they recommend; docker-ce does pigz
SOURCES = "".join(
    f"{kind} http://{GATEWAY}:{HTTP_PORT}/debian {SUITE} main\n" for kind in ("deb", "deb-src")
)


def take_engine_out(root: Path) -> None:
    """Make a plain machine of the directory that is its root, with the lab's archive as source."""
    inside = ("chroot", root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
    purge = ("apt-get", "-y", "--autoremove", "purge", *disk.FLAVOUR.packages)
    run(*inside, "DEBIAN_FRONTEND=noninteractive", *purge, timeout_s=300)
    for path in (root / "etc/apt/sources.list.d").iterdir():
        path.unlink()
    (root / "etc/apt/sources.list").write_text(SOURCES, "utf-8")


def layer_without_engine(lab: Lab) -> Path:
    """A layer for `Lab.machine` that makes plain machines; the Engine is taken out only once."""

    def build(part: Path) -> None:
        machine = lab.machine("plain", address="10.10.255.1")
        try:
            take_engine_out(machine.root)
            run("cp", "-a", machine.upper, part, timeout_s=120)
        finally:
            machine.destroy()

    return stored("without-engine", [rootfs(FLAVOURS[SUITE]), SOURCES], build)


def serve_archive(lab: Lab) -> None:
    """Serve what such a machine needs for an Engine; the first time downloads 250 MB."""
    lab.serve(stored("debian-archive", [SUITE, LISTS, WANTED], _download), "debian")


def _download(archive: Path) -> None:
    mirror = debian_mirror()
    paths = [f"dists/{SUITE}/{name}" for name in LISTS]
    with tempfile.TemporaryDirectory(dir=archive.parent, prefix=".part-apt-") as scratch:
        for directory in ("lists/partial", "archives/partial"):
            Path(scratch, directory).mkdir(parents=True)
        Path(scratch, "status").touch()  # as of a machine that has nothing
        Path(scratch, "sources.list").write_text(mirror.line(SUITE) + "\n", "utf-8")
        apt = ["apt-get", "-qq"]
        for option in (
            *(f"Dir::State={scratch}", f"Dir::State::status={scratch}/status"),
            *(f"Dir::Cache={scratch}", f"Dir::Etc::sourcelist={scratch}/sources.list"),
            *("Dir::Etc::sourceparts=/dev/null", "Dir::Etc::preferencesparts=/dev/null"),
            *("APT::Sandbox::User=root", "APT::Install-Recommends=true"),
        ):
            apt += ["-o", option]
        run(*apt, "update", timeout_s=300)
        for line in run(*apt, "--print-uris", "install", *WANTED).stdout.splitlines():
            url = urllib.parse.unquote(shlex.split(line)[0])
            paths.append(url[url.index("/pool/") + 1 :])
        for path in paths:
            file = Path(scratch, "file")
            helper = ("/usr/lib/apt/apt-helper", "-o", "APT::Sandbox::User=root")
            run(*helper, "download-file", f"{mirror.url}/{path}", file, timeout_s=300)
            (archive / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, archive / path)
