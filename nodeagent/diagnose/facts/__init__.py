"""The sources of facts for `diagnose`: they only read, all at the same time, in bounded time.

A `Source` has a name and a function that gets a `Context` and returns plain JSON. The modules of
this folder declare them, diagnose/checks/__init__.py lists them all, and `collect` runs them, each
in a thread of its own. What no source could find out in time is unknown, and no error: the command
must answer on a machine on which half of everything hangs.

To look must change nothing. Above all, nothing may connect to the socket of a unit that is down,
because systemd would start the unit: ask `Context.is_active` first.
"""

from __future__ import annotations

import contextlib
import functools
import queue
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from nodeagent import paths
from nodeagent.diagnose.baseline.peer_baseline import Sketch
from nodeagent.diagnose.findings import Fact, Facts, Value
from nodeagent.errors import HostError, NodeagentError
from nodeagent.machine import json_text
from nodeagent.machine.model import Interface, JsonObject
from nodeagent.machine.probe_protocol import Probes
from nodeagent.spec.address import kept_address
from nodeagent.spec.metadata import from_cache
from nodeagent.spec.spec import Spec, load

Properties = dict[str, str]  # of a unit, by their names in `systemctl show`
Reading = tuple[str, Any, str]  # a source's name, its value, and why there is none or ""
Tell = Callable[[JsonObject], object]  # is called for each step, with how it stands
AskSteps = Callable[[Tell], object]

NOTHING_MATCHES = "exit status 1"  # of journalctl -g; where it cannot look, it says why
TOTAL_TIMEOUT_S = 1.6  # with what starting Python takes, below the 2 s that diagnose may take
SLOW_TIMEOUT_S = 12.0  # for trials that wait for others, on a node where nothing else is broken
DEEP_TIMEOUT_S = 28.0  # the same below 30 s, for `diagnose --deep`

