"""Removes from a machine what its clones must not have, before it becomes an image.

`seal` removes everything that is specific to this machine, such as its keys and ids, and
`verify-image` lists whatever of that remains. The two share one table, `_not_to_be_cloned`. Every
new file that the program writes on nodes has to be added there, unless clones may have it.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path

from nodeagent.agent.boot.set_cloned_state_aside import QUARANTINE_DIRECTORY_NAME
from nodeagent.agent.converge.changes import StopUnit
from nodeagent.agent.converge.cycle import Apply, apply_change
from nodeagent.agent.operations import reset
from nodeagent.agent.steps.engine import reset_network_database
from nodeagent.agent.steps.node import identity
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host

log = logging.getLogger(__name__)


# The units that would recreate what `seal` removes. The agent is the first to be stopped, as it
# would start the others.
_UNITS_TO_STOP = (
    paths.AGENT_UNIT,
    paths.ENGINE_SOCKET_UNIT,
    paths.ENGINE_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.CONSUL_UNIT,
    "syslog.socket",
    "rsyslog.service",
    "systemd-random-seed.service",  # writes its file when it stops: now, and not at the shutdown
)


def _not_to_be_cloned(data_root: Path, homes: Iterable[Path]) -> Mapping[str, tuple[Path, ...]]:
    """Return the files that must not be in an image, keyed by the reason.

    The last part of a path may be a pattern. `data_root` is that of the user's Engine.

    Sources for the files of other programs: https://systemd.io/BUILDING_IMAGES/, `cloud-init
    clean`, and what DigitalOcean has its vendors remove (marketplace-partners,
    scripts/90-cleanup.sh).
    """
    ssh = Path("/etc/ssh")
    cloud = Path("/var/lib/cloud")
    logs = Path("/var/log")
    return {
        "clones would come up with the cluster's keys": (
            paths.SECRETS,
            paths.ORIGINALS / f"{paths.SECRETS.name}.*",
            paths.NODE_TOKEN,
            paths.ENGINE_REQUEST,
            paths.ENGINE_SIGNED,
            paths.ENGINE_TLS,
            paths.ENGINE_ENVIRONMENT,
            paths.RECOVERY_COPIES,
            paths.BACKUPS,
            paths.BACKUP_WORK,
            paths.VOLUMES,
            paths.WIREGUARD_KEYS,
            paths.RESTORE_FILES,
            Path(paths.USER_DATA_FILES),
        ),
        "clones would claim to be this node": (
            paths.SPEC,
            paths.ORIGINALS / f"{paths.SPEC.name}.*",
            paths.PUSH,
            paths.IDENTITY,
            paths.DISKS,
            paths.WIREGUARD,
            paths.QUARANTINE,
            paths.SWARM_MODE,
            paths.KERNEL_REBOOT,
            paths.UPDATES,
            paths.UPDATE_SLOT,
            paths.UPDATE_REQUESTED,
            paths.ADOPTED,
            paths.DRAINED_AT_SHUTDOWN,
            paths.TRAITS_PUBLISHED,
            paths.PAUSED,
            paths.RESTORING,
            paths.BACKUP_STATE,
            paths.DNS_ENVIRONMENT,
            paths.OWN_MTU,
            paths.CLUSTER_MTU,
            paths.METRICS,
            paths.CLOUD_INIT_SCRIPT,
        ),
        "Consul admits one node per id, and a clone's would stop this one's": (
            paths.CONSUL_CONFIG.parent,
            paths.CONSUL_DATA,
            paths.CONSUL_TOKENS,
            paths.VOTER_NAMES,
            paths.SYSTEM_CONTAINERS / "*",
        ),
        "a Swarm identifies its Engines by it, and would take two for one": (
            data_root / "swarm/*",
            data_root / "engine-id",
            paths.SYSTEM_CONTAINERS.parent / "engine-id",
            data_root / reset_network_database.DB_FILE,
            paths.ENGINE_KEY,
            data_root / QUARANTINE_DIRECTORY_NAME,
            paths.ENGINE_KEY.parent / QUARANTINE_DIRECTORY_NAME,
            paths.SPEC.parent / QUARANTINE_DIRECTORY_NAME,
        ),
        "cloud-init would take a clone for this machine, and skip its user-data": (
            cloud / "instance",
            cloud / "instances/*",
            cloud / "data/*",
            cloud / "sem/*",
        ),
        "whoever has one clone's key could impersonate all others": (ssh / "ssh_host_*",),
        "whoever can log in here could log in on all clones": tuple(
            home / ".ssh/authorized_keys" for home in homes
        ),
        "it is about this machine, not about its clones": (
            paths.TIMELINE,
            paths.SNAPSHOTS,
            paths.REVERTED_FILES,
            logs / "journal/*",
            logs / "*.log",
            logs / "*.log.*",
            logs / "syslog*",
            logs / "messages*",
        ),
        "clones would start with the same random numbers": (
            Path("/var/lib/systemd/random-seed"),
            Path("/var/lib/systemd/credential.secret"),
        ),
        "clones would share one DHCP lease, and be one machine to systemd": (
            Path("/var/lib/dbus/machine-id"),
            paths.MACHINE_ID,
        ),
    }


@frozen_dataclass
class Leftover:
    """Something that must not be in an image, and the change that removes it."""

    path: Path
    reason: str  # what would happen to the clones

    def __str__(self) -> str:
        return f"remove {self.path}: {self.reason}"

    def apply(self, host: Host) -> None:
        if self.path == paths.MACHINE_ID:
            # Emptied, not removed: without the file, systemd takes the next boot for the machine's
            # very first and enables all units anew (machine-id(5)).
            host.files.write(self.path, "", 0o444)
        else:
            host.files.remove_tree(self.path)

    def fix(self, root: Path | None) -> str:
        """Return the command that removes it.

        `root` is where the image is mounted, or None if this machine is to become one.
        """
        if root is None:
            return "sudo nodeagent seal"
        command = "truncate -s 0" if self.path == paths.MACHINE_ID else "rm -rf"
        return f"{command} {root}{self.path}"


def leftovers(host: Host) -> Iterator[Leftover]:
    """Find what must not be in an image and is on this machine."""
    homes = [Path("/root")]
    for user in host.files.names(Path("/home")):
        homes.append(Path("/home") / user)
    data_root = native_or_classic.data_root(host)
    patterns_by_reason = _not_to_be_cloned(data_root, homes)
    for reason, patterns in patterns_by_reason.items():
        for pattern in patterns:
            for path in _matching_paths(pattern, host):
                if not _may_stay(path, host):
                    yield Leftover(path, reason)


def _matching_paths(pattern: Path, host: Host) -> Iterator[Path]:
    """Yield the existing paths that match; only the last part may be a pattern."""
    for name in host.files.names(pattern.parent):
        if fnmatch(name, pattern.name):
            yield pattern.with_name(name)


def _may_stay(path: Path, host: Host) -> bool:
    """Whether a file of the table is harmless here, or holds what its owner would lose."""
    if path == paths.MACHINE_ID:
        machine_id = host.files.read(path) or ""
        return not identity.is_machine_id(machine_id.strip())
    if path.name == reset_network_database.DB_FILE.name:
        depth = len(reset_network_database.DB_FILE.parts)
        data_root = path.parents[depth - 1]
        networks = host.engine_program.networks(str(data_root))
        return not reset_network_database.BUILTIN_NETWORKS.issuperset(networks)
    return False


@frozen_dataclass
class RunBestEffort:
    """Run an optional clean-up command; a failure is only logged, as the image is still usable."""

    command: str

    def __str__(self) -> str:
        return f"run {self.command}"

    def apply(self, host: Host) -> None:
        try:
            host.systemd.execute(*self.command.split())
        except HostError as error:
            log.warning("%s", error)


def seal(host: Host, *, force: bool = False, apply: Apply = apply_change) -> None:
    """Remove what must not be in an image, and keep what `bake` has prepared.

    After a kill, a second run continues. Unless `force`, it raises RefusedError when a member of a
    cluster or the last copy of a key would be lost.
    """
    if not force:
        _refuse_losses(host)
    for name in _UNITS_TO_STOP:
        unit = host.systemd.unit(name)
        if unit.active not in ("inactive", "failed", ""):
            stop = StopUnit(name, "this machine becomes an image")
            apply(stop, host)
        if name == paths.AGENT_UNIT and host.files.names(paths.SYSTEM_CONTAINERS):
            # While the Engines still run: the processes of our containers outlive them.
            for change in reset.engine_cleanup_changes(host):
                apply(change, host)
    # Otherwise journald would recreate its files.
    apply(RunBestEffort("journalctl --relinquish-var"), host)
    for leftover in leftovers(host):
        apply(leftover, host)
    apply(RunBestEffort("sync"), host)  # or fstrim would miss the blocks that were just freed
    apply(RunBestEffort("systemctl start fstrim.service"), host)  # does nothing in a container
    print("sealed: power it off and make the image; if it boots before, seal it again")


def _refuse_losses(host: Host) -> None:
    """Raise RefusedError when something would be lost that somebody may need."""
    losses = [*reset.losses(host)]
    if not host.files.exists(paths.IDENTITY):  # else `nodeagent leave` leaves the Swarm, too
        swarm_state = native_or_classic.data_root(host) / native_or_classic.SWARM_STATE
        if host.files.exists(swarm_state):
            losses.append("this Engine is in a Swarm, which would count on it: docker swarm leave")
    if losses:
        reasons = "; ".join(losses)
        raise RefusedError(f"{reasons}; or, if nobody needs any of it: nodeagent seal --force")


def verify(host: Host, root: Path | None, *, is_json: bool) -> Exit:
    """Return 0 when the image is fit to be cloned, and 3 when something must be removed first.

    An image that is mounted at `root` is only read: none of its programs is run.
    """
    if root is not None:
        host.files.chroot(root)
    if not host.files.names(Path("/etc")):
        raise UsageError(f"{root} has no /etc: mount the image's root file system there")
    found = [
        {"path": str(leftover.path), "why": leftover.reason, "fix": leftover.fix(root)}
        for leftover in leftovers(host)
    ]
    if is_json:
        print(json.dumps({"schema_version": 1, "leftovers": found}, indent=2))
    else:
        for leftover in found:
            print(f"{leftover['path']}: {leftover['why']} ({leftover['fix']})")
        count = len(found)
        print(f"{count} things must not be cloned" if count else "fit to be cloned")
    return Exit.BLOCKED if found else Exit.OK
