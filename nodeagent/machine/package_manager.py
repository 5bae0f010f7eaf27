"""The machine's packages, as nodeagent-update.service needs them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol


@dataclass(frozen=True)
class Upgrade:
    """A package of which there is a newer version than the installed one."""

    name: str
    old: str
    new: str
    is_security: bool  # the distribution calls it a security update

    def __str__(self) -> str:
        return f"{self.name} {self.old} to {self.new}"


class Updater(Protocol):
    """What changes the programs of this machine. A call can take as long as it needs."""

    def upgrades(self) -> tuple[Upgrade, ...]:
        """Ask the package sources, and return what could be upgraded; held packages are left out.

        Raises HostError where they do not answer.
        """

    def kept_back(self) -> tuple[str, ...]:
        """Return the names of packages that could be upgraded if their owner or others let them."""

    def newer_versions(self, name: str) -> tuple[str, ...]:
        """Return the versions of a package that are newer than the installed one, newest first."""

    def fetch(self, upgrades: Sequence[Upgrade]) -> None:
        """Download these upgrades, so that they can be made without a network."""

    def install(self, upgrades: Sequence[Upgrade]) -> None:
        """Make these upgrades, after mending what an interrupted one has left.

        Files of configuration that their owner has changed stay as they are.
        """

    def has_new_kernel(self) -> bool:
        """Whether a kernel was installed since this machine was started."""

    def was_installed_since(self, names: Sequence[str], since_s: float) -> bool:
        """Whether one of these packages was installed since this time of the monotonic clock."""

    def install_nodeagent(self, file: Path) -> None:
        """Install a release of nodeagent, whose file this is."""
