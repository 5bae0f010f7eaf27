"""What the step `engine` knows of the user's Engine before it decides.

`observe` reads everything into one `EngineState`, in an order that matters: the Engine itself is
asked only while its unit is active, for its socket would start it; and its journal is read only
when it does not run. `engine` and `engine_trial` decide from that state alone.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.model import EngineInfo, LogSettings, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec import engine_options
from nodeagent.spec.address import address_of
from nodeagent.spec.engine_options import Options
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.engine import network_db
from nodeagent.steps.node import dns
from nodeagent.steps.swarm import mode, overlay_mtu
from nodeagent.steps.swarm.mode import Mode

# How long an Engine may take to start with new options before the old ones come back. One with a
# thousand containers needs the better part of a minute; so does one whose logs go to a server that
# is away. One that has its networks in a Consul without a leader takes 100 s (moby libnetwork, 14
# calls of 7 s), after it was held for `before_engine.LONGEST_S`.
START_DEADLINE_S = 90.0
START_WITH_STORE_DEADLINE_S = 240.0

# An Engine that hangs does nothing; one that is at work all the while has a slow machine, and each
# second of a CPU that it used gives it some more. (Emulated, it starts in two minutes.)
WORK_IS_WORTH = 5
LONGEST_WORK_S = 900.0

# Lines of the Engine's journal that are read after a failed start. 20.10 writes about sixty at each
# start, and systemd starts it again and again.
JOURNAL_LINES = 200

# dockerd's lines in the journal: the first one of each start (moby cmd/dockerd/daemon.go), and
# those that tell of no trouble.
FIRST_LINE = 'msg="Starting up"'
QUIET_LINE = re.compile(r"level=(info|debug|trace) ")

DOCKER_SNAP = "snap.docker.dockerd.service"


@dataclass(frozen=True)
class Pending:
    """A change of daemon.json that the Engine has yet to take over.

    It is kept on disk, because a kill can come at any time. `kind` is `restart` or `reload` for
    what is still to be done, and `reloaded` for what was done. `at_s` is the monotonic clock's. A
    restart is noted before the file is written, with 0, and again after it: an Engine that systemd
    starts between the two has read the old file.
    """

    kind: str
    at_s: float

    @classmethod
    def parse(cls, text: str | None) -> Pending | None:
        """Return the record; None for no text, and for one of an earlier version's."""
        match = re.fullmatch(r"(restart|reload|reloaded) ([0-9]{1,11}([.][0-9]*)?)\n", text or "")
        if match is None:
            return None
        return cls(match[1], float(match[2]))

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return f"{self.kind} {self.at_s:.3f}\n"


def awaits_restart(pending: Pending | None) -> bool:
    """Whether the Engine has to be restarted before it has its new options."""
    return pending is not None and pending.kind == "restart"


@dataclass(frozen=True)
class EngineState:
    """The Engine's unit, its program, its files, and what it says of itself while it runs."""

    unit: Unit
    info: EngineInfo | None  # None while it does not answer
    version: str  # of the installed program
    daemon_json: str | None
    record: str | None  # the text of an engine_options.Record
    pending: str | None  # the text of a Pending
    now_s: float = 0.0  # by the monotonic clock
    wall_s: float = 0.0  # since 1970
    candidate: str | None = None  # a new daemon.json that the Engine's program is asked about
    verdict: str = ""  # what it said against the candidate
    has_consul: bool = True  # the program can keep its networks in Consul
    journal: tuple[str, ...] = ()  # after a failed start
    networks: tuple[str, ...] = ()  # in the Engine's own store, if it cannot start with that
    store: Path = Path()  # where it keeps them
    is_aside: bool = False  # that store was taken away, and nothing is in its place yet
    logs: tuple[tuple[str, LogSettings], ...] = ()  # of each container
    original: str | None = None  # the owner's daemon.json, before we first wrote it
    dns: tuple[str, ...] = ()  # the servers that containers are to ask
    mode: Mode = Mode("native")
    address: str = ""  # this node's in the cluster's network; read for a classic Swarm alone
    store_ready: bool = False  # there is a quorum, and the Engine's token is known to it
    store_missed: bool = False  # the Engine has started without its store
    ran: str = ""  # see engine_trial.run_record; "" before the Engine ran with a file of ours
    trouble: str = ""  # with asking it, although its unit is active
    mtus: overlay_mtu.Mtus = overlay_mtu.Mtus()
    has_snap: bool = False  # Ubuntu's installer offers it, as an Engine with files of its own

    @property
    def file_options(self) -> Options:
        """The options in daemon.json; raises ValueError if it cannot be read."""
        return engine_options.parse(self.daemon_json)

    @property
    def due(self) -> Pending | None:
        """What the Engine has yet to do about daemon.json, or did and has yet to show."""
        return Pending.parse(self.pending)

    @property
    def is_restarted(self) -> bool:
        """Whether the restart that was due has happened."""
        due = self.due
        if due is None or due.kind != "restart":
            return False
        return self.unit.began_s > due.at_s

    @property
    def has_read_file(self) -> bool:
        """Whether the Engine has read daemon.json as it is now, as far as the notes say."""
        due = self.due
        if due is None or due.kind == "reloaded":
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
        """Whether it does not run and will not by itself: it failed, or does so again and again."""
        if self.unit.active == "failed":
            return True
        if self.unit.is_active or not self.journal:
            return False
        return self.unit.restarts > 0

    @property
    def is_stuck(self) -> bool:
        """Whether it fails over its own store of networks, and will for good."""
        return self.is_down and network_db.is_blamed(self.journal)

    @property
    def is_late(self) -> bool:
        """Whether it has been starting for longer than it may."""
        is_on = self.unit.is_active or self.unit.active == "activating"
        runs_for_s = self.now_s - self.unit.began_s
        return is_on and runs_for_s > self.deadline_s

    @property
    def deadline_s(self) -> float:
        """How long this Engine may take to start."""
        usual_s = START_DEADLINE_S
        if engine_options.names_store(self.daemon_json):
            usual_s = START_WITH_STORE_DEADLINE_S
        extra_s = min(self.unit.cpu_s * WORK_IS_WORTH, LONGEST_WORK_S)
        return usual_s + extra_s


