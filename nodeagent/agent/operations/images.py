"""Prepares a machine to become an image from which nodes are cloned.

`bake` installs what every node of a cluster needs, so that a clone's first boot downloads nothing
and restarts nothing. `seal` then removes everything that is specific to this machine, such as its
keys and ids, and `verify-image` lists any of it that remains.

`seal` and `verify-image` share one table, `_not_to_be_cloned`. Every new file that nodeagent writes
on nodes has to be added there, unless it is safe to clone.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

from nodeagent.agent.boot import QUARANTINE_DIRECTORY_NAME
from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.changes import DaemonReload, RemoveTree, StopUnit, WriteFile
from nodeagent.agent.converge.cycle import Apply, apply_change, run_cycle
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, done
from nodeagent.agent.operations import reset
from nodeagent.agent.steps import (
    consul,
    consul_binary,
    engine,
    engine_state,
    identity,
    kernel,
    swarm_mode,
)
from nodeagent.agent.steps.consul_config import ConsulState
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.docker.dockerd import NETWORK_DB
from nodeagent.machine.protocols import Host
from nodeagent.shared import baked_settings
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import NodeSpec, for_role

# -- Baking

log = logging.getLogger(__name__)

BAKE_TIMEOUT_S = 300.0  # how long `bake` retries failures and waits for the Engines
RETRY_S = 0.5


def bake(cluster: Cluster, host: Host, apply: Apply = apply_change) -> None:
    """Install on this machine what the cluster's nodes have in common.

    That is Consul's image or binary, the Engine's options, and the kernel's command line. For a
    classic Swarm it includes the Swarm's image, but not its Engine options, which are specific to
    each node.

    Raises RefusedError when an operator must act, and HostError after `BAKE_TIMEOUT_S`.
    """
    written = for_role(cluster, "worker")  # a spec needs a role, and a cluster file has none
    # An image has no address of its own.
    resolved = NodeSpec(consul_binary.resolve_runtime(written, host))
    mode = swarm_mode.decide(resolved, host)
    steps: tuple[AnyStep, ...] = _BAKE_STEPS
    if mode.is_classic:
        steps = (*_BAKE_STEPS, _CLASSIC_SWARM_STEP)
    node = replace(
        resolved,
        address=_any_address(host),
        swarm=replace(cluster.swarm, mode="native"),  # its options are the same on all nodes
        kernel=replace(cluster.kernel, reboot="never"),  # the clones' first boot is the reboot
    )

    for _ in polling.attempts(host.clock, interval_s=RETRY_S, timeout_s=BAKE_TIMEOUT_S):
        cycle = run_cycle(node, host, steps, lambda _result: None, apply)
        if cycle.is_ready:
            break
        if cycle.is_blocked:
            raise RefusedError(cycle.message)
    else:
        raise HostError("bake", "this machine", cycle.message)
    if node.consul.runtime != "unit":  # with a unit, clones serve the archive to new machines
        apply(RemoveTree(paths.IMAGES), host)  # the archives have been loaded or unpacked
    drop_in = consul_binary.drop_in_change(node, host)
    if drop_in is not None:
        apply(drop_in, host)
        apply(DaemonReload(), host)
    record = baked_settings.dump(cluster)
    if host.files.read(paths.BAKED) != record:
        apply(WriteFile(paths.BAKED, record, 0o600), host)


def _any_address(host: Host) -> str:
    """Return any address of this machine, because the steps require one."""
    for interface in host.network.interfaces():
        address = interface.address.partition("/")[0]
        if not address.startswith("127."):
            return address
    raise RefusedError(
        "this machine has only a loopback IPv4 address: connect it to a network first"
    )


def _diff_consul_program(spec: NodeSpec, state: ConsulState) -> Plan:
    # Load the image into the System Engine only if Consul is going to run there.
    unfinished = consul_binary.install_image_or_binary(
        spec, replace(state, stays_in_system_engine=True)
    )
    return unfinished or done("Consul can be started")


def _diff_classic_swarm_image(spec: NodeSpec, state: classic_swarm.MembershipState) -> Plan:
    unfinished = classic_swarm.ensure_containers(spec, state, ())
    return unfinished or done("a classic Swarm can be started")


# A node's steps, as far as they can run without a cluster.
_BAKE_STEPS = (
    replace(kernel.STEP, requires=()),
    Step("consul", requires=(), observe=consul.observe, diff=_diff_consul_program),
    replace(engine.STEP, requires=()),
)
_CLASSIC_SWARM_STEP = Step(
    "swarm", requires=(), observe=classic_swarm.observe_image, diff=_diff_classic_swarm_image
)


# -- Sealing and verifying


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

    The last component of a path may be a pattern. `data_root` is the data root of the user's
    Engine.

    Sources for the files of other programs: https://systemd.io/BUILDING_IMAGES/, `cloud-init
    clean`, and DigitalOcean's clean-up script for vendors (marketplace-partners,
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
        "clones would contain the cluster's applications": (
            paths.IMAGE_STORE,
            paths.RELEASE_DIRECTORIES,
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
        "clones would have this node's Consul id, which must be unique": (
            paths.CONSUL_CONFIG.parent,
            paths.CONSUL_DATA,
            paths.CONSUL_TOKENS,
            paths.VOTER_NAMES,
            paths.SYSTEM_CONTAINERS / "*",
        ),
        "a Swarm identifies its Engines by it, and could not tell clones apart": (
            data_root / "swarm/*",
            data_root / "engine-id",
            paths.SYSTEM_CONTAINERS.parent / "engine-id",
            data_root / NETWORK_DB,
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
            paths.SELF_TEST,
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
    """A file or directory that must not be in an image, and the change that removes it."""

    path: Path
    reason: str  # what would happen to the clones

    def __str__(self) -> str:
        return f"remove {self.path}: {self.reason}"

    def apply(self, host: Host) -> None:
        if self.path == paths.MACHINE_ID:
            # Emptied, not removed: without the file, systemd treats the next boot as the first, and
            # enables all units again (machine-id(5)).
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
    """Yield the files on this machine that must not be in an image."""
    homes = [Path("/root")]
    for user in host.files.names(Path("/home")):
        homes.append(Path("/home") / user)
    data_root = swarm_mode.data_root(host)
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
    """Whether a listed file may stay, because it is harmless or contains the owner's networks."""
    if path == paths.MACHINE_ID:
        machine_id = host.files.read(path) or ""
        return not identity.is_machine_id(machine_id.strip())
    if path.name == NETWORK_DB.name:
        depth = len(NETWORK_DB.parts)
        data_root = path.parents[depth - 1]
        networks = host.engine_program.networks(str(data_root))
        return not engine_state.BUILTIN_NETWORKS.issuperset(networks)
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

    An interrupted run can be repeated. Without `force`, raises RefusedError if a cluster member or
    the last copy of a key would be lost.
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
    print("sealed: power it off and make the image; if it boots before that, seal it again")


def _refuse_losses(host: Host) -> None:
    """Raise RefusedError if sealing would destroy something that may still be needed."""
    losses = [*reset.losses(host)]
    if not host.files.exists(paths.IDENTITY):  # else `nodeagent leave` leaves the Swarm, too
        swarm_state = swarm_mode.data_root(host) / swarm_mode.SWARM_STATE
        if host.files.exists(swarm_state):
            losses.append("this Engine is still in a Swarm: docker swarm leave")
    if losses:
        reasons = "; ".join(losses)
        raise RefusedError(f"{reasons}; or, if nobody needs any of it:", "nodeagent seal --force")


def verify(host: Host, root: Path | None, *, is_json: bool) -> Exit:
    """Return 0 if the image is safe to clone, and 3 if something must be removed first.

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
