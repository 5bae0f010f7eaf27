"""The protocol of the machine's package manager, which nodeagent-update.service uses."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass
class Upgrade:
    """An installed package for which a newer version is available."""

    name: str
    old: str
    new: str
    is_security: bool  # the distribution marks it as a security update

    def __str__(self) -> str:
        return f"{self.name} {self.old} to {self.new}"


class PackageManager(Protocol):
    """Upgrades the software on this machine. A call can take as long as it needs."""

    def upgrades(self) -> tuple[Upgrade, ...]:
        """Refresh the package lists and return the available upgrades, without held packages.

        Raises HostError if the package sources do not answer.
        """

    def kept_back(self) -> tuple[str, ...]:
        """Return the packages whose upgrade is kept back, by a hold or by other packages."""

    def newer_versions(self, name: str) -> tuple[str, ...]:
        """Return the versions of a package that are newer than the installed one, newest first."""

    def fetch(self, upgrades: Sequence[Upgrade]) -> None:
        """Download these upgrades, so that they can be installed without a network."""

    def install(self, upgrades: Sequence[Upgrade]) -> None:
        """Install these upgrades, after finishing any that was interrupted.

        Configuration files that the user has changed are kept.
        """

    def has_new_kernel(self) -> bool:
        """Whether a kernel has been installed since this machine booted."""

    def was_installed_since(self, names: Sequence[str], since_s: float) -> bool:
        """Whether one of these packages was installed since this time of the monotonic clock."""

    def install_nodeagent(self, file: Path) -> None:
        """Install the release of nodeagent in this file."""
