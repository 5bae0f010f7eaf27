"""Docker's client of Debian 13, for a laptop on which Docker's own commands are typed."""

from __future__ import annotations

from pathlib import Path

from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS


def install(directory: Path) -> None:
    (directory / "docker").symlink_to(images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker")


def hide(directory: Path) -> None:
    """Put a `docker` that always fails in front of any that the box has."""
    (directory / "docker").write_text("#!/bin/sh\necho 'docker: command not found' >&2\nexit 127\n")
    (directory / "docker").chmod(0o755)
