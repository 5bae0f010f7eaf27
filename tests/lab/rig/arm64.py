"""What an emulated arm64 machine needs: its emulators, and images with Debian's arm64 programs.

disk.py builds its disk.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.lab.rig import images, qemu
from tests.lab.rig.host import run

#: Packages of the box, beside those for droplets.
PACKAGES: Mapping[str, str] = {
    "qemu-system-arm": "/usr/bin/qemu-system-aarch64",
    "qemu-efi-aarch64": qemu.UEFI,
}
CONSUL_IMAGE = f"nodeagent-lab/consul:{images.DEBIANS_CONSUL}"

#: The start of an ELF file for AArch64, and its mask (QEMU: scripts/qemu-binfmt-conf.sh).
_MAGIC = r"\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00"
_MASK = r"\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff"
_REGISTER = """
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
printf %s "$0" >/proc/sys/fs/binfmt_misc/register
exec "$@"
"""


def run_emulating(*argv: str | Path, timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Like `host.run`, but the command can start arm64 programs, even in a chroot.

    qemu-user is registered only in a new user namespace, which needs Linux 6.7 or newer.
    """
    emulator = _program("qemu-user", "trixie", "usr/bin/qemu-aarch64", architecture="")
    handler = f":arm64:M::{_MAGIC}:{_MASK}:{emulator}:F"
    hold = ("unshare", "--user", "sh", "-c", "echo; exec cat")
    with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        holder.stdout.readline()  # now the namespace exists
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text("0 0 65536\n", "ascii")
        enter = ("nsenter", f"--target={holder.pid}", "--user")
        unshare = ("unshare", "--mount", "--pid", "--kill-child", "--mount-proc")
        return run(*enter, *unshare, "sh", "-ec", _REGISTER, handler, *argv, timeout_s=timeout_s)


def box_archive() -> Path:
    """The archive of `images.BOX_IMAGE` for arm64."""
    return _archive("box", images.BOX_IMAGE, _busybox())


def consul_archive() -> Path:
    """The archive of `CONSUL_IMAGE`. It has no libraries, so Consul runs only outside of it."""
    consul = _program("consul", images.CONSUL_SUITE, "usr/bin/consul")
    return _archive("consul", CONSUL_IMAGE, _busybox(), consul)


def _busybox() -> Path:
    return _program("busybox-static", "trixie", "usr/bin/busybox")


def _archive(name: str, tag: str, *programs: Path) -> Path:
    def build(part: Path) -> None:
        images.write_box_for("arm64", part, tag, programs)

    return images.stored(f"arm64-{name}-image", [tag, programs], build, ".tar")


def _program(package: str, suite: str, path: str, architecture: str = "arm64") -> Path:
    """One file of a Debian package, under its own name in a directory of the store."""

    def build(part: Path) -> None:
        part.mkdir()
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-deb-") as scratch:
            [file] = images.download([package], suite, Path(scratch), architecture)
            run("dpkg-deb", "--extract", file, Path(scratch, "tree"), timeout_s=300)
            shutil.copy(Path(scratch, "tree", path), part)

    return images.stored(f"arm64-{package}", [suite, path, architecture], build) / Path(path).name
