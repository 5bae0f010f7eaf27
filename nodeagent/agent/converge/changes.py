"""The changes that a plan can ask for on this machine: files, units, images and containers.

A change is a record. `str(change)` is the message that `plan`, the log and the timeline show, so it
is one short line without secrets. `apply` makes the change, and raises HostError when something
outside the program fails.

The agent can be killed before, after and between any two changes. So no change relies on another
change of the same plan, and each is idempotent. Changes to Consul's data and to the Swarm are in
`cluster_changes.py`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.machine.model import Container, Op
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host

log = logging.getLogger(__name__)

KEEP_MODE = None  # for WriteFile: keep the replaced file's owner and mode; 644 for a new file


class Change(Protocol):
    """A single change to this node or, through Consul, to the cluster's shared state.

    A class that touches only files or Consul declares `leaves_daemons_alone = True`. The observed
    state of units, addresses and the Engine then stays valid, and is not queried again.
    """

    def apply(self, host: Host) -> None:
        """Make the change and return when it is complete; raises HostError if it fails."""


def leaves_daemons_alone(change: Change) -> bool:
    return getattr(change, "leaves_daemons_alone", False)


def leaves_consul_alone(change: Change) -> bool:
    """Whether a change only writes or removes a file on which no answer of Consul depends."""
    return isinstance(change, (WriteFile, RemoveFile)) and change.path != paths.CONSUL_TOKENS


def is_marker(change: Change) -> bool:
    """Whether a change only writes or removes a marker file, which nothing but the agent reads."""
    return isinstance(change, (WriteFile, RemoveFile)) and paths.is_marker(change.path)


def changed_path(change: Change) -> str:
    """Return the path of the file or the unit file that a change concerns; "" for neither."""
    unit = getattr(change, "unit", "")
    return str(paths.UNITS / unit if unit else getattr(change, "path", ""))


# -- Files


@frozen_dataclass
class WriteFile:
    """Replace a file atomically: after a kill it has either the old or the new content."""

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path
    text: str = field(repr=False)  # it may contain text that must not be logged
    mode: int | None  # or KEEP_MODE

    def __str__(self) -> str:
        return f"write {self.path}"

    def apply(self, host: Host) -> None:
        host.files.write(self.path, self.text, self.mode)


@frozen_dataclass
class WriteSecret:
    """Write a file with keys or tokens, which only root can read."""

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path
    text: Secret

    def __str__(self) -> str:
        return f"write {self.path}"

    def apply(self, host: Host) -> None:
        host.files.write(self.path, self.text.reveal(), 0o600)


@frozen_dataclass
class RemoveFile:
    """Remove a file or a link, if it exists."""

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path

    def __str__(self) -> str:
        return f"remove {self.path}"

    def apply(self, host: Host) -> None:
        host.files.remove(self.path)


@frozen_dataclass
class RemoveTree:
    """Remove a file, or a directory with all its contents."""

    path: Path

    def __str__(self) -> str:
        return f"remove {self.path} and what is in it"

    def apply(self, host: Host) -> None:
        host.files.remove_tree(self.path)


@frozen_dataclass
class MoveFile:
    """Move an unused file or directory aside, so that it can still be recovered.

    `target` must not exist yet, and has to be on the same file system.
    """

    path: Path
    target: Path

    def __str__(self) -> str:
        return f"move {self.path} to {self.target}"

    def apply(self, host: Host) -> None:
        host.files.move(self.path, self.target)


@frozen_dataclass
class Link:
    """Make `path` a symbolic link, in place of any file or other link."""

    path: Path
    target: Path

    def __str__(self) -> str:
        return f"link {self.path} to {self.target}"

    def apply(self, host: Host) -> None:
        host.files.link(self.path, self.target)


@frozen_dataclass
class RenameOutsideSandbox:
    """Rename a file that the agent's sandbox does not allow it to write.

    The unit has `ProtectSystem=strict`, so the service manager runs `mv` outside of it.
    """

    path: Path
    target: Path
    reason: str

    def __str__(self) -> str:
        return f"rename {self.path.name} to {self.target.name}: {self.reason}"

    def apply(self, host: Host) -> None:
        move = ("mv", "-f", str(self.path), str(self.target))
        host.systemd.execute(*subprocesses.systemd_run_command(*move, options=("--wait",)))


# -- Downloads


@frozen_dataclass
class Fetch:
    """Download or copy a file to `path`, which is created only if the SHA-256 is right."""

    location: str
    path: Path
    sha256: str

    def __str__(self) -> str:
        return redact(f"fetch {self.location}")  # the URL may be signed

    def apply(self, host: Host) -> None:
        host.web.fetch(self.location, self.path, self.sha256, watchdog_feeder(host))


@frozen_dataclass
class FetchFromServers:
    """Fetch an image archive from the first server that has it, or else pull the image."""

    servers: tuple[str, ...]  # names or addresses
    path: Path  # where the archive is kept
    sha256: str  # of the archive
    image: str
    pull: Change

    def __str__(self) -> str:
        return f"get image {self.image} from a server that has it, or pull it"

    def apply(self, host: Host) -> None:
        on_progress = watchdog_feeder(host)
        try:
            fetch_from_servers(host, self.servers, self.sha256, self.path, on_progress)
        except HostError:
            self.pull.apply(host)


def fetch_from_servers(
    host: Host, servers: Collection[str], sha256: str, path: Path, on_progress: Callable[[], None]
) -> None:
    """Download a file from the first server that has it; raises HostError if none has.

    `on_progress` is called repeatedly while data is arriving.
    """
    failure = HostError("fetch", sha256, "`join` names no server")
    for server in servers:
        location = f"http://{server}:{port_numbers.FILES_PORT}/{sha256}"
        try:
            host.web.fetch(location, path, sha256, on_progress)
            return
        except HostError as error:
            failure = error
    raise failure


@frozen_dataclass
class UnpackProgram:
    """Install a program at `path` with mode 755, from a single-file .zip or a plain file."""

    archive: Path
    path: Path

    def __str__(self) -> str:
        return f"put the program of {self.archive} at {self.path}"

    def apply(self, host: Host) -> None:
        host.files.unpack_program(self.archive, self.path)


# -- Connections


@frozen_dataclass
class CutConnections:
    """Reset another machine's connections to a port of this one, so that it connects again."""

    address: str
    port: int
    reason: str

    def __str__(self) -> str:
        return f"have {self.address} connect to port {self.port} again: {self.reason}"

    def apply(self, host: Host) -> None:
        host.network.kill_connections(self.address, self.port)


