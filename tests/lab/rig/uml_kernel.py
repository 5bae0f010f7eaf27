"""Builds User-Mode Linux from Debian's `linux-source`, with uml.config, and keeps it in the store.

Debian's package `user-mode-linux` lacks the NAT that an Engine needs. The source is that of sid,
because only kernels from 6.16 on catch system calls with seccomp, which is quicker than ptrace.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from tests.lab.rig import images
from tests.lab.rig.host import LabError, prepare, run

SUITE = "sid"
CONFIG = Path(__file__).with_name("uml.config")
#: Debian packages for the build, each with a file that is there when it is installed.
BUILD_PACKAGES = {
    "gcc": "/usr/bin/gcc",
    "libc6-dev": "/usr/include/stdio.h",
    "make": "/usr/bin/make",
    "flex": "/usr/bin/flex",
    "bison": "/usr/bin/bison",
    "bc": "/usr/bin/bc",
    "xz-utils": "/usr/bin/xz",
}


def kernel() -> Path:
    """The program `linux`, built if it is not there; `LabError` if an option is not taken."""
    options = [line for line in CONFIG.read_text("ascii").splitlines() if line.startswith("CONFIG")]

    def build(part: Path) -> None:
        prepare(packages=BUILD_PACKAGES)
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-linux-") as scratch:
            source = _unpack_source(Path(scratch))
            # The flags of a make that has started the tests are not meant for this one.
            make = ("env", "-u", "MAKEFLAGS", "make", "--silent", "-C", source, "ARCH=um")
            run(*make, f"KCONFIG_ALLCONFIG={CONFIG}", "allnoconfig", timeout_s=300)
            taken = (source / ".config").read_text("utf-8").splitlines()
            if missing := [option for option in options if option not in taken]:
                raise LabError(f"{source.name} does not take {', '.join(missing)}: see {CONFIG}")
            run(*make, f"--jobs={os.cpu_count()}", "linux", timeout_s=3600)
            shutil.copy(source / "linux", part)

    return images.stored("uml-kernel", [SUITE, options], build)


def _unpack_source(scratch: Path) -> Path:
    """Fetch the version that the package `linux-source` depends on, and return its directory."""
    [newest] = images.download(["linux-source"], SUITE, scratch / "newest")
    name = run("dpkg-deb", "--field", newest, "Depends").stdout.split()[0]
    [package] = images.download([name], SUITE, scratch / "source")
    run("dpkg-deb", "--extract", package, scratch, timeout_s=300)
    run("tar", "-xf", scratch / f"usr/src/{name}.tar.xz", "-C", scratch, timeout_s=600)
    return scratch / name


if __name__ == "__main__":
    print(kernel())
