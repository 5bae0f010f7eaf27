"""The agent's loop: run a cycle, report how the node stands, and sleep until something may be new.

`Loop.run` is the whole of it. Each round reads the spec again, runs one cycle over all steps
(`converge/cycle.py`), and tells systemd, the status file, Prometheus and Consul what came of it.
How long it then sleeps depends on how the node stands; `watch` ends the sleep when another thread
has seen something move. The verbs `apply` and `leave` run the same loop, until the node is ready.

systemd's watchdog (`WatchdogSec=60`) is fed only from this loop and what it calls, where every call
to the outside has a time-out. So a loop that hangs is killed and started again.
"""

from __future__ import annotations

import contextlib
import logging
import random
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.agent import metrics
from nodeagent.agent.baseline_timer import Pictures
from nodeagent.agent.rate_limit import Pace
from nodeagent.agent.status import StatusFile
from nodeagent.agent.timeline import Timeline
from nodeagent.converge import pause
from nodeagent.converge.cycle import Apply, Cycle, StepResult, run_cycle
from nodeagent.converge.plan import Step
from nodeagent.errors import HostError, SpecError
from nodeagent.features.backups.timer import Backups
from nodeagent.machine.model import Callback, Health, service_id
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec as spec_module
from nodeagent.spec.spec import Spec
from nodeagent.steps.classic import membership
from nodeagent.steps.consul import consul_runtime, node_registration
from nodeagent.steps.node.identity import former_name, recorded_role
from nodeagent.steps.swarm import mode

log = logging.getLogger(__name__)

SETTLED_S = 30.0  # between rounds when everything is right; events come sooner
REPORT_S = SETTLED_S / 2  # after which Consul and Prometheus are told the same again
STUCK_S = 120.0  # after so long with the same trouble, and then as often, diagnose is asked
FEED_S = 10.0  # between feedings of the watchdog, which allows 60 s
RESUMED_S = 1.0  # until a paused node notices that it is to go on

# The pause between rounds while the node waits for something: a twentieth of the time that this has
# lasted. So what comes is noticed 5 % late, and a wait of hours costs little.
SHARE = 0.05
SHORTEST_S = 0.05
LONGEST_S = 5.0
# But no less than three times what a round takes: what is waited for may need the same processor.
ROUNDS = 3


@dataclass
class _Report:
    """What somebody was told last, and when.

    It is told again when there is news, and else every REPORT_S: its age says whether the agent
    runs.
    """

    content: object = None
    told_at: float = 0.0  # by the monotonic clock

    def is_due(self, content: object, now: float) -> bool:
        return content != self.content or now - self.told_at > REPORT_S


@dataclass(frozen=True)
class _KnownCycle:
    """The last cycle. Until `expires`, its steps that were done are taken as they were.

    A node that waits runs short rounds like that, and notices soon what has come. After LONGEST_S
    it looks at everything again.
    """

    expires: float = 0.0  # by the monotonic clock
    spec: Spec | None = None
    cycle: Cycle = Cycle(())

    def results(self, spec: Spec, now: float) -> dict[str, StepResult]:
        """Return the results that still hold; none after any change, to the spec or the node."""
        if now >= self.expires or spec != self.spec:
            return {}
        if self.cycle.made_changes or not self.cycle.is_pending:
            return {}
        settled_results = filter(_is_settled, self.cycle.results)
        return {result.name: result for result in settled_results}


