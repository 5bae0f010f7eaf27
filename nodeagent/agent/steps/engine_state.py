"""Observes the user's Engine for the step `engine`.

`observe` reads everything into one `EngineState`, in an order that matters. The Engine itself is
queried only while its unit is active, because socket activation would start it, and its journal is
read only when it does not run. engine.py decides from that state alone.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import Change, RenameOutsideSandbox, RestartUnit, WriteFile
from nodeagent.agent.converge.plan import Plan, block, change
from nodeagent.agent.steps import dns, mtu, swarm_mode
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.dockerd import NETWORK_DB
from nodeagent.machine.docker.socket_owner import OtherEngineError
from nodeagent.machine.model import DiskMount, EngineInfo, LogSettings, Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import restarts_engine
from nodeagent.spec import daemon_json
from nodeagent.spec.address import node_address
from nodeagent.spec.daemon_json import Options
from nodeagent.spec.spec import NodeSpec

# Lines of the Engine's journal that are read after a failed start. 20.10 writes about sixty at each
# start, and systemd starts it again and again.
JOURNAL_LINES = 200

# dockerd's lines in the journal: the first one of each start (moby cmd/dockerd/daemon.go), and
# those that report no problem.
STARTUP_LINE = 'msg="Starting up"'
ROUTINE_LOG_LINE = re.compile(r"level=(info|debug|trace) ")

DOCKER_SNAP = "snap.docker.dockerd.service"

# The entries of `volumes/` in the data-root that are not volumes.
NOT_VOLUMES = frozenset(("metadata.db", "backingFsBlockDev"))

# How long an Engine may take to start with new options before they are rolled back. It needs most
# of a minute with a thousand containers, or if its log server is unreachable. An Engine that keeps
# its networks in a Consul without a leader takes 100 s (moby libnetwork, 14 calls of 7 s), after
# agent/classic/cluster_store.py has delayed it for up to a minute.
START_DEADLINE_S = 90.0
START_WITH_STORE_DEADLINE_S = 240.0
# An Engine that hangs uses no CPU time. An Engine that keeps using CPU time is on a slow machine,
# so its deadline is extended. (Under emulation, it takes two minutes to start.)
EXTRA_S_PER_CPU_S = 5
MAX_EXTRA_S = 900.0

BUILTIN_NETWORKS = {"bridge", "host", "none", "ingress", "docker_gwbridge"}
_BRIDGE_TWICE = re.compile(r"conflicts with network \w+ \(\w+\): networks have same bridge name")


@frozen_dataclass
class PendingAction:
    """The reload or restart that the Engine needs after a change of daemon.json.

    It is kept on disk, because the agent can be killed at any time. `kind` is `restart` or `reload`
    while that is still to be done, and `reloaded` after a reload. `at_s` is by the monotonic clock.
    A restart is marked before the file is written, with 0, and again afterwards: an Engine that
    systemd starts between the two has read the old file.
    """

    kind: str
    at_s: float

    @classmethod
    def parse(cls, text: str | None) -> PendingAction | None:
        """Return the action in a marker's text; None for no text, or that of an earlier release."""
        match = re.fullmatch(r"(restart|reload|reloaded) ([0-9]{1,11}([.][0-9]*)?)\n", text or "")
        if match is None:
            return None
        return cls(match[1], float(match[2]))

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return f"{self.kind} {self.at_s:.3f}\n"


def awaits_restart(pending: PendingAction | None) -> bool:
    """Whether the Engine has to be restarted before it has its new options."""
    return pending is not None and pending.kind == "restart"


def mark_restart_pending() -> Change:
    """Mark a restart as pending, with no time yet; this precedes the change that requires it.

    In a Swarm, the step `restart` performs it once the node holds the maintenance lock.
    """
    pending = PendingAction("restart", 0)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


@frozen_dataclass
class StorageState:
    """The present data-root and the spec's; observed only if the spec has a storage option."""

    is_data_root_empty: bool = False
    has_volumes: bool = False
    new_root_mounts: tuple[DiskMount, ...] = ()  # at or above the spec's data-root
    new_root_has_swarm: bool = False


