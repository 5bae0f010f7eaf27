"""Collects the facts for `diagnose` from many sources, concurrently and in bounded time.

A `FactSource` has a name, and a function that takes a `Context` and returns plain JSON. Each
subject declares its own sources, checks.py lists them all, and `collect` runs each in its own
thread. A fact that is not available in time is unknown, which is not an error: the command must
answer even on a machine where many programs hang.

Collecting must not change the machine. The only exceptions are use/start.py and use/network.py,
whose containers exit immediately and are removed. Above all, no source may connect to the socket of
an inactive unit, because systemd would start the unit. Use `query_engine` to query the Engine.
"""

from __future__ import annotations

import contextlib
import functools
import queue
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypedDict, cast

from nodeagent.core import json_text, paths
from nodeagent.core.errors import CommandFailed, HostError, NodeagentError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import without_private_keys
from nodeagent.machine.model import Interface, JsonObject
from nodeagent.machine.probes.protocol import HttpResponse, Probes, Stat
from nodeagent.machine.systemd import parse_show
from nodeagent.shared.findings import Fact, Facts, Value
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec.address import metadata_from_cache, pinned_address
from nodeagent.spec.spec import Spec, load

if TYPE_CHECKING:
    from nodeagent.diagnose.baseline.changes import BaselineDigest


UnitProperties = dict[str, str]  # of a unit, by their names in `systemctl show`
Reading = tuple[str, Any, str]  # a source's name, its value, and an error or ""
ReportStep = Callable[[JsonObject], object]  # is called with each step's result
QuerySteps = Callable[[ReportStep], object]

# How long `diagnose` waits for all its facts. The timeouts of single probes are in machine/probes/.
TOTAL_TIMEOUT_S = 1.6  # with Python's start-up, this stays below the 2 s that diagnose may take
SYSTEMD_TIMEOUT_S = 2.0  # for the units, which are read first; slow while containers start
SLOW_TIMEOUT_S = 12.0  # for probes that wait for other machines, if nothing else is broken
DEEP_TIMEOUT_S = 28.0  # for `diagnose --deep`, which stays below 30 s

# All units on which a node depends, and the properties that some source or check uses.
UNIT_NAMES = (
    paths.AGENT_UNIT,
    paths.IDENTITY_UNIT,
    paths.DNS_UNIT,
    paths.METADATA_BLOCK_UNIT,
    paths.IMAGES_SOCKET_UNIT,
    paths.SHUTDOWN_DRAIN_UNIT,
    paths.CONSUL_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.ENGINE_UNIT,
    paths.ENGINE_SOCKET_UNIT,
    paths.CONTAINERD_UNIT,
    "systemd-resolved.service",
    "systemd-timesyncd.service",
    "chrony.service",
)
UNIT_PROPERTIES = (
    "Id",
    "LoadState",
    "ActiveState",
    "Result",
    "NRestarts",
    "ExecMainStatus",
    "UnitFileState",
    "DropInPaths",
    "NeedDaemonReload",
    "ExecStart",
    "MainPID",
    "FreezerState",
    "ConditionResult",
    "Job",
    "InvocationID",
    "ExecMainStartTimestampMonotonic",
    "StateChangeTimestampMonotonic",
    "WatchdogTimestampMonotonic",
)


@frozen_dataclass(kw_only=True)
class Comparison:
    """Options for comparing the node with something other than its own baseline."""

    peer: BaselineDigest | None = None  # `diagnose --like`
    ignores_baseline: bool = False  # compare with nothing: the present state is intended
    runs_all_probes: bool = False  # even those that failed before, to learn which pass now