@dataclass
class Loop:
    """Converges this node, again and again."""

    host: Host
    steps: Sequence[Step]
    status: StatusFile
    spec_path: Path
    apply: Apply | None = None  # makes each change; None: cycle.make
    turn: Step | None = None  # comes before the others when the node gets another role or name
    jitter: Callable[[float, float], float] = random.uniform  # keeps nodes from acting in step
    diagnose: Callable[[], str] | None = None  # the cause, in one line; "" if none is found
    timeline: Timeline | None = None
    pictures: Pictures | None = None
    backups: Backups | None = None
    followers: Sequence[Callable[[Spec], None]] = ()  # each gets the present spec, each round
    changes_made: int = 0
    _diagnosed_at: float = field(default=float("-inf"), init=False)  # by the monotonic clock
    _told_consul: _Report = field(default_factory=_Report, init=False)
    _told_prometheus: _Report = field(default_factory=_Report, init=False)
    _spec: Spec | None = field(default=None, init=False)  # of the last round that could read it
    _engine_health: Health = field(default="critical", init=False)  # as Consul was told last
    _known: _KnownCycle = field(default=_KnownCycle(), init=False)
    _round_s: float = field(default=0.0, init=False)  # what the next round is likely to take
    _pace: Pace = field(default_factory=Pace, init=False)

    def run(self, until: Callable[[Cycle], bool], deadline_s: float | None = None) -> Cycle:
        """Cycle until `until` says so, or until `deadline_s` has passed; return the last cycle.

        Raises SpecError if the spec is wrong to begin with. One that becomes wrong later blocks
        the node and changes nothing.
        """
        spec = spec_module.load(self.spec_path, Spec)
        self._announce(spec)
        clock = self.host.clock
        deadline = float("inf")
        if deadline_s is not None:
            deadline = clock.monotonic() + deadline_s
        trouble = ""
        trouble_began = clock.monotonic()
        has_news = False
        while True:
            if self.timeline:
                self.timeline.begin()
            round_began = clock.monotonic()
            cycle = self._cycle()
            self.changes_made += cycle.made_changes
            if cycle.made_changes and cycle.is_ready:  # what is pending has just got further
                trouble_began = clock.monotonic()
            if cycle.trouble != trouble:
                trouble = cycle.trouble
                trouble_began = clock.monotonic()
                log.info("%s", cycle.sentence)
            trouble_s = clock.monotonic() - trouble_began
            self._report(cycle, trouble_s)
            now = clock.monotonic()
            if has_news:
                self._pace.count(round_began, now)
            if until(cycle) or now >= deadline:
                return cycle
            pause_s = self._pause_s(cycle, now - trouble_began)
            pause_s = min(pause_s, deadline - now)
            step_names = [result.name for result in cycle.results]
            has_leader = cycle.is_ready and "quorum" in step_names
            has_news = self._sleep(pause_s, has_leader=has_leader, is_paused=bool(cycle.paused))
            if has_news:  # it may concern any step, also one that was done a moment ago
                self._known = _KnownCycle()

    def _announce(self, spec: Spec) -> None:
        """Replace the last agent's status, and tell systemd that the loop runs."""
        self.status.about = {
            "cluster": spec.cluster,
            "role": spec.role,
            "security": spec.security or "on",
        }
        self.status.write()
        self.host.systemd.notify(READY="1")

    def _report(self, cycle: Cycle, trouble_s: float) -> None:
        """Tell how the node stands after a round; Consul was told while the round had its lock."""
        cause = self._cause(cycle, trouble_s)
        self.status.settle(cycle, cause)
        self._tell_prometheus()
        for follow in self.followers:
            if self._spec is not None:
                follow(self._spec)
        sentence = f"{cycle.sentence}; {cause}" if cause else cycle.sentence
        self.host.systemd.notify(STATUS=sentence, WATCHDOG="1")
        if self.timeline:
            self.timeline.settle(cycle)
        if self.pictures:
            self.pictures.settle(is_ready=cycle.is_ready and not cycle.paused)
        if self.backups and self._spec and cycle.is_ready:
            self.backups.settle(self._spec, is_paused=bool(cycle.paused))

    def _pause_s(self, cycle: Cycle, trouble_s: float) -> float:
        pause_s = SETTLED_S
        if cycle.is_pending and not cycle.paused:
            pause_s = _retry_s(trouble_s, self._round_s)
        return pause_s * self.jitter(0.8, 1.2)

    def _cause(self, cycle: Cycle, trouble_s: float) -> str:
        """Return what `diagnose` says of a node that gets no further; "" for any other.

        It is asked again after STUCK_S, for it starts a program each time.
        """
        is_stuck = not cycle.is_ready and not cycle.paused and trouble_s >= STUCK_S
        if self.diagnose is None or not is_stuck:
            self._diagnosed_at = float("-inf")
            return ""
        now = self.host.clock.monotonic()
        last_cause = self.status.diagnosis
        if now - self._diagnosed_at < STUCK_S:
            return last_cause
        self._diagnosed_at = now
        cause = self.diagnose()
        if cause and cause != last_cause:
            log.warning("%s", cause)
        return cause

    def _cycle(self) -> Cycle:
        """Run one cycle by the spec as it is now, while no other nodeagent does.

        What keeps it from that is told as a step of its own: `spec` or `lock`.
        """
        try:
            paused = pause.sentence(self.host.files)
            loaded_spec = spec_module.load(self.spec_path, Spec)
            spec = consul_runtime.settle(loaded_spec, self.host)
            self._spec = spec
        except SpecError as error:
            obstacle = StepResult("spec", "blocked", error.sentence)
            cycle = Cycle((obstacle,), paused)
            self._tell_consul(cycle)
            return cycle
        except HostError as error:
            obstacle = StepResult("spec", "failing", str(error))
            return Cycle((obstacle,))
        try:
            with self.host.files.try_lock(paths.LOCK) as is_ours:
                if not is_ours:
                    sentence = "another nodeagent to finish its round on this machine"
                    obstacle = StepResult("lock", "waiting", sentence)
                    return Cycle((obstacle,), paused)
                cycle = self._cycle_under_lock(spec)
                self._tell_consul(cycle)
                return cycle
        except HostError as error:
            obstacle = StepResult("lock", "failing", str(error))
            return Cycle((obstacle,))

    def _cycle_under_lock(self, spec: Spec) -> Cycle:
        """Run one cycle of the kind that is due: paused, with a turn, or an ordinary one."""
        # Read again: from now on, whoever begins a pause waits for this round to end.
        paused = pause.sentence(self.host.files)
        if paused:
            return run_cycle(spec, self.host, self.steps, self._progress, paused=paused)
        identity_record = self.host.files.read(paths.IDENTITY)
        role = recorded_role(identity_record) or spec.role
        has_new_role = role != spec.role
        if self.turn is not None and (has_new_role or former_name(spec, self.host)):
            spec_in_old_role = replace(spec, role=role)
            return self._cycle_with_turn(self.turn, spec, spec_in_old_role)
        return self._cycle_in_role(spec)

    def _cycle_with_turn(self, turn: Step, new_spec: Spec, old_spec: Spec) -> Cycle:
        """Take up a new role or name before anything else.

        Nothing else is done while that waits or fails. Where it is blocked, the node goes on in the
        role that it has.
        """
        turned = self._run_steps(new_spec, (turn,))
        if not (turned.is_ready or turned.is_blocked):
            return turned
        spec = new_spec if turned.is_ready else old_spec
        rest = self._run_steps(spec, self.steps)
        return Cycle(turned.results + rest.results)

    def _cycle_in_role(self, spec: Spec) -> Cycle:
        """Run one cycle, in which what was done a moment ago may be taken as known."""
        clock = self.host.clock
        began = clock.monotonic()
        known = self._known.results(spec, began)
        cycle = self._run_steps(spec, self.steps, known)
        ended = clock.monotonic()
        expires = self._known.expires if known else ended + LONGEST_S
        self._known = _KnownCycle(expires, spec, cycle)
        # The next round takes as long, unless changes were made in this one, or the next is the
        # first that leaves steps out.
        has_settled_steps = any(map(_is_settled, cycle.results))
        is_next_shorter = not known and has_settled_steps
        is_like_next = not cycle.made_changes and not is_next_shorter
        self._round_s = ended - began if is_like_next else 0.0
        return cycle

    def _run_steps(
        self, spec: Spec, steps: Sequence[Step], known: Mapping[str, StepResult] | None = None
    ) -> Cycle:
        """Run one cycle that may change the node."""
        return run_cycle(spec, self.host, steps, self._progress, self.apply, known)

    def _progress(self, result: StepResult) -> None:
        self.status.update(result)
        if self.timeline:
            self.timeline.note(result)
        if result.state == "changing":
            self.host.systemd.notify(STATUS=f"{result.name}: {result.sentence}")

    def _tell_consul(self, cycle: Cycle) -> None:
        """Set this node's and its Engine's health checks in Consul, if it can be reached.

        Others read there how the node stands, and take a check that expires for a silent agent.
        """
        states = {result.name: result.state for result in cycle.results}
        node_health = _node_health(cycle)
        engine_health = self._engine_health  # stays as it was where nobody has looked
        engine_state = states.get("engine", "held")
        if engine_state in ("done", "due"):
            engine_health = "passing"
        elif engine_state != "held":
            engine_health = "critical"
        report = (node_health, engine_health, cycle.trouble)
        now = self.host.clock.monotonic()
        if not self._told_consul.is_due(report, now):
            return
        if states.get("consul") in ("waiting", "failing", "changing"):
            return  # it is known to give no answer, and none is waited for
        healths = (node_health, engine_health)
        try:
            registered = self.host.consul.services()
            for name, health in zip(node_registration.VOUCHED, healths, strict=True):
                service = service_id(name)
                if service in registered:
                    self.host.consul.vouch(service, health, cycle.sentence)
        except HostError as error:
            log.debug("%s", error)
            return
        self._told_consul = _Report(report, now)
        self._engine_health = engine_health

    def _tell_prometheus(self) -> None:
        """Write the metrics, if this is the agent: the status file and they are its alone."""
        if self.status.files is None:
            return
        now = self.host.clock.monotonic()
        body = self.status.body
        state = body["state"]
        if not self._told_prometheus.is_due(state, now):
            return
        self._told_prometheus = _Report(state, now)
        try:
            metrics.publish(self.host, self.status.about, body)
        except HostError as error:
            log.debug("%s", error)

    def _sleep(self, pause_s: float, *, has_leader: bool, is_paused: bool) -> bool:
        """Sleep until `pause_s` has passed, an event wakes, or Consul has lost the leader it had.

        `nodeagent resume` ends the sleep of a paused node, too. The watchdog is fed meanwhile.
        Returns whether there was an event.
        """
        clock = self.host.clock
        has_news = False
        end = clock.monotonic() + pause_s
        while (left_s := end - clock.monotonic()) > 0:
            self.host.systemd.notify(WATCHDOG="1")
            longest_s = RESUMED_S if is_paused else FEED_S
            if clock.wait(min(left_s, longest_s)):
                has_news = True
                now = clock.monotonic()
                end = min(end, now + self._pace.rest_s(now))
            elif has_leader and not self._has_leader():
                break
            if is_paused and not self.host.files.exists(paths.PAUSED):
                break
        return has_news

    def _has_leader(self) -> bool:
        """Ask Consul. No event tells it: a blocking query waits on when its server is cut off."""
        try:
            return bool(self.host.consul.leader())
        except HostError:
            return False