# -- Units


@frozen_dataclass
class StartUnit:
    """Start a unit, and wait until it has started or failed."""

    unit: str

    def __str__(self) -> str:
        return f"start {self.unit}"

    def apply(self, host: Host) -> None:
        host.systemd.start(self.unit)


@frozen_dataclass
class StartUnitNoBlock:
    """Start a unit without waiting for it, like `systemctl start --no-block`."""

    unit: str
    reason: str

    def __str__(self) -> str:
        return f"start {self.unit}: {self.reason}"

    def apply(self, host: Host) -> None:
        host.systemd.start_no_block(self.unit)


@frozen_dataclass
class StartTransientUnit:
    """Start a command outside the agent's sandbox, in a transient unit.

    The unit is stopped before the agent is, because whoever stops the agent may remove its files
    next.
    """

    unit: str
    purpose: str  # completes "it is to …"
    command: tuple[str, ...]
    properties: tuple[str, ...] = ()  # of the unit, as NAME=VALUE
    options: tuple[str, ...] = ()  # of systemd-run

    def __str__(self) -> str:
        return self.purpose

    def apply(self, host: Host) -> None:
        properties = [f"PartOf={paths.AGENT_UNIT}", f"After={paths.AGENT_UNIT}", *self.properties]
        options = [f"--unit={self.unit}", f"--description=nodeagent: {self.purpose}"]
        command = subprocesses.systemd_run_command(
            *self.command, options=[*options, *self.options], properties=properties
        )
        host.systemd.execute(*command)


