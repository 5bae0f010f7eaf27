"""Installs and upgrades the packages of Debian and Ubuntu with apt-get(8)."""

from __future__ import annotations

import contextlib
import itertools
import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.linux.apt_protocol import Upgrade
from nodeagent.machine.process.subprocesses import run
from nodeagent.machine.protocols import Clock

# nodeagent-update.service is stopped after an hour in any case. It also sets the variables that
# make these programs non-interactive.
TIMEOUT_S = 3600
LOCK_TIMEOUT_S = 600  # while another process, such as apt-daily.service, holds apt's locks
RETRY_S = 5.0
_LOCK_ERROR = "Could not get lock"
_KEEP_CONFIG_FILES = ("--force-confdef", "--force-confold")  # dpkg(1)
_APT = (
    *("apt-get", "--quiet", "--yes", f"--option=DPkg::Lock::Timeout={LOCK_TIMEOUT_S}"),
    *(f"--option=Dpkg::Options::={option}" for option in _KEEP_CONFIG_FILES),
)
# needrestart would restart the daemons that an earlier upgrade has left with old libraries.
_UNATTENDED = ("env", "DEBIAN_FRONTEND=noninteractive", "NEEDRESTART_SUSPEND=1")
_LOG = "/var/log/apt/term.log"  # what the packages' own scripts have printed
#: Such as `Inst libc6 [2.41-12] (2.41-12+deb13u1 Debian-Security:13/stable-security [amd64]) []`.
_UPGRADE_LINE = re.compile(r"^Inst (\S+) \[(\S+)\] \((\S+) ([^)]*)\)", re.MULTILINE)


class Apt:
    """Implements `PackageManager`."""

    def __init__(self, clock: Clock, dpkg_info: Path = Path("/var/lib/dpkg/info")) -> None:
        """`dpkg_info` contains each package's file list, which dpkg writes when it unpacks it."""
        self._clock = clock
        self._dpkg_info = dpkg_info

    def upgrades(self) -> tuple[Upgrade, ...]:
        try:
            self._run_apt_get("--error-on=any", "update")
        except HostError as error:
            raise HostError("look for", "updates", error.cause) from error
        upgrades = parse_upgrades(self._simulate_upgrade())
        others = [upgrade.name for upgrade in upgrades if not upgrade.is_security]
        if not others:
            return upgrades
        # A later version, of a point release for example, includes a security update but is not
        # labelled as one.
        sources = security_sources(run("apt-cache", "policy"))
        with_security_fix = packages_upgradable_from(sources, run("apt-cache", "policy", *others))
        return tuple(
            replace(upgrade, is_security=upgrade.is_security or upgrade.name in with_security_fix)
            for upgrade in upgrades
        )

    def kept_back(self) -> tuple[str, ...]:
        _, _, kept = self._simulate_upgrade().partition("have been kept back:\n")
        names = itertools.takewhile(lambda line: line.startswith(" "), kept.splitlines())
        return tuple(" ".join(names).split())

    def newer_versions(self, name: str) -> tuple[str, ...]:
        return parse_newer_versions(run("apt-cache", "policy", name))

    def fetch(self, upgrades: Sequence[Upgrade]) -> None:
        if upgrades:
            self._run_apt_get("--download-only", *_install_arguments(upgrades))

    def install(self, upgrades: Sequence[Upgrade]) -> None:
        with contextlib.suppress(HostError):  # a newer version may fix what cannot be configured
            run("dpkg", *_KEEP_CONFIG_FILES, "--configure", "--pending", timeout_s=TIMEOUT_S)
        if not upgrades:
            return
        try:
            self._run_apt_get(*_install_arguments(upgrades))
        except HostError as error:
            raise HostError("update", "packages", error.cause, f"see {_LOG}") from error

    def install_missing(self, packages: Mapping[str, str]) -> None:
        """Install the packages whose programs are missing; the keys are the programs' names."""
        missing = [package for program, package in packages.items() if not shutil.which(program)]
        if not missing:
            return
        with contextlib.suppress(HostError):  # one of the user's sources may no longer exist
            self._run_apt_get("update")
        try:
            arguments = ("install", "--no-install-recommends", "--no-remove", *missing)
            self._run_apt_get(*arguments, prefix=_UNATTENDED)
        except HostError as error:
            raise HostError("install", " and ".join(missing), error.cause) from error

    def has_new_kernel(self) -> bool:
        return self._is_any_modified_within(
            self._dpkg_info.glob("linux-image-*.list"), self._clock.uptime()
        )

    def was_installed_since(self, names: Sequence[str], since_s: float) -> bool:
        file_lists = [self._dpkg_info / f"{name}.list" for name in names]
        return self._is_any_modified_within(file_lists, self._clock.monotonic() - since_s)

    def _is_any_modified_within(self, file_lists: Iterable[Path], age_s: float) -> bool:
        """Whether any of these files was modified in the last `age_s` seconds."""
        now = self._clock.now()
        for file_list in file_lists:
            with contextlib.suppress(FileNotFoundError):  # the package is not installed
                # A time in the future comes from a wrong clock, and a restart would not clear it.
                if now - age_s < file_list.stat().st_mtime <= now:
                    return True
        return False

    def install_nodeagent(self, file: Path) -> None:
        run("/usr/bin/python3", str(file), "install", timeout_s=TIMEOUT_S)

    def _simulate_upgrade(self) -> str:
        return run(*_APT, "--simulate", "--with-new-pkgs", "upgrade", timeout_s=TIMEOUT_S)

    def _run_apt_get(self, *arguments: str, prefix: Sequence[str] = ()) -> str:
        """Run apt-get, and retry while its locks are held; it waits only for dpkg's lock."""
        for _ in polling.attempts(self._clock, interval_s=RETRY_S, timeout_s=LOCK_TIMEOUT_S):
            try:
                return run(*prefix, *_APT, *arguments, timeout_s=TIMEOUT_S)
            except HostError as error:
                if _LOCK_ERROR not in error.cause:
                    raise
                lock_error = error
        raise lock_error


