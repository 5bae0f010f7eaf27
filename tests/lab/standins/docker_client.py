"""Docker's client of Debian 13, for a laptop; and what it reads in stack files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from nodeagent.laptop.deploy.stack import Stack, read_stack
from nodeagent.laptop.deploy.stack_files import StackFiles
from nodeagent.machine.docker.cli import DockerCli
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS


def install(directory: Path) -> None:
    (directory / "docker").symlink_to(images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker")


def read(paths: Sequence[Path], environment: Mapping[str, str]) -> Stack:
    """As `deploy` does it, with the `docker` in PATH."""
    return read_stack(StackFiles(paths, environment), None, DockerCli())