class Context:
    """The argument of every source: the probes, and the data that several sources share.

    Sources run concurrently, so whatever is slow to read is read once and cached. Methods raise
    HostError or PermissionError, as the probes do.
    """

    def __init__(
        self,
        probes: Probes,
        *,
        is_deep: bool = False,
        is_about_service: bool = False,
        is_self_test: bool = False,
        ask_steps: QuerySteps | None = None,
        comparison: Comparison | None = None,
    ) -> None:
        self.probes = probes
        self.ask_steps = ask_steps
        self.is_deep = is_deep  # `diagnose --deep`: sources may take DEEP_TIMEOUT_S
        self.is_about_service = is_about_service  # `diagnose SERVICE`
        self.is_self_test = is_self_test  # diagnose/self_test.py
        self.comparison = comparison or Comparison()
        self.has_seen_consul = False  # its root page: see `query_consul`
        self._once: dict[object, tuple[threading.Lock, list[Any]]] = {}

    def cached(self, read: Callable[[Context], Value]) -> Value:
        """Return `read(self)`, which is called only once; other threads wait for its result."""
        return self._read_once(read, lambda: read(self))

    def output(self, *command: str) -> str:
        """Return the output of a command, which is run only once for all sources."""
        return self._read_once(command, lambda: self.probes.run(*command))

    def response(self, url: str, timeout_s: float) -> HttpResponse:
        """Return the response to a request that is sent only once for all sources.

        An error is cached too, or every other source would wait for its own timeout.
        """

        def send() -> HttpResponse | HostError:
            try:
                return self.probes.get(url, timeout_s=timeout_s)
            except HostError as error:
                return error

        response = self._read_once((url, timeout_s), send)
        if isinstance(response, HostError):
            raise response
        return response

    def _read_once(self, key: object, read: Callable[[], Value]) -> Value:
        lock, values = self._once.setdefault(key, (threading.Lock(), []))
        with lock:
            if not values:
                values.append(read())
        value: Value = values[0]
        return value

    def read_text(self, path: object) -> str:
        """Return a file's content; "" if it does not exist."""
        return self.probes.read(str(path)) or ""

    def files(self, *patterns: object, limit: int | None = None) -> dict[str, Stat]:
        """Return the files that match shell patterns by path, at most `limit` for each pattern."""
        files = {}
        for pattern in patterns:
            for path in self.probes.glob(str(pattern))[:limit]:
                file = self.probes.stat(path)
                if file is not None:
                    files[path] = file
        return files

    def certificates(self, path: object) -> list[JsonObject]:
        """Return the certificates in a file; [] if unreadable, which is reported elsewhere."""
        with contextlib.suppress(HostError):
            pem = self.read_text(path)
            return self.probes.certificates(pem) if pem else []
        return []

    def exists(self, path: object) -> bool:
        """Whether there is a file or directory at this path."""
        return self.probes.stat(str(path)) is not None

    @property
    def mode(self) -> str:
        """The Swarm mode of this node: native | classic; "" if it has not joined a Swarm yet."""
        return self.read_text(paths.SWARM_MODE).strip()

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """Every IPv4 address of this machine, with its prefix length."""
        addresses = []
        for name, interface in self.probes.interfaces().items():
            addresses += [Interface(name, address) for address in interface["addresses"]]
        return tuple(addresses)

    def load_spec(self) -> Spec:
        """Return the spec, completed with the provider's metadata and with Consul's runtime.

        The runtime is chosen as in agent/steps/consul_binary.py, from what the probes can see.
        Raises SpecError.
        """
        spec = load(paths.SPEC, Spec)
        metadata = self.probes.read(str(paths.METADATA))
        spec = metadata_from_cache(spec, metadata)
        is_in_engine = (
            self.mode == "classic"
            or self.exists(paths.SYSTEM_ENGINE_AT_BOOT)
            or self.exists(paths.CONSUL_IN_ENGINE)
        )
        return spec if is_in_engine else spec.with_consul_under_systemd()

    @functools.cached_property
    def spec(self) -> Spec | None:
        """The node's spec as the agent uses it, with this node's pinned address.

        None if the spec is missing or invalid: the source `spec` reports why.
        """
        try:
            spec = self.load_spec()
            address = pinned_address(
                spec.address,
                self.addresses,
                self.probes.read(str(paths.IDENTITY)),
                is_member=self.exists(paths.SWARM_MODE),
            )
            return replace(spec, address=address)
        except (NodeagentError, OSError):
            return None

    @property
    def units(self) -> dict[str, UnitProperties]:
        """UNIT_PROPERTIES of each of UNIT_NAMES, by the unit's name.

        One call of systemctl serves all sources.
        """
        units = self.cached(Context._read_units)
        if isinstance(units, HostError):
            raise units
        return units

    def _read_units(self) -> dict[str, UnitProperties] | HostError:
        """An error is cached too, or every other source would wait for its own timeout."""
        properties = ",".join(UNIT_PROPERTIES)
        try:
            command = ("systemctl", "show", "-p", properties, "--", *UNIT_NAMES)
            output = self.probes.run(*command, timeout_s=SYSTEMD_TIMEOUT_S)
        except HostError as error:
            return error
        units = map(dict, parse_show(output))
        return {unit["Id"]: unit for unit in units if unit.get("Id")}

    def unit(self, name: str) -> UnitProperties:
        """Return the properties of one of UNIT_NAMES; {} if systemd did not list it."""
        return self.units.get(name, {})

    def is_active(self, unit: str) -> bool:
        """Whether a unit runs. Connecting to the socket of an inactive unit would start it."""
        return self.unit(unit).get("ActiveState") == "active"

    def journal(self, *matches: str, lines: int, form: str = "cat") -> list[str]:
        """Return the last lines of the journal since boot, oldest first.

        `matches` are options and matches of journalctl(1), and `form` is its output format (-o).
        """
        options = ("-n", str(lines), "-o", form, "--no-pager", "-q")
        try:
            output = self.probes.run("journalctl", "-b", *matches, *options)
        except CommandFailed as error:
            if error.exit_status == 1 and not error.output:  # journalctl -g has found no match
                return []
            raise
        return without_private_keys(output.splitlines())