@frozen_dataclass
class StopUnit:
    """Stop a unit; if it is enabled, it starts again at the next boot."""

    unit: str
    reason: str

    def __str__(self) -> str:
        return f"stop {self.unit}: {self.reason}"

    def apply(self, host: Host) -> None:
        host.systemd.stop(self.unit)


@frozen_dataclass
class RestartUnit:
    """Restart a unit; with `session`, only while this node still holds the cluster's lock.

    With that lock the members of a Swarm restart one at a time, so that their Engines are not all
    down at once.
    """

    unit: str
    reason: str
    session: str = ""  # the lock's session in Consul; "": no lock is needed

    def __str__(self) -> str:
        return f"restart {self.unit}: {self.reason}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        host.systemd.restart(self.unit)


@frozen_dataclass
class ReloadUnit:
    """Make a unit's process reload its own configuration; see DaemonReload for unit files."""

    unit: str
    reason: str

    def __str__(self) -> str:
        return f"reload {self.unit}: {self.reason}"

    def apply(self, host: Host) -> None:
        host.systemd.reload_unit(self.unit)


@frozen_dataclass
class EnableUnit:
    """Enable a unit, so that it starts at each boot; it is not started now."""

    unit: str

    def __str__(self) -> str:
        return f"enable {self.unit}"

    def apply(self, host: Host) -> None:
        host.systemd.enable(self.unit)


@frozen_dataclass
class DisableUnit:
    """Stop and disable a unit."""

    unit: str

    def __str__(self) -> str:
        return f"stop and disable {self.unit}"

    def apply(self, host: Host) -> None:
        host.systemd.disable(self.unit)


@frozen_dataclass
class DaemonReload:
    """`systemctl daemon-reload`: needed after a unit file or a drop-in was written or removed."""

    def __str__(self) -> str:
        return "have systemd read its units again"

    def apply(self, host: Host) -> None:
        host.systemd.daemon_reload()


@frozen_dataclass
class Reboot:
    """Request a reboot and return at once; `session` has the same meaning as in RestartUnit."""

    marker: Path  # below /run: it shows, until the reboot, that one was requested
    reason: str
    session: str = ""  # the lock's session in Consul; "": no lock is needed

    def __str__(self) -> str:
        return f"reboot this machine: {self.reason}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        host.systemd.reboot()
        host.files.write(self.marker, "", 0o600)


# -- Images and containers


@frozen_dataclass
class LoadImage:
    """Load an image from an archive; raises HostError if the archive contains a different image."""

    archive: Path
    image: str

    def __str__(self) -> str:
        return f"load image {self.image} from {self.archive}"

    def apply(self, host: Host) -> None:
        loaded_images = host.system_engine.load_image(self.archive, watchdog_feeder(host))
        if self.image not in loaded_images:
            contents = ", ".join(loaded_images) or "no named image"
            raise HostError("load", self.archive, f"it holds {contents}, not {self.image}")


@frozen_dataclass
class PullImage:
    """Pull an image from its registry into the System Engine."""

    image: str

    def __str__(self) -> str:
        return f"pull image {self.image}"

    def apply(self, host: Host) -> None:
        host.system_engine.pull_image(self.image, watchdog_feeder(host))


@frozen_dataclass
class UseArchiveOrPull:
    """Use an image archive from the other servers; pull the image if the archive lacks it.

    User-data that a server generated identifies that archive by its SHA-256, and the owner may
    later edit only the name of the image.
    """

    use: Change
    archive: Path
    pull: Change

    def __str__(self) -> str:
        return str(self.use)

    def apply(self, host: Host) -> None:
        try:
            self.use.apply(host)
        except HostError as error:
            log.info("%s", error)
            host.files.remove(self.archive)
            self.pull.apply(host)


