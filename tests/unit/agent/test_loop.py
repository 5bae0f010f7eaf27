"""The loop: what it reports to systemd, how long it sleeps, and what a wrong spec does to it."""

from __future__ import annotations

import itertools
import json
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent import timeline
from nodeagent.agent.converge import pause
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, block, change, done, wait
from nodeagent.agent.loop import (
    BACKOFF_FACTOR,
    IDLE_INTERVAL_S,
    MAX_RETRY_S,
    MIN_RETRY_S,
    RESUME_POLL_S,
    STUCK_S,
    WATCHDOG_INTERVAL_S,
    Loop,
)
from nodeagent.agent.status import StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.timeline import Timeline
from nodeagent.agent.wakeups import Wakeups, watch
from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from tests.unit.fakes import FakeClock, FakeFiles, FakeSystemd, Machine, World, make_spec

SPEC_TEXT = """\
cluster: demo
role: server
servers: 1
address: 10.10.0.0/16
join: []
"""
WATCHDOG_S = 60  # WatchdogSec= of nodeagent.service


class TimedSystemd(FakeSystemd):
    """Records each notification with its time."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.timed: list[tuple[float, dict[str, str]]] = []

    def notify(self, **values: str) -> None:
        self.timed.append((self.machine.clock.t, values))

    def all(self, key: str) -> list[str]:
        return [values[key] for _, values in self.timed if key in values]

    def fed(self) -> list[float]:
        return [t for t, values in self.timed if "WATCHDOG" in values]


class RecordingClock(FakeClock):
    """Records each wait; `events` is how many of the next ones an event ends at once."""

    def __init__(self) -> None:
        super().__init__()
        self.waits: list[float] = []
        self.events = 0

    def wait(self, timeout_s: float) -> bool:
        self.waits.append(timeout_s)
        if self.events:
            self.events -= 1
            self.on_wait()
            return True
        return super().wait(timeout_s)


@dataclass
class Rig:
    """A loop over given steps, on a machine whose time is the test's."""

    machine: Machine
    systemd: TimedSystemd
    clock: RecordingClock
    loop: Loop
    spec_path: Path
    cycles: int = 0

    def run(self, cycles: int, deadline_s: float | None = None) -> Cycle:
        def until(_cycle: Cycle) -> bool:
            self.cycles += 1
            return self.cycles >= cycles

        return self.loop.run(until, deadline_s)

    def status(self) -> dict[str, object]:
        return dict(json.loads(self.machine.files.texts[paths.STATUS]))


Build = Callable[..., Rig]


@pytest.fixture
def rig(tmp_path: Path) -> Build:
    def build(*steps: AnyStep) -> Rig:
        machine = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
        machine.clock = clock = RecordingClock()
        machine.systemd = systemd = TimedSystemd(machine)
        machine.host = replace(machine.host, systemd=systemd, clock=clock)
        spec_path = tmp_path / "node.yaml"
        spec_path.write_text(SPEC_TEXT)
        status = StatusFile(machine.files, clock, 1, machine.name, [step.name for step in steps])
        loop = Loop(machine.host, steps, status, spec_path, jitter=lambda _low, _high: 1.0)
        return Rig(machine, systemd, clock, loop, spec_path)

    return build


def fixed(plan: Plan, name: str = "first") -> AnyStep:
    return Step(name, (), lambda _spec, _host: None, lambda _spec, _seen: plan)


def test_a_node_becomes_ready_and_says_so(rig: Build) -> None:
    agent = rig(*STEPS)
    last = agent.run(3)
    assert last.is_ready
    assert agent.systemd.all("STATUS")[-1] == last.message
    assert last.message.startswith("ready: manager in Swarm ")
    assert agent.status()["state"] == "ready"


def test_a_node_is_not_reported_as_ready_until_the_last_preparation_has_succeeded(
    rig: Build,
) -> None:
    agent = rig(fixed(done("fine")))
    states = []

    def start_unit() -> None:
        states.append(agent.status()["state"])
        if len(states) == 1:
            raise HostError("start", "a unit", "it is refused")

    agent.loop.before_ready = start_unit
    assert agent.run(2).is_ready
    assert states == ["starting", "waiting"]