@frozen_dataclass
class EngineState:
    """The Engine's unit, its binary, its files, and what it reports while it is running."""

    unit: Unit
    info: EngineInfo | None  # None while it does not answer
    version: str  # of the installed dockerd
    daemon_json: str | None
    record: str | None  # the text of paths.ENGINE_RECORD
    pending: str | None  # the text of a `PendingAction`
    now_s: float = 0.0  # by the monotonic clock
    wall_s: float = 0.0  # since 1970
    candidate: str | None = None  # a new daemon.json for dockerd to validate
    validation_error: str = ""  # why dockerd rejects the candidate
    has_consul: bool = True  # dockerd can keep its networks in Consul
    journal: tuple[str, ...] = ()  # after a failed start
    networks: tuple[str, ...] = ()  # in the network database, if the Engine cannot start with that
    network_db_path: Path = Path()
    is_network_db_moved: bool = False  # it was moved away, and there is no new one yet
    logs: tuple[tuple[str, LogSettings], ...] = ()  # of each container
    original: str | None = None  # the owner's daemon.json, before we first wrote it
    dns: tuple[str, ...] = ()  # the DNS servers for containers
    mode: swarm_mode.Mode = swarm_mode.Mode("native")
    address: str = ""  # this node's cluster address; read only for a classic Swarm
    store_ready: bool = False  # Consul has a quorum, and knows the Engine's token
    store_missed: bool = False  # the Engine has started without its cluster store
    confirmed_run: str = ""  # see `engine.run_digest`; "" before a file of ours ran
    query_error: str = ""  # why it does not answer, although its unit is active
    other_engine: OtherEngineError | None = None  # answers at its socket
    mtus: mtu.Mtus = mtu.Mtus()
    has_snap: bool = False  # the docker snap, from Ubuntu's installer, has files of its own
    storage: StorageState = StorageState()

    @property
    def file_options(self) -> Options:
        """The options in daemon.json; raises ValueError if it cannot be read."""
        return daemon_json.parse(self.daemon_json)

    @property
    def pending_action(self) -> PendingAction | None:
        """The reload or restart that the Engine still needs, or whose result is yet to be seen."""
        return PendingAction.parse(self.pending)

    @property
    def is_restarted(self) -> bool:
        """Whether the pending restart has happened."""
        action = self.pending_action
        if action is None or action.kind != "restart":
            return False
        return self.unit.started_at_s > action.at_s

    @property
    def has_read_file(self) -> bool:
        """Whether the Engine has read the current daemon.json, as far as the marker shows."""
        action = self.pending_action
        if action is None or action.kind == "reloaded":
            return True
        return self.is_restarted

    @property
    def has_store(self) -> bool:
        """Whether the running Engine keeps its networks in Consul."""
        if self.info is None:
            return False
        return bool(self.info.options.get("cluster-store"))

    @property
    def is_down(self) -> bool:
        """Whether the Engine will not start unaided: its unit has failed, or keeps restarting."""
        if self.unit.active == "failed":
            return True
        if self.unit.is_active or not self.journal:
            return False
        return self.unit.restarts > 0

    @property
    def has_broken_network_db(self) -> bool:
        """Whether it cannot start because of its network database, which no retry will fix."""
        return self.is_down and _blames_network_database(self.journal)

    @property
    def is_start_overdue(self) -> bool:
        """Whether the Engine's start has taken longer than its deadline."""
        is_started = self.unit.is_active or self.unit.active == "activating"
        runs_for_s = self.now_s - self.unit.started_at_s
        return is_started and runs_for_s > self.deadline_s

    @property
    def deadline_s(self) -> float:
        """How long this Engine may take to start."""
        has_cluster_store = daemon_json.has_cluster_store(self.daemon_json)
        return _start_deadline_s(self.unit, has_cluster_store=has_cluster_store)