@frozen_dataclass
class RunContainer:
    """Create and start a container, replacing any container of the same name."""

    container: Container

    def __str__(self) -> str:
        return f"run container {self.container.name} ({self.container.image}) in the System Engine"

    def apply(self, host: Host) -> None:
        host.system_engine.run_container(self.container)


@frozen_dataclass
class StartContainer:
    """Start an existing, stopped container."""

    name: str

    def __str__(self) -> str:
        return f"start container {self.name} in the System Engine"

    def apply(self, host: Host) -> None:
        host.system_engine.start_container(self.name)


@frozen_dataclass
class RestartContainer:
    """Restart a container of the System Engine, keeping the files that it has written."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"restart container {self.name} in the System Engine: {self.reason}"

    def apply(self, host: Host) -> None:
        host.system_engine.restart_container(self.name)


@frozen_dataclass
class DisableRestartPolicy:
    """Turn off a container's restart policy, because its process is about to exit permanently.

    Consul does that when this node leaves the cluster.
    """

    name: str

    def __str__(self) -> str:
        return f"turn off the restart policy of container {self.name}"

    def apply(self, host: Host) -> None:
        host.system_engine.disable_restart_policy(self.name)


@frozen_dataclass
class RemoveContainer:
    """Stop and remove a container of the System Engine, if it exists."""

    name: str

    def __str__(self) -> str:
        return f"remove container {self.name} from the System Engine"

    def apply(self, host: Host) -> None:
        host.system_engine.remove_container(self.name)


def renew_lock_session(session: str, host: Host) -> None:
    """Renew a lock's session in Consul before a change that needs it; "" stands for no lock.

    Raises HostError if the session has expired, because another node may then hold the lock.
    """
    if session and not host.consul.renew_session(session):
        raise HostError(
            "keep", f"session {session}", "it has expired; another node may hold the lock"
        )


def watchdog_feeder(host: Host) -> Callable[[], None]:
    """Return a callback that feeds the watchdog, for transfers that may take minutes.

    Adapters call it while data is arriving. systemd restarts the agent when its watchdog has not
    been fed for 60 s (`WatchdogSec=`).
    """
    return lambda: host.systemd.notify(WATCHDOG="1")


def compare_and_set(host: Host, key: str, value: str, seen_index: int) -> None:
    """Write a key, unless somebody else has written it since it was read."""
    host.consul.transact(Op("cas", key, value, index=seen_index))


def try_until_success(targets: Sequence[str], act: Callable[[str], None], host: Host) -> None:
    """Call `act` for one target after another until it succeeds; else raise the last HostError."""
    for position, target in enumerate(targets, start=1):
        host.systemd.notify(WATCHDOG="1")  # each attempt may run until its timeout
        try:
            act(target)
            return
        except HostError:
            if position == len(targets):
                raise


# -- Background jobs


@dataclass
class BackgroundJob:
    """A transient unit that the agent starts when there is work for it, at a limited rate.

    It is for work that needs more than the agent's sandbox allows, or memory that the agent should
    not keep.
    """

    host: Host
    unit: StartTransientUnit
    min_interval_s: float = 0.0  # between two starts
    _started_at: float = -math.inf  # by the monotonic clock

    @property
    def since_start_s(self) -> float:
        """The time since the last start; infinite before the first start."""
        return self.host.clock.monotonic() - self._started_at

    @property
    def may_start(self) -> bool:
        return self.since_start_s >= self.min_interval_s

    def start(self, *, is_urgent: bool = False) -> bool:
        """Start the unit unless it is running or started too recently; return whether it started.

        An urgent start ignores the interval. Raises HostError; a failed start counts, too.
        """
        if not (is_urgent or self.may_start):
            return False
        if self.host.systemd.unit(self.unit.unit).is_active:
            return False
        self.postpone()
        self.unit.apply(self.host)
        return True

    def postpone(self) -> None:
        """Restart the interval now, as a start does."""
        self._started_at = self.host.clock.monotonic()