def retry_on_timeout(probe: Callable[..., str], *arguments: Any) -> str:
    """Call a probe, and once more if it times out: a busy machine may drop a packet."""
    result = probe(*arguments)
    if result == "timeout":
        return probe(*arguments)
    return result


def parse_json_or_none(text: str | None) -> Any:
    """Return the JSON value in a text; None if the text is not JSON."""
    try:
        return json_text.parse(text or "")
    except ValueError:
        return None


def parse_json_object(text: str | None) -> JsonObject:
    """Return the JSON object in a text; {} if the text is anything else."""
    value = parse_json_or_none(text)
    return value if isinstance(value, dict) else {}


def since_boot_s(unit: Mapping[str, str], event: str) -> float:
    """Return when an event last happened to a unit, in s of the clock `uptime_s`; 0 for never.

    `event` is one of ExecMainStart, StateChange and Watchdog. The source `clock` has `uptime_s`,
    which in a container counts from the boot of its host.
    """
    time_us = int(unit.get(f"{event}TimestampMonotonic") or 0)
    return time_us / 1e6


@frozen_dataclass
class FactSource(Fact[Value]):
    """A named source of facts. `read` returns plain JSON, or raises HostError with the reason."""

    read: Callable[[Context], Value]
    is_slow: bool = False  # it may wait for other machines, or for a disk
    is_essential: bool = False  # if slow, it is still waited for: it may explain any other fault


def collect(
    sources: Sequence[FactSource[Any]],
    context: Context,
    is_enough: Callable[[Facts], bool] = lambda _: True,
) -> Facts:
    """Read all sources concurrently. A source that fails or is late is unknown, with the reason.

    They share one time limit: TOTAL_TIMEOUT_S, or longer on a busy machine. Slow sources get until
    SLOW_TIMEOUT_S, unless `is_enough` accepts the facts that are known by then.
    """
    readings: queue.Queue[Reading] = queue.Queue()
    clock = context.probes.clock
    began_s = clock()["uptime_s"]
    for source in sources:
        # Daemon threads, not a pool: one that hangs must not keep the program from ending.
        thread = threading.Thread(
            target=_read_source, args=(source, context, readings), name=source.name, daemon=True
        )
        thread.start()

    facts = Facts({}, {})
    pending = {source.name for source in sources}

    def wait_for(names: set[str], limit_s: float) -> None:
        facts.unknown.update(dict.fromkeys(pending & names, f"no answer within {limit_s:g} s"))
        while pending & names:
            remaining_s = limit_s - (clock()["uptime_s"] - began_s)
            try:
                name, value, problem = readings.get(timeout=max(remaining_s, 0.001))
            except queue.Empty:
                return
            pending.remove(name)
            if problem:
                facts.unknown[name] = problem
            else:
                facts.sources[name] = value
                del facts.unknown[name]

    timeout_factor = context.probes.timeout_factor
    wait_for(set(pending), DEEP_TIMEOUT_S if context.is_deep else TOTAL_TIMEOUT_S * timeout_factor)
    slow = {source.name for source in sources if source.is_slow}
    lacks_essential = any(source.is_essential and source.name in pending for source in sources)
    if pending & slow and not context.is_deep and (lacks_essential or not is_enough(facts)):
        wait_for(slow, SLOW_TIMEOUT_S * timeout_factor)
    return facts