def observe(spec: NodeSpec, host: Host) -> EngineState:
    """Read the Engine's files, and query its unit, dockerd and the Engine itself.

    Raises HostError if a running Engine does not answer, unless its start is overdue: then the plan
    is made from what is known.
    """
    state = _with_program_checks(_observe_files_and_unit(host), host)
    if state.unit.is_active:
        state = _with_engine_info(state, host)
    chosen_mode = swarm_mode.decide(spec, host, state.info)
    state = replace(state, mode=chosen_mode, mtus=mtu.observe(spec, host))
    if state.mode.is_classic:
        state = replace(state, address=node_address(spec, host))
    state = replace(state, storage=_observe_storage(spec, state, host))
    if state.info is not None:
        return _with_log_settings(state, host)
    if state.unit.active == "failed" or state.unit.restarts:
        return _with_journal(state, host)
    return state


def _observe_files_and_unit(host: Host) -> EngineState:
    """Return the state that needs no query to the Engine, including dockerd's version."""
    unit = host.systemd.unit(paths.ENGINE_UNIT)
    has_snap = False
    if not unit.exists:
        snap = host.systemd.unit(DOCKER_SNAP)
        has_snap = snap.exists
    return EngineState(
        unit=unit,
        info=None,
        version=host.engine_program.version(),
        daemon_json=host.files.read(paths.DAEMON_JSON),
        record=host.files.read(paths.ENGINE_RECORD),
        pending=host.files.read(paths.ENGINE_RESTART_PENDING),
        now_s=host.clock.monotonic(),
        wall_s=host.clock.now(),
        candidate=host.files.read(paths.OPTIONS_CANDIDATE),
        original=host.files.read(paths.ORIGINAL_DAEMON_JSON),
        dns=dns.servers_for_containers(host),
        store_ready=host.files.exists(paths.CLUSTER_STORE_READY),
        store_missed=host.files.exists(paths.CLUSTER_STORE_MISSED),
        confirmed_run=host.files.read(paths.ENGINE_RAN) or "",
        has_snap=has_snap,
    )


def _with_program_checks(state: EngineState, host: Host) -> EngineState:
    """Add whether dockerd supports Consul and accepts the candidate; no Engine has to run."""
    if daemon_json.has_cluster_store(state.daemon_json):
        has_consul = host.engine_program.has_consul()
        state = replace(state, has_consul=has_consul)
    if state.candidate is not None and state.unit.exists:
        validation_error = host.engine_program.validation_error(
            paths.OPTIONS_CANDIDATE, state.unit.command
        )
        state = replace(state, validation_error=validation_error)
    return state


def _with_engine_info(state: EngineState, host: Host) -> EngineState:
    """Add the running Engine's `docker info`; raises HostError if it does not answer."""
    try:
        info = host.engine.info()
    except HostError as error:
        if isinstance(error.__cause__, OtherEngineError):
            return replace(state, other_engine=error.__cause__)
        if not state.is_start_overdue:  # an Engine that hangs with new options is rolled back
            raise
        return replace(state, query_error=str(error))
    return replace(state, info=info)


def _observe_storage(spec: NodeSpec, state: EngineState, host: Host) -> StorageState:
    """Return what `engine.py` needs to know besides `docker info`."""
    options = spec.engine.options or {}
    if options.keys().isdisjoint(daemon_json.STORAGE_OPTIONS):
        return StorageState()
    data_root = daemon_json.data_root(state.daemon_json, state.unit.command)
    if state.info is not None:
        data_root = Path(state.info.data_root)
    new_root = Path(options.get("data-root", data_root))
    # The files come first, because accessing them triggers systemd's automounts.
    has_swarm = host.files.exists(new_root / swarm_mode.SWARM_STATE)
    volumes = set(host.files.names(data_root / "volumes")) - NOT_VOLUMES
    return StorageState(
        is_data_root_empty=not host.files.names(data_root),
        has_volumes=bool(volumes),
        new_root_mounts=tuple(host.systemd.mounts(new_root)[new_root]),
        new_root_has_swarm=has_swarm,
    )


