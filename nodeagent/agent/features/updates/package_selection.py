"""Selects the packages that a machine upgrades, of all that its package sources offer.

The Engine stays within its major version until the spec names another: Docker 29 dropped the API
versions that many programs used. So do containerd and runc, which come with it.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.versions import version_numbers
from nodeagent.machine.linux.apt_protocol import PackageManager, Upgrade
from nodeagent.spec.keys_and_defaults.updates import Updates

#: Packages whose update restarts an Engine, in Debian, Ubuntu and from Docker.
ENGINE_PACKAGES = (
    "docker.io",
    "docker-ce",
    "docker-ce-cli",
    "docker-cli",
    "containerd",
    "containerd.io",
    "containerd-stable",  # of newer Ubuntu, like runc-stable
    "runc",
    "runc-stable",
)


@frozen_dataclass
class DuePackages:
    """The upgrades that the machine gets, and those that are held back."""

    upgrades: tuple[Upgrade, ...] = ()
    held: tuple[str, ...] = ()  # a message for each of the Engine's packages that is held back


def select_upgrades(updates: Updates, updater: PackageManager) -> DuePackages:
    """Query the package sources; raises HostError if they do not answer."""
    upgrades = []
    held = []
    for newest in updater.upgrades():
        is_engine_package = newest.name in ENGINE_PACKAGES
        is_wanted = newest.is_security and "security" in updates.packages
        if not is_wanted and not (is_engine_package and "engine" in updates.packages):
            continue
        if not is_engine_package or _is_major_version_allowed(updates, newest):
            upgrades.append(newest)
            continue
        version = without_epoch(newest.new)
        held.append(f"{newest.name} {version} is another major version (for it: updates.engine)")
        for version in updater.newer_versions(newest.name):  # the newest first
            upgrade = replace(newest, new=version)
            if _is_major_version_allowed(updates, upgrade):
                upgrades.append(upgrade)
                break
    if "engine" in updates.packages:
        kept = set(updater.kept_back())
        for name in filter(kept.__contains__, ENGINE_PACKAGES):
            held.append(f"apt keeps {name} back (apt-get --simulate install {name} says why)")
    return DuePackages(tuple(upgrades), tuple(held))


def _is_major_version_allowed(updates: Updates, upgrade: Upgrade) -> bool:
    """Whether an upgrade keeps the major version, or stays within the one that the spec names."""
    if updates.engine is None:
        return major(upgrade.new) == major(upgrade.old)
    is_engine_itself = upgrade.name.startswith("docker")
    return not is_engine_itself or major(upgrade.new) <= updates.engine


def major(version: str) -> int:
    """Return 28 for Docker's `5:28.5.2-1~debian.13~trixie`; 0 for a version without a number."""
    return next(iter(version_numbers(without_epoch(version))), 0)


def without_epoch(version: str) -> str:
    """Return a version without the number that Debian sorts by first (deb-version(7))."""
    return version.rpartition(":")[2]
