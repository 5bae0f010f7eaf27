"""Decides what a machine updates (packages, Consul, nodeagent), and whether it needs a reboot.

The Engine stays within its major version until the spec selects another, because a major version
can break clients: Docker 29 dropped API versions that many programs used. The same applies to
containerd and runc, which come with the Engine.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodeagent import __version__
from nodeagent.agent.steps import consul_config
from nodeagent.agent.steps.acting_server import MembersState
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.linux.apt_protocol import PackageManager, Upgrade
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Updates
from nodeagent.spec.spec import NodeSpec

#: The packages from Debian, Ubuntu and Docker whose update restarts the Engine.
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
# Docker publishes its security fixes only as ordinary releases, and does not mark them.
_DOCKERS_PACKAGES = ("docker-ce", "docker-ce-cli", "containerd.io")


@frozen_dataclass
class DuePackages:
    """The upgrades to install, and the upgrades that are held back."""

    upgrades: tuple[Upgrade, ...] = ()
    held: tuple[str, ...] = ()  # a message for each of the Engine's packages that is held back


def select_upgrades(updates: Updates, updater: PackageManager) -> DuePackages:
    """Return the available upgrades that the spec allows; raises HostError if a source fails."""
    upgrades = []
    held = []
    for newest in updater.upgrades():
        is_engine_package = newest.name in ENGINE_PACKAGES
        is_security = newest.is_security or newest.name in _DOCKERS_PACKAGES
        is_wanted = is_security and "security" in updates.packages
        if not is_wanted and not (is_engine_package and "engine" in updates.packages):
            continue
        if not is_engine_package or _is_major_version_allowed(updates, newest):
            upgrades.append(newest)
            continue
        version = without_epoch(newest.new)
        held.append(f"{newest.name} {version} is a new major version (allow it in updates.engine)")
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
    """Whether an upgrade keeps the major version, or does not exceed the one in the spec."""
    if updates.engine is None:
        return major(upgrade.new) == major(upgrade.old)
    is_engine_itself = upgrade.name.startswith("docker")
    return not is_engine_itself or major(upgrade.new) <= updates.engine


def major(version: str) -> int:
    """Return 28 for Docker's `5:28.5.2-1~debian.13~trixie`; 0 for a version without a number."""
    return next(iter(version_numbers(without_epoch(version))), 0)


def without_epoch(version: str) -> str:
    """Return a Debian version without its epoch, such as `5:` (deb-version(7))."""
    return version.rpartition(":")[2]


def choose_release(spec: NodeSpec, cluster: MembersState, chosen: str) -> str:
    """Return the newest nodeagent that any server offers to all nodes, as `VERSION SHA256`.

    Only servers can write the keys that are read here, because whoever chooses the release can run
    code on all machines. Two builds of the same version cannot be ordered, so the build that was
    already `chosen` is kept as long as a server has it. That way all nodes install the same build.
    """
    keys = KvKeys(spec.key_prefix)
    releases = [cluster.entry(keys.release(node)).value for node in cluster.voters]
    if chosen in releases:
        releases.insert(0, chosen)  # `max` returns the first of equal items
    return max(releases, key=numbers_of_release, default="")


def numbers_of_release(release: str) -> tuple[int, ...]:
    """Return the version numbers of a release given as `VERSION SHA256`, for comparison."""
    return version_numbers(release.partition(" ")[0])


@frozen_dataclass
class DueUpdates:
    """The updates that are available for this machine and enabled in its spec."""

    packages: tuple[Upgrade, ...] = ()
    held: tuple[str, ...] = ()
    restarts_engine: bool = False  # it still runs binaries that an earlier update has replaced
    consul: str = ""  # the image, if its tag now points to a newer image
    nodeagent: str = ""  # the newest release, as `VERSION SHA256`, if it is newer than this one

    def descriptions(self) -> Iterator[str]:
        """Yield one line for each update, as the node reports and logs it."""
        yield from map(str, self.packages)
        if self.restarts_engine:
            yield "restart of the updated Engine"
        if self.consul:
            yield self.consul
        if self.nodeagent:
            yield f"nodeagent {__version__} to {self.nodeagent.partition(' ')[0]}"


def is_engine_outdated(host: Host, updater: PackageManager) -> bool:
    """Whether the Engine was started before one of its packages was installed.

    Debian's package leaves the restart to the owner. The Engine's version cannot be used, because
    it shows neither a distribution's patch nor a newer containerd or runc.
    """
    engine = host.systemd.unit(paths.ENGINE_UNIT)
    return updater.was_installed_since(ENGINE_PACKAGES, engine.started_at_s)


def newer_consul(spec: NodeSpec, host: Host) -> str:
    """Return Consul's image if its registry has a newer one; "" if not, or for an archive."""
    consul = spec.consul
    if consul.runtime == "binary" or consul.archive:
        return ""
    if consul.runtime == "unit":
        binary_source = host.files.read(paths.CONSUL_BINARY_SOURCE) or ""
        own_id = binary_source.partition(" ")[2]
        return consul.image if host.images.id(consul.image) != own_id else ""
    engine = host.system_engine
    engine.pull_image(consul.image, lambda: None)
    return consul.image if engine.has_outdated_image(consul_config.CONTAINER) else ""


def boot_needing_reboot(host: Host, updater: PackageManager) -> str:
    """Return the current boot id if the machine needs a reboot, and otherwise "".

    Some packages request a reboot. Debian's kernels do so only if unattended-upgrades is installed.
    """
    is_requested = host.files.exists(paths.REBOOT_REQUIRED)
    if not is_requested and not updater.has_new_kernel():
        return ""
    return (host.files.read(paths.BOOT_ID) or "").strip()