def test_what_a_boot_takes_is_recorded_and_published_to_the_cluster(rig: Build) -> None:
    agent = rig(*STEPS)
    machine = agent.machine
    key = "nodeagent/demo/nodes/server11/timeline"
    agent.loop.timeline = Timeline(machine.host, key)
    assert agent.run(3).is_ready
    (boot,) = timeline.read(machine.files)
    assert [*boot.steps] == [step.name for step in STEPS]
    (published_boot,) = timeline.parse(machine.world.kv[key].value)
    assert published_boot.ready_s == boot.ready_s is not None


def test_ready_is_notified_before_the_first_cycle_and_once(rig: Build) -> None:
    states: list[tuple[int, object]] = []

    def observe(_spec: NodeSpec, _host: Host) -> None:
        states.append((len(agent.systemd.all("READY")), agent.status()["state"]))

    agent = rig(Step("first", (), observe, lambda _spec, _seen: wait("others")))
    agent.machine.files.texts[paths.STATUS] = '{"state": "ready"}'  # an earlier agent's
    agent.run(3)
    assert states == [(1, "starting"), (1, "waiting"), (1, "waiting")]
    assert agent.systemd.all("READY") == ["1"]


def test_status_names_each_change_while_it_is_made(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.run(1)
    statuses = agent.systemd.all("STATUS")
    assert "consul: pull image hashicorp/consul:1.21" in statuses
    assert statuses.index("consul: pull image hashicorp/consul:1.21") < len(statuses) - 1


@pytest.mark.parametrize(
    "plan",
    [done("fine"), wait("others"), block("no", fix="repair")],
    ids=["idle", "wait", "block"],
)
def test_the_watchdog_is_fed_all_the_time_the_loop_lives(rig: Build, plan: Plan) -> None:
    agent = rig(fixed(plan))
    agent.run(20 if plan.summary else 400)
    times = [agent.systemd.timed[0][0], *agent.systemd.fed(), agent.clock.t]
    gaps = [later - sooner for sooner, later in itertools.pairwise(times)]
    assert max(gaps) <= WATCHDOG_S / 3
    assert agent.clock.t - times[0] > 3 * WATCHDOG_S, "too short a time to say anything"


def test_a_step_that_hangs_is_not_fed(rig: Build) -> None:
    during: list[tuple[int, int]] = []

    def observe(_spec: NodeSpec, _host: Host) -> None:
        before = len(agent.systemd.fed())
        agent.clock.t += 10 * WATCHDOG_S
        during.append((before, len(agent.systemd.fed())))

    agent = rig(Step("first", (), observe, lambda _spec, _seen: done("at last")))
    agent.run(1)
    [(before, after)] = during
    assert before == after
    times = [t for t, _ in agent.systemd.timed]
    gaps = [later - sooner for sooner, later in itertools.pairwise(times)]
    assert max(gaps) > WATCHDOG_S, "systemd would have noticed"


def test_a_change_that_hangs_is_not_fed(rig: Build) -> None:
    class Hang:
        def __str__(self) -> str:
            return "hang"

        def apply(self, host: Host) -> None:
            fed = len(host.systemd.fed())
            host.clock.t += 10 * WATCHDOG_S
            assert len(host.systemd.fed()) == fed
            raise HostError("hang", "for", "ever")

    last = rig(fixed(change(Hang()))).run(1)
    assert last.message == "failing at first: could not hang for: ever"


def test_a_spec_wrong_at_the_start_is_raised_before_ready(rig: Build) -> None:
    agent = rig(fixed(done("fine")))
    agent.spec_path.write_text(SPEC_TEXT.replace("role: server", "role: boss"))
    with pytest.raises(SpecError, match="role"):
        agent.run(1)
    assert agent.systemd.all("READY") == []
    assert agent.cycles == 0


@pytest.mark.parametrize(
    "break_it",
    [
        pytest.param(lambda path: path.write_text("cluster: [\n"), id="not-yaml"),
        pytest.param(lambda path: path.write_text("role: server\n"), id="keys-missing"),
        pytest.param(lambda path: path.unlink(), id="removed"),
    ],
)
def test_a_spec_turning_wrong_blocks_changes_nothing_and_ends_when_fixed(
    rig: Build, break_it: Callable[[Path], object]
) -> None:
    agent = rig(*STEPS)
    assert agent.run(2).is_ready
    before = dict(agent.machine.files.texts)
    before.pop(paths.STATUS)
    units = dict(agent.machine.systemd.units)
    agent.systemd.timed.clear()
    break_later(agent, break_it)
    last = agent.run(agent.cycles + 3)
    assert last.is_blocked
    assert last.message.startswith(f"blocked at spec: {agent.spec_path}")
    assert agent.systemd.all("STATUS")[-1] == last.message
    assert agent.status()["state"] == "blocked"
    after = dict(agent.machine.files.texts)
    after.pop(paths.STATUS)
    assert after == before
    assert agent.machine.systemd.units == units
    agent.spec_path.write_text(SPEC_TEXT)
    agent.clock.on_wait = lambda: None
    assert agent.run(agent.cycles + 1).is_ready
    assert "'spec':" not in str(agent.status()["steps"])


def break_later(agent: Rig, break_it: Callable[[Path], object]) -> None:
    """Break the spec during the next pause."""

    def once() -> None:
        agent.clock.on_wait = lambda: None
        break_it(agent.spec_path)

    agent.clock.on_wait = once


def test_a_changed_spec_is_taken_up_without_a_restart(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.run(2)
    break_later(agent, lambda path: path.write_text(SPEC_TEXT + "engine: {log: {max_file: 3}}\n"))
    assert agent.run(agent.cycles + 3).is_ready
    assert '"max-file": "3"' in agent.machine.files.texts[paths.DAEMON_JSON]


def test_the_round_of_another_process_is_waited_for(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.machine.files.held.add(paths.LOCK)
    last = agent.run(3)
    assert last.message == (
        "waiting at lock for another nodeagent to finish its round on this machine"
    )
    assert not agent.machine.files.exists(paths.IDENTITY)
    agent.machine.files.held.clear()
    assert agent.run(agent.cycles + 2).is_ready


def test_the_lock_is_free_between_rounds(rig: Build) -> None:
    agent = rig(fixed(wait("others")))
    held: list[bool] = []
    agent.clock.on_wait = lambda: held.append(agent.machine.files.is_locked(paths.LOCK))
    agent.run(3)
    assert held == [False, False]


class FullDisk(FakeFiles):
    """Nothing can be written any more."""

    def write(self, path: Path, _text: str, _mode: int | None) -> None:
        raise HostError("write", path, "No space left on device")


def test_a_status_file_that_cannot_be_written_stops_nothing(
    rig: Build, caplog: pytest.LogCaptureFixture
) -> None:
    agent = rig(fixed(done("fine")))
    agent.loop.status.files = FullDisk()
    with caplog.at_level(logging.WARNING, "nodeagent.agent.status"):
        assert agent.run(2).is_ready
    agent.loop.status.files = agent.machine.files
    agent.run(agent.cycles + 1)
    assert agent.status()["state"] == "ready", "written once it can be, without a further change"
    assert caplog.text.count("could not write /run/nodeagent/status.json: No space left") == 1


def test_a_lock_that_cannot_be_made_is_tried_again(rig: Build) -> None:
    class NoLock(FakeFiles):
        def try_lock(self, path: Path) -> object:
            raise HostError("lock", path, "Read-only file system")

    agent = rig(fixed(done("fine")))
    agent.loop.host = replace(agent.loop.host, files=NoLock())
    last = agent.run(2)
    assert last.message == (
        "failing at lock: could not lock /run/nodeagent/lock: Read-only file system"
    )
    agent.loop.host = agent.machine.host
    assert agent.run(agent.cycles + 1).is_ready


def pauses(agent: Rig) -> list[tuple[float, float]]:
    """Each pause, with how long the wait had lasted by then."""
    lasted, pairs = 0.0, []
    for wait_s in agent.clock.waits:
        pairs.append((lasted, wait_s))
        lasted += wait_s
    return pairs


def test_the_pause_is_a_twentieth_of_the_wait_between_its_bounds(rig: Build) -> None:
    agent = rig(fixed(wait("others")))
    agent.run(300)
    for lasted, slept in pauses(agent):
        assert slept == pytest.approx(
            min(max(MIN_RETRY_S, BACKOFF_FACTOR * lasted), MAX_RETRY_S)
        ), lasted
    assert agent.clock.waits[0] == pytest.approx(MIN_RETRY_S)
    assert agent.clock.waits[-1] == MAX_RETRY_S


def test_a_new_message_makes_the_pause_short_again(rig: Build) -> None:
    messages = iter(["old"] * 150 + ["new"] * 50)
    step = Step("first", (), lambda _spec, _host: next(messages), lambda _spec, state: wait(state))
    agent = rig(step)
    agent.run(160)
    assert agent.clock.waits[148] > 1
    assert agent.clock.waits[150] == pytest.approx(MIN_RETRY_S)


def test_changes_that_never_help_do_not_keep_the_pause_short(rig: Build) -> None:
    class InVain:
        def __str__(self) -> str:
            return "start what falls over at once"

        def apply(self, host: Host) -> None:
            pass

    agent = rig(fixed(change(InVain())))
    agent.run(300)
    assert agent.clock.waits[-1] == MAX_RETRY_S


def test_the_same_failure_is_one_log_line_and_one_wait(
    rig: Build, caplog: pytest.LogCaptureFixture
) -> None:
    """Though it names another server each time."""
    servers = itertools.cycle((11, 12, 13))

    def observe(_spec: NodeSpec, _host: Host) -> None:
        raise HostError("ask", "Consul", f"dial tcp 10.10.0.{next(servers)}:8300: no route to host")

    agent = rig(Step("first", (), observe, lambda _spec, _seen: done("never")))
    with caplog.at_level(logging.INFO, "nodeagent.agent.loop"):
        agent.run(300)
    (message,) = caplog.messages
    assert message.startswith("failing at first: could not ask Consul: dial tcp 10.10.0.11:8300")
    assert agent.clock.waits[-1] == MAX_RETRY_S


def test_a_ready_node_sleeps_long(rig: Build) -> None:
    agent = rig(fixed(done("fine")))
    agent.run(3)
    assert sum(agent.clock.waits) == pytest.approx(2 * IDLE_INTERVAL_S)


@pytest.mark.parametrize("fault", ["no leader", "hung"])
def test_a_ready_node_notices_soon_that_consul_is_led_no_more(rig: Build, fault: str) -> None:
    agent = rig(*STEPS)
    assert agent.run(2).is_ready
    began, machine = agent.clock.t, agent.machine

    def once() -> None:
        agent.clock.on_wait = lambda: None
        if fault == "hung":
            machine.hung_programs.add("Consul")
        else:
            machine.systemd.stop(paths.CONSUL_UNIT)

    agent.clock.on_wait = once
    agent.run(agent.cycles + 2)
    assert agent.clock.t - began < IDLE_INTERVAL_S
    assert sum(agent.clock.waits[-1:]) == WATCHDOG_INTERVAL_S


def test_a_paused_node_goes_on_soon_after_resume(rig: Build) -> None:
    agent = rig(fixed(done("fine")))
    files = agent.machine.files
    files.write(paths.PAUSED, "{}", 0o600)
    agent.clock.on_wait = lambda: files.remove(paths.PAUSED)
    began = agent.clock.t
    assert not agent.run(2).paused
    assert agent.clock.t - began <= RESUME_POLL_S


def test_an_event_ends_the_sleep(rig: Build) -> None:
    agent = rig(fixed(done("fine")))
    agent.clock.events = 3
    began = agent.clock.t
    agent.run(4)
    assert agent.clock.t == began
    assert len(agent.clock.waits) == 3


def test_an_event_after_a_slow_boot_is_followed_at_once(rig: Build) -> None:
    def observe(_spec: NodeSpec, _host: Host) -> None:
        agent.clock.t += 0 if agent.cycles else 40  # s that the first round takes

    agent = rig(Step("first", (), observe, lambda _spec, _seen: done("fine")))
    agent.clock.events = 1
    began = agent.clock.t
    agent.run(2)
    assert agent.clock.t - began == 40


def test_an_event_reaches_a_step_that_is_done_while_another_waits(rig: Build) -> None:
    rounds = []
    first = Step("first", (), lambda _s, _h: rounds.append(agent.cycles), lambda _s, _o: done("ok"))
    agent = rig(first, fixed(wait("something"), "second"))
    agent.clock.events = 1
    agent.run(3)
    assert rounds == [0, 1], "the third round follows no event, and takes the step as known"


def counted(name: str, runs: list[str]) -> AnyStep:
    return Step(name, (), lambda _spec, _host: runs.append(name), lambda _spec, _seen: done("ok"))


def test_partial_rounds_do_not_postpone_the_full_one(rig: Build) -> None:
    runs: list[str] = []
    agent = rig(counted("first", runs), counted("second", runs))

    def event() -> None:
        agent.clock.t += 0.4 * IDLE_INTERVAL_S
        agent.loop.wakeups.wake_steps({"second"})

    agent.clock.on_wait = event
    agent.clock.events = 3
    agent.run(4)
    assert runs == ["first", "second", "second", "second", "first", "second"]


def test_an_event_for_all_steps_is_not_lost_beside_one_for_some(rig: Build) -> None:
    runs: list[str] = []
    agent = rig(counted("first", runs), counted("second", runs))
    agent.loop.wakeups.wake()
    agent.loop.wakeups.wake_steps({"second"})
    agent.clock.events = 1
    agent.run(2)
    assert runs == ["first", "second"] * 2


def test_a_partial_round_holds_what_requires_a_step_that_is_no_longer_done(rig: Build) -> None:
    plans = iter([done("ok"), wait("others")])
    first = Step("first", (), lambda _spec, _host: next(plans), lambda _spec, plan: plan)
    agent = rig(first, replace(fixed(done("ok"), "second"), requires=("first",)))
    agent.loop.wakeups.wake_steps({"first"})
    agent.clock.events = 1
    assert [result.state for result in agent.run(2).results] == ["waiting", "held"]


def test_a_waiting_server_still_admits_workers(rig: Build) -> None:
    runs: list[str] = []
    rig(counted("quorum", runs), counted("access", runs), fixed(wait("a Swarm"), "swarm")).run(3)
    assert runs == ["quorum", "access", "access", "access"]


def test_endless_events_leave_time_for_other_work(
    rig: Build, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker's root can change what all servers watch, again and again."""

    def observe(_spec: NodeSpec, _host: Host) -> None:
        agent.clock.t += 1  # s that a round takes

    def wait_for_event(timeout_s: float) -> bool:
        agent.clock.t += min(timeout_s, 0.1)
        return timeout_s > 0.1

    agent = rig(Step("first", (), observe, lambda _spec, _seen: done("fine")))
    monkeypatch.setattr(agent.clock, "wait", wait_for_event)
    began = agent.clock.t
    agent.run(10)
    assert agent.clock.t - began < 10 * 1.2, "events are handled at once"
    began = agent.clock.t
    agent.run(110)
    assert agent.clock.t - began > 100 * 2, "but not for ever"


@pytest.mark.parametrize("factor", [0.8, 1.2])
def test_jitter_spreads_the_pause_by_a_fifth(rig: Build, factor: float) -> None:
    asked: list[tuple[float, float]] = []

    def jitter(low: float, high: float) -> float:
        asked.append((low, high))
        return factor

    agent = rig(fixed(done("fine")))
    agent.loop.jitter = jitter
    agent.run(2)
    assert asked == [(0.8, 1.2)]
    assert sum(agent.clock.waits) == pytest.approx(IDLE_INTERVAL_S * factor)


def test_a_deadline_ends_the_run(rig: Build) -> None:
    agent = rig(fixed(wait("others")))
    began = agent.clock.t
    last = agent.run(10**9, deadline_s=60)
    assert agent.clock.t - began == pytest.approx(60)
    assert last.message == "waiting at first for others"


def test_one_log_line_for_each_new_message(rig: Build, caplog: pytest.LogCaptureFixture) -> None:
    messages = iter(["one", "one", "two", "two", "two"])
    step = Step("first", (), lambda _spec, _host: next(messages), lambda _spec, state: wait(state))
    with caplog.at_level(logging.INFO, "nodeagent.agent.loop"):
        rig(step).run(5)
    assert caplog.messages == ["waiting at first for one", "waiting at first for two"]


def test_the_nodes_checks_in_consul_follow_the_truth(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.run(2)
    ttl_checks = agent.machine.consul.ttl_checks
    assert ttl_checks == {"nodeagent:nodeagent": "passing", "nodeagent:docker-engine": "passing"}
    agent.machine.files.texts[paths.DAEMON_JSON] = "{"
    assert agent.run(agent.cycles + 1).is_blocked
    assert ttl_checks == {"nodeagent:nodeagent": "critical", "nodeagent:docker-engine": "critical"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda agent: setattr(agent.machine.files, "free_space_bytes", 1 << 20),
            "the disk is full",
        ),
        (lambda agent: agent.spec_path.write_text(f"{SPEC_TEXT}no-such-key: 1\n"), "unknown key"),
        (lambda agent: agent.spec_path.write_text(SPEC_TEXT.replace("10.10", "192.0")), "none of"),
    ],
    ids=["disk", "spec", "address"],
)
def test_a_node_that_is_blocked_early_on_says_so_to_consul(
    rig: Build, change: Callable[[Rig], object], message: str
) -> None:
    """Others would read that its agent is silent, and that its last status was: ready."""
    agent = rig(*STEPS)
    agent.run(2)
    ttl_checks = agent.machine.consul.ttl_checks
    ttl_checks.clear()
    break_later(agent, lambda _: change(agent))
    assert message in agent.run(agent.cycles + 3).message
    assert ttl_checks == {"nodeagent:nodeagent": "critical", "nodeagent:docker-engine": "passing"}


def test_a_ready_node_updates_its_ttl_checks_before_they_expire(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.run(2)
    agent.machine.consul.ttl_checks.clear()
    began = agent.clock.t
    agent.run(agent.cycles + 2)
    assert agent.clock.t - began < 90
    assert agent.machine.consul.ttl_checks["nodeagent:nodeagent"] == "passing"


def test_a_paused_node_whose_consul_is_to_change_updates_its_ttl_checks(rig: Build) -> None:
    agent = rig(*STEPS)
    agent.run(2)
    pause.begin(agent.machine.host, "root", "a look")
    agent.machine.files.texts[paths.CONSUL_CONFIG] = "{}"
    agent.machine.consul.ttl_checks.clear()
    assert agent.run(agent.cycles + 2).paused
    assert agent.machine.consul.ttl_checks["nodeagent:docker-engine"] == "passing"


class Watched:
    """Stands in for what can be watched, and records what it was asked to watch."""

    def __init__(self, name: str, asked: set[str]) -> None:
        self.name, self.asked = name, asked

    def watch(self, *arguments: object) -> None:
        """Of the Engine's events and of Consul's keys alike, the first word may say which."""
        of = arguments[0] if isinstance(arguments[0], str) else ""
        self.asked.add(f"{self.name} {of}".strip())

    def unit(self, _name: str) -> Unit:
        return Unit("loaded", "active")

    def watch_rules(self, *_arguments: object) -> None:
        self.asked.add(f"{self.name} rules")


@pytest.mark.parametrize(
    ("role", "version", "keys"),
    [
        pytest.param("server", "26.1.5", {"nodeagent/demo/"}, id="server"),
        pytest.param("worker", "26.1.5", {"nodeagent/demo/worker/"}, id="worker"),
        pytest.param(
            *("server", "20.10.5+dfsg1", {"nodeagent/demo/", "docker/swarm/leader"}), id="classic"
        ),
    ],
)
def test_the_loop_watches_everything_that_should_wake_it(
    role: str, version: str, keys: set[str]
) -> None:
    machine = World().machine(make_spec(role=role), "10.10.0.11")
    machine.program.installed_version = version
    asked: set[str] = set()
    names = ("systemd", "consul", "system_engine", "network")
    stand_ins: dict[str, Any] = {name: Watched(name, asked) for name in names}
    host = replace(machine.host, **stand_ins)
    threads = watch(
        host,
        machine.spec,
        threading.Event(),
        Wakeups(host.clock),
        wake_registrar=lambda: None,
        wake_publisher=lambda: None,
    )
    for thread in threads:
        thread.join()
        assert thread.daemon, "none of them keeps the agent from ending"
    assert asked == {
        *("systemd docker.service", "system_engine", "network rules"),
        *(f"consul {key}" for key in keys),
    }


def test_a_node_that_does_not_get_on_says_why(rig: Build) -> None:
    """Once it has been stuck for long enough, and again only now and then."""
    asked: list[float] = []
    verdicts = itertools.chain(["", "BROKEN host.disk.space: / is full"], itertools.repeat("gone"))
    agent = rig(fixed(wait("others"), "swarm"))

    def ask() -> str:
        asked.append(agent.clock.t)
        return next(verdicts)

    agent.loop.diagnose = ask
    began = agent.clock.t
    agent.loop.run(lambda _: len(asked) == 3)
    assert asked[0] - began >= STUCK_S
    assert min(after - before for before, after in itertools.pairwise(asked)) >= STUCK_S
    statuses = agent.systemd.all("STATUS")
    assert "waiting at swarm for others; BROKEN host.disk.space: / is full" in statuses
    assert agent.status()["diagnosis"] == "gone"
