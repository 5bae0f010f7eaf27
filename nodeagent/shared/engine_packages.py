"""The two sources of the Docker Engine's packages, between which `engine.packages` chooses.

data/cloud-init/bootstrap.py installs from them, and has the address of Docker's repository. The
only key that it accepts for that repository is data/cloud-init/docker.asc.
"""

from __future__ import annotations

from typing import Literal

Source = Literal["docker", "distribution"]

SETTING = "engine.packages"
DEFAULT_SOURCE: Source = "docker"
PACKAGE_BY_SOURCE: dict[Source, str] = {"docker": "docker-ce", "distribution": "docker.io"}


def source_of(package: str) -> Source | None:
    """Return the source of an Engine's package; None if it is from neither."""
    return next((source for source, name in PACKAGE_BY_SOURCE.items() if name == package), None)