def observe(spec: NodeSpec, host: Host) -> EngineState:
    """Read the Engine's files, and ask its unit, its program and the Engine itself.

    Raises HostError where an Engine that runs does not answer, unless it is late: then the plan is
    made from what is known.
    """
    state = _with_program(_from_files(host), host)
    if state.unit.is_active:
        state = _with_answer(state, host)
    chosen_mode = mode.decide(spec, host, state.info)
    state = replace(state, mode=chosen_mode, mtus=overlay_mtu.observe(spec, host))
    if state.mode.is_classic:
        state = replace(state, address=address_of(spec, host))
    if state.info is not None:
        return _with_log_settings(state, host)
    if state.unit.active == "failed" or state.unit.restarts:
        return _with_journal(state, host)
    return state


def _from_files(host: Host) -> EngineState:
    """Return what is known without the Engine and its program, but for the program's version."""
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
        dns=dns.servers(host),
        store_ready=host.files.exists(paths.STORE_READY),
        store_missed=host.files.exists(paths.STORE_MISSED),
        ran=host.files.read(paths.ENGINE_RAN) or "",
        has_snap=has_snap,
    )


def _with_program(state: EngineState, host: Host) -> EngineState:
    """Add what the Engine's program says, which can be asked while no Engine runs."""
    if engine_options.names_store(state.daemon_json):
        has_consul = host.engine_program.has_consul()
        state = replace(state, has_consul=has_consul)
    if state.candidate is not None and state.unit.exists:
        verdict = host.engine_program.refusal(paths.OPTIONS_CANDIDATE, state.unit.command)
        state = replace(state, verdict=verdict)
    return state


def _with_answer(state: EngineState, host: Host) -> EngineState:
    """Add what the running Engine says of itself; raises HostError where it does not answer."""
    try:
        info = host.engine.info()
    except HostError as error:
        if not state.is_late:  # one that hangs with new options gets its old ones back
            raise
        return replace(state, trouble=str(error))
    return replace(state, info=info)


def _with_log_settings(state: EngineState, host: Host) -> EngineState:
    """Add how each container's log is kept; nothing where the Engine does not say.

    `status` shows them and no decision needs them. The Engine may hang over this question alone.
    """
    try:
        settings = host.engine.log_settings()
    except HostError:
        return state
    by_container = sorted(settings.items())
    return replace(state, logs=tuple(by_container))


def _with_journal(state: EngineState, host: Host) -> EngineState:
    """Add why the Engine did not start, and its store of networks if that is the reason."""
    lines = host.systemd.last_lines(paths.ENGINE_UNIT, JOURNAL_LINES)
    state = replace(state, journal=_last_two_starts(lines))
    if not state.is_stuck:
        return state
    data_root = engine_options.data_root(state.daemon_json, state.unit.command)
    store = data_root / network_db.STORE
    has_copy = host.files.exists(network_db.aside(store))
    return replace(
        state,
        store=store,
        is_aside=has_copy and not host.files.exists(store),
        networks=host.engine_program.networks(str(data_root)),
    )


def _last_two_starts(journal: tuple[str, ...]) -> tuple[str, ...]:
    """Return the lines from the start before the last one on.

    systemd may have begun the next start already, which does not say why the one before failed.
    """
    starts: list[int] = []  # by the index of their first line
    for index, line in enumerate(journal):
        if FIRST_LINE in line:
            starts.append(index)
    if len(starts) < 2:
        return journal
    start_before_last = starts[-2]
    return journal[start_before_last:]