def map_concurrently(
    function: Callable[[str], Value], names: Iterable[str], timeout_s: float
) -> dict[str, Value]:
    """Call a function for each name in its own thread; return the results that arrive in time."""
    results: dict[str, Value] = {}
    all_names = list(names)
    all_done = threading.Event()

    def call(name: str) -> None:
        results[name] = function(name)
        if len(results) == len(all_names):
            all_done.set()

    for name in all_names:
        threading.Thread(target=call, args=(name,), daemon=True).start()
    all_done.wait(timeout_s if all_names else 0)
    return dict(results)


def _read_source(source: FactSource[Any], context: Context, readings: queue.Queue[Reading]) -> None:
    """Read one source, and put its value or its error into `readings`."""
    value = None
    problem = ""
    try:
        value = source.read(context)
    except PermissionError as error:
        problem = f"{error.filename or source.name}: only root may see"
    except HostError as error:
        problem = str(error)
    except Exception as error:  # noqa: BLE001  a source that crashes must not hide the others
        problem = f"bug: {type(error).__name__}: {error}"
    readings.put((source.name, value, problem))


# -- Common facts

RUN = FactSource("run", lambda context: {"is_root": context.probes.is_root()})
HOST_NAME = FactSource("host.name", lambda context: context.probes.hostname())
UNITS = FactSource("units", lambda context: context.units)
MODE = FactSource("mode", lambda context: context.mode)


class SpecFacts(TypedDict, total=False):
    """The parts of the spec that checks need, or only `problem` if the spec is unusable."""

    problem: str  # why it cannot be used; "" if it can
    is_missing: bool  # the problem is that there is no such file
    cluster: str
    role: str
    servers: int
    join: list[str]
    datacenter: str
    runtime: str  # of Consul
    mode: str  # of the Swarm
    is_secured: bool
    muted: list[str]


class AgentStatus(TypedDict, total=False):
    """The fields of the agent's last status that checks read (agent/status.py)."""

    state: str
    sentence: str
    step: str  # the step that `sentence` is about; "" on a ready node
    code: ReasonCode  # of that step
    paused: str  # since when, by whom and why
    began: float  # in s since 1970, as `updated` is
    updated: float
    ready_s: float | None  # how long it took to become ready; None: it has not been ready yet
    steps: dict[str, Any]  # each like a StepFacts of steps.py


class ClockFacts(TypedDict):
    """The machine's times: see Probes.clock."""

    now: float
    up_s: float
    uptime_s: float
    is_synced: bool | None


def _spec_facts(context: Context) -> SpecFacts:
    if not context.exists(paths.SPEC):
        return {"problem": f"{paths.SPEC} is not there", "is_missing": True}
    try:
        spec = context.load_spec()
    except SpecError as error:
        return {"problem": error.message}
    # A `provider=…` entry is for a cloud's API, and contains a token for it.
    addresses_to_join = [entry for entry in spec.join if not entry.startswith("provider=")]
    return {
        "problem": "",
        "cluster": spec.cluster,
        "role": spec.role,
        "servers": spec.servers,
        "join": addresses_to_join,
        "datacenter": spec.datacenter,
        "runtime": spec.consul.runtime,
        "mode": spec.swarm.mode,
        "is_secured": spec.is_secured,
        "muted": list(spec.diagnose.mute),
    }


def read_agent_status(context: Context) -> AgentStatus:
    """Return the agent's last status since boot; {} if it has written none."""
    return cast("AgentStatus", parse_json_object(context.read_text(paths.STATUS)))


def _backup_summary(context: Context) -> str:
    """Return the agent's latest summary of the cluster backups, for `BackupSummary.parse`."""
    return context.read_text(paths.BACKUP_SUMMARY)


def read_clock(context: Context) -> ClockFacts:
    return cast("ClockFacts", context.probes.clock())


CLOCK = FactSource("clock", read_clock)
SPEC = FactSource("spec", _spec_facts)
STATUS = FactSource("status", read_agent_status)
BACKUPS = FactSource("backups", _backup_summary)


def _identity_record(context: Context) -> JsonObject:
    """Return the node's record of the machine that it runs on; {} if none has been written."""
    text = context.probes.read(str(paths.IDENTITY))
    if not text:
        return {}
    record = parse_json_or_none(text)
    if not isinstance(record, dict):
        raise HostError("read", paths.IDENTITY, "no JSON object")
    return record


IDENTITY = FactSource("identity", _identity_record)


SOURCES = (RUN, HOST_NAME, CLOCK, UNITS, SPEC, MODE, STATUS, BACKUPS, IDENTITY)