# All units on which a node depends, and the properties that some source or check uses.
UNITS = (
    paths.AGENT_UNIT,
    paths.IDENTITY_UNIT,
    paths.DNS_UNIT,
    paths.METADATA_BLOCK_UNIT,
    paths.SHUTDOWN_DRAIN_UNIT,
    paths.CONSUL_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.ENGINE_UNIT,
    paths.ENGINE_SOCKET_UNIT,
    "containerd.service",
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


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """With what the node is compared, if not just with itself when it was last well."""

    sibling: Sketch | None = None  # `diagnose --like`
    is_forgetful: bool = False  # with nothing: its owner says that it is as he wants it
    tries_all: bool = False  # also what did not work before, to learn what works now


class Context:
    """What every source gets: probes, and what several sources need.

    Sources run at the same time, so what takes long is read once and kept. Methods raise HostError,
    or PermissionError, as the probes do.
    """

    def __init__(
        self,
        probes: Probes,
        *,
        is_deep: bool = False,
        ask_steps: AskSteps | None = None,
        comparison: Comparison = Comparison(),
    ) -> None:
        self.probes = probes
        self.ask_steps = ask_steps
        self.is_deep = is_deep  # `diagnose --deep`: sources may take DEEP_TIMEOUT_S
        self.comparison = comparison
        self._lock = threading.Lock()
        self._once: dict[object, tuple[threading.Lock, list[Any]]] = {}

    def once(self, read: Callable[[Context], Value]) -> Value:
        """Return what `read` returns, which is called for the first source that asks."""
        lock, values = self._once.setdefault(read, (threading.Lock(), []))
        with lock:
            if not values:
                values.append(read(self))
        value: Value = values[0]
        return value

    def text(self, path: object) -> str:
        """Return what a file holds; "" if it is not there."""
        return self.probes.read(str(path)) or ""

    def certificates(self, path: object) -> list[JsonObject]:
        """Return those in a file; none where it cannot be read, which a step or a check says."""
        with contextlib.suppress(HostError):
            pem = self.text(path)
            return self.probes.certificates(pem) if pem else []
        return []

    def has(self, path: object) -> bool:
        """Whether there is a file or directory at this path."""
        return self.probes.stat(str(path)) is not None

    @property
    def mode(self) -> str:
        """Which Swarm this node is in: native | classic; "" for none yet."""
        return self.text(paths.SWARM_MODE).strip()

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """Every IPv4 address of this machine, with its prefix length."""
        addresses = []
        for name, card in self.probes.interfaces().items():
            addresses += [Interface(name, address) for address in card["addresses"]]
        return tuple(addresses)

    def load_spec(self) -> Spec:
        """Return the spec with what the provider's metadata fills in, and with what runs Consul.

        The latter follows steps/consul/consul_runtime.py by what can be seen from here. Raises SpecError.
        """
        spec = load(paths.SPEC, Spec)
        metadata = self.probes.read(str(paths.METADATA))
        spec = from_cache(spec, metadata)
        is_in_engine = (
            self.mode == "classic"
            or self.has(paths.SYSTEM_ENGINE_AT_BOOT)
            or self.has(paths.CONSUL_IN_ENGINE)
        )
        return spec if is_in_engine else spec.with_consul_under_systemd()

    @functools.cached_property
    def spec(self) -> Spec | None:
        """The node's spec as the agent uses it, with the address that this node keeps.

        None if there is none or it is wrong: the source `spec` says which.
        """
        try:
            spec = self.load_spec()
            address = kept_address(
                spec.address,
                self.addresses,
                self.probes.read(str(paths.IDENTITY)),
                is_member=self.has(paths.SWARM_MODE),
            )
            return replace(spec, address=address)
        except (NodeagentError, OSError):
            return None

    @property
    def units(self) -> dict[str, Properties]:
        """UNIT_PROPERTIES of each of UNITS, by the unit's name.

        One call of systemctl serves all sources; the lock keeps the others from making their own.
        """
        with self._lock:
            units = self._units
        if isinstance(units, HostError):
            raise units
        return units

    @functools.cached_property
    def _units(self) -> dict[str, Properties] | HostError:
        """The error is kept, too: every other source would wait for its own time-out."""
        properties = ",".join(UNIT_PROPERTIES)
        try:
            output = self.probes.run("systemctl", "show", "-p", properties, "--", *UNITS)
        except HostError as error:
            return error
        units = {}
        for paragraph in output.strip().split("\n\n"):  # one for each unit
            unit: Properties = {}
            for line in paragraph.splitlines():
                name, _, value = line.partition("=")
                unit[name] = value
            if unit.get("Id"):
                units[unit["Id"]] = unit
        return units

    def unit(self, name: str) -> Properties:
        """Return the properties of one of UNITS; {} if systemd has not named it."""
        return self.units.get(name, {})

    def is_active(self, unit: str) -> bool:
        """Whether a unit runs: what is not active must not be touched, or its socket starts it."""
        return self.unit(unit).get("ActiveState") == "active"

    def journal(self, *matches: str, lines: int, form: str = "cat") -> list[str]:
        """Return the last lines of the journal since boot, oldest first.

        `matches` are options and matches of journalctl(1), and `form` is the one of its option -o.
        """
        options = ("-n", str(lines), "-o", form, "--no-pager", "-q")
        try:
            output = self.probes.run("journalctl", "-b", *matches, *options)
        except HostError as error:
            if error.cause == NOTHING_MATCHES:
                return []
            raise
        return output.splitlines()


def twice(ask: Callable[..., str], *question: Any) -> str:
    """Ask again what gives no answer in time: a busy machine may miss a packet."""
    answer = ask(*question)
    if answer == "timeout":
        return ask(*question)
    return answer


def as_json(text: str | None) -> Any:
    """Return what a text holds as JSON; None if it is none."""
    try:
        return json_text.parse(text or "")
    except ValueError:
        return None


def as_object(text: str | None) -> JsonObject:
    """Return the JSON object in a text; {} if it is none."""
    value = as_json(text)
    return value if isinstance(value, dict) else {}


def since_boot_s(unit: Mapping[str, str], event: str) -> float:
    """Return when an event last happened to a unit, in s of the clock `uptime_s`; 0 for never.

    `event` is one of ExecMainStart, StateChange and Watchdog. The source `clock` has `uptime_s`,
    which in a container counts from the boot of its host.
    """
    time_us = int(unit.get(f"{event}TimestampMonotonic") or 0)
    return time_us / 1e6


@dataclass(frozen=True)
class Source(Fact[Value]):
    """One thing to look at. `read` returns plain JSON, or raises HostError for why it cannot."""

    read: Callable[[Context], Value]
    is_slow: bool = False  # it may wait for other machines, or for a disk


def collect(
    sources: Sequence[Source[Any]],
    context: Context,
    is_enough: Callable[[Facts], bool] = lambda _: True,
) -> Facts:
    """Read all sources at the same time. What fails or is late is unknown, with the reason.

    The time is limited for all together: TOTAL_TIMEOUT_S, or longer on a machine that is busy.
    Slow sources are waited for until SLOW_TIMEOUT_S, unless what is known by then `is_enough`.
    """
    answers: queue.Queue[Reading] = queue.Queue()
    clock = context.probes.clock
    began_s = clock()["uptime_s"]
    for source in sources:
        # Daemon threads, not a pool: one that hangs must not keep the program from ending.
        thread = threading.Thread(
            target=_read, args=(source, context, answers), name=source.name, daemon=True
        )
        thread.start()

    facts = Facts({}, {})
    pending = {source.name for source in sources}

    def wait_for(names: set[str], limit_s: float) -> None:
        facts.unknown.update(dict.fromkeys(pending & names, f"no answer within {limit_s:g} s"))
        while pending & names:
            remaining_s = limit_s - (clock()["uptime_s"] - began_s)
            try:
                name, value, problem = answers.get(timeout=max(remaining_s, 0.001))
            except queue.Empty:
                return
            pending.remove(name)
            if problem:
                facts.unknown[name] = problem
            else:
                facts.sources[name] = value
                del facts.unknown[name]

    patience = context.probes.patience
    wait_for(set(pending), DEEP_TIMEOUT_S if context.is_deep else TOTAL_TIMEOUT_S * patience)
    slow = {source.name for source in sources if source.is_slow}
    if pending & slow and not context.is_deep and not is_enough(facts):
        wait_for(slow, SLOW_TIMEOUT_S * patience)
    return facts


def at_once(
    ask: Callable[[str], Value], questions: Iterable[str], limit_s: float
) -> dict[str, Value]:
    """Ask all at the same time, and return the answers that have come in time."""
    answers: dict[str, Value] = {}
    asked = list(questions)
    is_over = threading.Event()

    def answer(question: str) -> None:
        answers[question] = ask(question)
        if len(answers) == len(asked):
            is_over.set()

    for question in asked:
        threading.Thread(target=answer, args=(question,), daemon=True).start()
    is_over.wait(limit_s if asked else 0)
    return dict(answers)


def _read(source: Source[Any], context: Context, answers: queue.Queue[Reading]) -> None:
    """Read one source, and put what came of it into `answers`."""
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
    answers.put((source.name, value, problem))