def _is_settled(result: StepResult) -> bool:
    return result.state == "done" and not result.is_pending


def _node_health(cycle: Cycle) -> Health:
    if cycle.is_ready:
        return "passing"
    if cycle.is_blocked and not cycle.paused:
        return "critical"
    return "warning"


def _retry_s(waited_s: float, round_s: float) -> float:
    """Return the pause before the next round of a node that has waited for so long."""
    pause_s = max(SHORTEST_S, SHARE * waited_s, ROUNDS * round_s)
    return min(pause_s, LONGEST_S)


def watch(
    host: Host, spec: Spec, stop: threading.Event, on_consul_news: Callback
) -> tuple[threading.Thread, ...]:
    """Start threads that wake the loop, until `stop`, when something moves that it has to see to.

    That is: the Engine or a container of ours has ended, a routing rule has gone, the cluster's
    record in Consul has changed, a classic Swarm has another leader, or a new machine's packages
    are installed. `on_consul_news` is called, too, after an outage of Consul.
    """

    wake = host.clock.wake

    def on_engine() -> None:
        host.systemd.watch(paths.ENGINE_UNIT, wake, stop)

    def on_consul() -> None:
        # A server has to see to everything below the cluster's prefix, a worker only to what
        # concerns all workers. If it were woken by every other's keys, each node that joins would
        # have all the others ask Consul.
        keys = spec.key_prefix if spec.is_server else f"{spec.key_prefix}worker/"

        def wake_all() -> None:
            wake()
            on_consul_news()

        host.consul.watch(keys, wake_all, stop)

    def on_primary() -> None:
        is_classic = False
        with contextlib.suppress(HostError):  # its program cannot be read: the slow timer is left
            is_classic = mode.decide(spec, host).is_classic
        if is_classic:
            host.consul.watch(membership.LEADER, wake, stop)

    def on_containers() -> None:
        host.system_engine.watch(wake, stop)

    def on_rules() -> None:
        host.network.watch_rules(wake, stop)

    def on_packages() -> None:
        host.files.watch_lock(paths.PACKAGES_PENDING, wake)

    threads = []
    for watcher in (on_engine, on_consul, on_primary, on_containers, on_rules, on_packages):
        thread = threading.Thread(target=watcher, name=watcher.__name__, daemon=True)
        thread.start()
        threads.append(thread)
    return tuple(threads)