def _install_arguments(upgrades: Sequence[Upgrade]) -> list[str]:
    packages = [f"{upgrade.name}={upgrade.new}" for upgrade in upgrades]
    return ["install", "--only-upgrade", *packages]


def parse_upgrades(simulated: str) -> tuple[Upgrade, ...]:
    """Parse the output of `apt-get --simulate upgrade`, without packages that are new installs."""
    upgrades = []
    for name, old, new, origins in _UPGRADE_LINE.findall(simulated):
        is_security = "security" in origins.lower()
        upgrades.append(Upgrade(name, old, new, is_security))
    return tuple(upgrades)


def security_sources(policy: str) -> set[str]:
    """Return the sources of security updates in the output of `apt-cache policy`.

    Each source has a line with its name, such as `500 http://… trixie-security/main amd64
    Packages`, and below that a line with its release information.
    """
    sources = re.findall(r"^ *-?\d+ (.+)\n +release (.*)$", policy, re.MULTILINE)
    return {name for name, release in sources if "security" in release.lower()}


def packages_upgradable_from(sources: Collection[str], policy: str) -> set[str]:
    """Return the packages for which one of these sources has a newer version than is installed.

    `policy` is the output of `apt-cache policy` for the packages; see `parse_newer_versions`.
    """
    found = set()
    for package in re.split(r"^(?=\S)", policy, flags=re.MULTILINE):
        newer = package.partition("\n *** ")[0]
        names = re.findall(r"^ {8} *-?\d+ (.+)$", newer, re.MULTILINE)
        if not set(names).isdisjoint(sources):
            found.add(package.partition(":\n")[0])
    return found


def parse_newer_versions(policy: str) -> tuple[str, ...]:
    """Return the versions newer than the installed one in `apt-cache policy` for one package.

    Its table lists the newest version first, asterisks before the installed one, and the sources
    below each version.
    """
    versions: list[str] = []
    for line in policy.splitlines():
        if line.startswith(" *** "):
            return tuple(versions)
        version = re.match(r" {5}(\S+) -?\d+$", line)
        if version is not None:
            versions.append(version[1])
    return ()
