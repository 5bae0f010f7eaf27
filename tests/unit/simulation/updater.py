"""The packages of one simulated machine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.linux.apt_protocol import Upgrade


class FakeUpdater:
    """Fulfils `Updater`."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.available: list[Upgrade] = []
        self.versions: dict[str, tuple[str, ...]] = {}  # newer ones, by package, newest first
        self.kept: tuple[str, ...] = ()  # what apt keeps back
        self.installed: list[str] = []  # the names of packages, in their order
        self.installed_at_s: dict[str, float] = {}  # by the machine's monotonic clock
        self.error = ""  # of every attempt to install something
        self.source_error = ""  # of every question to the package sources
        self.kernel_came_in = ""  # the boot in which a kernel was installed

    def upgrades(self) -> tuple[Upgrade, ...]:
        if self.source_error:
            raise HostError("run apt-get --quiet for", "update", self.source_error)
        return tuple(self.available)

    def kept_back(self) -> tuple[str, ...]:
        return self.kept

    def newer_versions(self, name: str) -> tuple[str, ...]:
        return self.versions.get(name, ())

    def fetch(self, upgrades: Sequence[Upgrade]) -> None:
        pass

    def install(self, upgrades: Sequence[Upgrade]) -> None:
        if self.error:
            raise HostError("run apt-get --quiet for", "install", self.error)
        for upgrade in upgrades:
            [newest] = [each for each in self.available if each.name == upgrade.name]
            self.available.remove(newest)
            if newest.new != upgrade.new:
                self.available.append(replace(newest, old=upgrade.new))
                versions = self.versions[upgrade.name]
                self.versions[upgrade.name] = versions[: versions.index(upgrade.new)]
            self.installed.append(upgrade.name)
            self.machine.clock.t += 0.01
            self.installed_at_s[upgrade.name] = self.machine.clock.t
            if upgrade.name.startswith("linux-image"):  # Debian's asks for no reboot
                self.kernel_came_in = self._boot
            if upgrade.name == "dbus":
                self.machine.files.write(paths.REBOOT_REQUIRED, "", 0o644)

    def was_installed_since(self, names: Sequence[str], since_s: float) -> bool:
        return any(at_s > since_s for name, at_s in self.installed_at_s.items() if name in names)

    def install_nodeagent(self, file: Path) -> None:
        assert self.machine.files.exists(file)
        self.installed.append("nodeagent")

    def has_new_kernel(self) -> bool:
        return self.kernel_came_in == self._boot

    @property
    def _boot(self) -> str:
        return str(self.machine.files.read(paths.BOOT_ID))