def _with_log_settings(state: EngineState, host: Host) -> EngineState:
    """Add each container's log settings; none if the Engine does not answer.

    `status` shows them, and no decision needs them. The Engine may hang on this one query.
    """
    if state.info is not None and state.info.container_count == 0:
        return state
    try:
        settings = host.engine.log_settings()
    except HostError:
        return state
    by_container = sorted(settings.items())
    return replace(state, logs=tuple(by_container))


def _with_journal(state: EngineState, host: Host) -> EngineState:
    """Add why the Engine did not start, and its network database if that is the cause."""
    lines = host.systemd.last_lines(paths.ENGINE_UNIT, JOURNAL_LINES)
    state = replace(state, journal=_last_two_starts(lines))
    if not state.has_broken_network_db:
        return state
    data_root = daemon_json.data_root(state.daemon_json, state.unit.command)
    db_path = data_root / NETWORK_DB
    has_copy = host.files.exists(_moved_network_database(db_path))
    return replace(
        state,
        network_db_path=db_path,
        is_network_db_moved=has_copy and not host.files.exists(db_path),
        networks=host.engine_program.networks(str(data_root)),
    )


def _last_two_starts(journal: tuple[str, ...]) -> tuple[str, ...]:
    """Return the journal lines of the last two starts.

    systemd may have begun the next start already, whose lines do not explain why the previous start
    failed.
    """
    starts: list[int] = []  # by the index of their first line
    for index, line in enumerate(journal):
        if STARTUP_LINE in line:
            starts.append(index)
    if len(starts) < 2:
        return journal
    start_before_last = starts[-2]
    return journal[start_before_last:]


def _start_deadline_s(unit: Unit, *, has_cluster_store: bool) -> float:
    """Return the time within which the Engine of this unit has to answer after its start."""
    usual_s = START_WITH_STORE_DEADLINE_S if has_cluster_store else START_DEADLINE_S
    extra_s = min(unit.cpu_s * EXTRA_S_PER_CPU_S, MAX_EXTRA_S)
    return usual_s + extra_s


# -- The network database


def _blames_network_database(journal: Iterable[str]) -> bool:
    """Whether the Engine's last log lines show that it exited because of its network database."""
    return any(_BRIDGE_TWICE.search(line) for line in journal)


def _moved_network_database(db_path: Path) -> Path:
    """Return the path to which the database is renamed."""
    return db_path.with_name(f"{db_path.name}.set-aside")


def plan_network_database_reset(
    db_path: Path, networks: tuple[str, ...], *, is_moved_away: bool
) -> Plan:
    """Move the database away and restart the Engine; block if `networks` include the owner's.

    It also blocks if `networks` is empty: every database has the built-in ones, so this one could
    not be read. `is_moved_away` means that only the restart is left to do.

    If iptables fails once while Engine 26.1 sets up its bridge at a start, the Engine keeps two
    bridges in the database and never starts again. 27.5.1 has fixed this, and 20.10 recovers
    automatically. Without the database, the Engine creates a new one with only its built-in
    networks. So the file is renamed only if it contains none of the owner's networks, and it is
    never deleted. docs/decisions.md#the-network-database explains how running two
    Engines causes this.
    """
    restart = RestartUnit(paths.ENGINE_UNIT, "its network database was moved away")
    if is_moved_away:
        return change(restart)
    user_networks = sorted(set(networks) - BUILTIN_NETWORKS)
    if not networks or user_networks:
        names = f" ({', '.join(user_networks)})" if user_networks else ""
        return block(
            "the Engine's network database contains its bridge twice, and it cannot start with "
            "that (moby issue 49291); without that file it can, but your own networks are in it, "
            f"too{names}",
            fix=restarts_engine(
                f"{shell_command('mv', '-n', db_path, '/root/')}; systemctl restart docker; "
                "docker network create …"
            ),
        )
    reason = "the Engine cannot start with it, and it has no networks of yours"
    return change(RenameOutsideSandbox(db_path, _moved_network_database(db_path), reason), restart)
