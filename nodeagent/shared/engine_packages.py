"""The two sources of the Docker Engine's packages, between which `engine.packages` chooses.

data/cloud-init/bootstrap.py installs from them, and has the address of Docker's repository. The
only key that it accepts for that repository is data/cloud-init/docker.asc.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from nodeagent.core import paths
from nodeagent.machine.protocols import Files

Source = Literal["docker", "distribution"]

SETTING = "engine.packages"
DEFAULT_SOURCE: Source = "docker"
PACKAGE_BY_SOURCE: dict[Source, str] = {"docker": "docker-ce", "distribution": "docker.io"}
# As in bootstrap.py: the first line of the sources lists the files that it has added to apt.
_KEYRING = "keyrings/docker.asc"
_SOURCES = "sources.list.d/docker.sources"
_ADDED = "# Added by nodeagent:"


def source_of(package: str) -> Source | None:
    """Return the source of an Engine's package; None if it is from neither."""
    return next((source for source, name in PACKAGE_BY_SOURCE.items() if name == package), None)


def source_on(files: Files) -> Source:
    """Return the source that this machine's Engine implies for other machines."""
    has_dockers = files.exists(paths.DPKG_INFO / f"{PACKAGE_BY_SOURCE['docker']}.md5sums")
    return "docker" if has_dockers else "distribution"


def unused_apt_files(files: Files) -> list[Path]:
    """Return the files that we added for Docker's repository, with their record last.

    There are none while Docker's packages are installed, which would get no more security fixes.
    """
    first_line = (files.read(paths.APT / _SOURCES) or "").partition("\n")[0]
    if not first_line.startswith(_ADDED) or source_on(files) == "docker":
        return []
    return [paths.APT / name for name in (_KEYRING, _SOURCES) if name in first_line.split()]
