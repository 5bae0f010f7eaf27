"""The packages of Debian and Ubuntu, by apt-get(8)."""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.errors import HostError
from nodeagent.machine.adapters.subprocesses import run
from nodeagent.machine.package_manager import Upgrade
from nodeagent.machine.protocols import Clock

# nodeagent-update.service ends after an hour, whatever it does. It also sets the variables that
# keep these programs from asking questions.
TIMEOUT_S = 3600
WORK_S = 600  # for which others may be at work on the packages, as apt-daily.service is each day
AGAIN_S = 5.0
_IS_LOCKED = "Could not get lock"
_KEEP_FILES = ("--force-confdef", "--force-confold")  # dpkg(1)
_APT = (
    *("apt-get", "--quiet", "--yes", f"--option=DPkg::Lock::Timeout={WORK_S}"),
    *(f"--option=Dpkg::Options::={option}" for option in _KEEP_FILES),
)
_LOG = "/var/log/apt/term.log"  # what the packages' own scripts have printed
#: Such as `Inst libc6 [2.41-12] (2.41-12+deb13u1 Debian-Security:13/stable-security [amd64]) []`.
_LINE = re.compile(r"^Inst (\S+) \[(\S+)\] \((\S+) ([^)]*)\)", re.MULTILINE)


class Apt:
    """Fulfils `Updater`."""

    def __init__(self, clock: Clock, records: Path = Path("/var/lib/dpkg/info")) -> None:
        """`records` has a list of each package's files, which dpkg writes when it unpacks one."""
        self._clock = clock
        self._records = records

    def upgrades(self) -> tuple[Upgrade, ...]:
        try:
            self._run("--error-on=any", "update")
        except HostError as error:
            raise HostError("look for", "updates", error.cause) from error
        upgrades = parse(self._simulated())
        others = [upgrade.name for upgrade in upgrades if not upgrade.is_security]
        if not others:
            return upgrades
        # A later version, of a point release say, has the security update in it, but not its name.
        sources = security_sources(run("apt-cache", "policy"))
        mended = with_newer_from(sources, run("apt-cache", "policy", *others))
        return tuple(
            replace(upgrade, is_security=upgrade.is_security or upgrade.name in mended)
            for upgrade in upgrades
        )

    def kept_back(self) -> tuple[str, ...]:
        _, _, kept = self._simulated().partition("have been kept back:\n")
        names = itertools.takewhile(lambda line: line.startswith(" "), kept.splitlines())
        return tuple(" ".join(names).split())

    def newer_versions(self, name: str) -> tuple[str, ...]:
        return parse_versions(run("apt-cache", "policy", name))

    def fetch(self, upgrades: Sequence[Upgrade]) -> None:
        if upgrades:
            self._run("--download-only", *_install(upgrades))

    def install(self, upgrades: Sequence[Upgrade]) -> None:
        with contextlib.suppress(HostError):  # a newer version may mend what cannot be configured
            run("dpkg", *_KEEP_FILES, "--configure", "--pending", timeout_s=TIMEOUT_S)
        if not upgrades:
            return
        try:
            self._run(*_install(upgrades))
        except HostError as error:
            raise HostError("update", "packages", error.cause, f"see {_LOG}") from error

    def has_new_kernel(self) -> bool:
        return self._is_any_younger(self._records.glob("linux-image-*.list"), self._clock.uptime())

    def was_installed_since(self, names: Sequence[str], since_s: float) -> bool:
        records = [self._records / f"{name}.list" for name in names]
        return self._is_any_younger(records, self._clock.monotonic() - since_s)

    def _is_any_younger(self, records: Iterable[Path], age_s: float) -> bool:
        now = self._clock.now()
        for record in records:
            with contextlib.suppress(FileNotFoundError):  # the package is not installed
                # One from the future is of a clock that was wrong, and no restart would end that.
                if now - age_s < record.stat().st_mtime <= now:
                    return True
        return False

    def install_nodeagent(self, file: Path) -> None:
        run("/usr/bin/python3", str(file), "install", timeout_s=TIMEOUT_S)

    def _simulated(self) -> str:
        return run(*_APT, "--simulate", "--with-new-pkgs", "upgrade", timeout_s=TIMEOUT_S)

    def _run(self, *words: str) -> str:
        """Run apt-get, once nobody else is at work; by itself it waits for dpkg's lock alone."""
        latest = self._clock.monotonic() + WORK_S
        while True:
            try:
                return run(*_APT, *words, timeout_s=TIMEOUT_S)
            except HostError as error:
                if _IS_LOCKED not in error.cause or self._clock.monotonic() >= latest:
                    raise
            self._clock.wait(AGAIN_S)


def _install(upgrades: Sequence[Upgrade]) -> list[str]:
    packages = [f"{upgrade.name}={upgrade.new}" for upgrade in upgrades]
    return ["install", "--only-upgrade", *packages]


def parse(simulated: str) -> tuple[Upgrade, ...]:
    """Read what `apt-get --simulate upgrade` printed; packages that are new here are left out."""
    upgrades = []
    for name, old, new, origins in _LINE.findall(simulated):
        is_security = "security" in origins.lower()
        upgrades.append(Upgrade(name, old, new, is_security))
    return tuple(upgrades)


def security_sources(policy: str) -> set[str]:
    """Read which sources have security updates in what `apt-cache policy` printed of them all.

    Each has a line with its name, such as `500 http://… trixie-security/main amd64 Packages`, and
    one with what it says of itself below that.
    """
    sources = re.findall(r"^ *-?\d+ (.+)\n +release (.*)$", policy, re.MULTILINE)
    return {name for name, release in sources if "security" in release.lower()}


def with_newer_from(sources: Collection[str], policy: str) -> set[str]:
    """Return the packages of which one of these sources has a newer version than the installed.

    `policy` is what `apt-cache policy` printed of them; see `parse_versions`.
    """
    found = set()
    for package in re.split(r"^(?=\S)", policy, flags=re.MULTILINE):
        newer = package.partition("\n *** ")[0]
        names = re.findall(r"^ {8} *-?\d+ (.+)$", newer, re.MULTILINE)
        if not set(names).isdisjoint(sources):
            found.add(package.partition(":\n")[0])
    return found


def parse_versions(policy: str) -> tuple[str, ...]:
    """Read what `apt-cache policy` printed of one package.

    Its table has the newest version first, stars before the installed one, and the sources below
    each.
    """
    versions: list[str] = []
    for line in policy.splitlines():
        if line.startswith(" *** "):
            return tuple(versions)
        version = re.match(r" {5}(\S+) -?\d+$", line)
        if version is not None:
            versions.append(version[1])
    return ()
