"""The agent's loop: run a cycle, report how the node stands, and sleep until something may be new.

`Loop.run` is the whole of it. Each round reads the spec again, runs one cycle over all steps
(`converge/cycle.py`), and tells systemd, the status file, Prometheus and Consul what came of it.
How long it then sleeps depends on how the node stands; a thread of `watchers.py` ends the
sleep when something has happened. The verbs `apply` and `leave` run the same loop, until the node is ready.

systemd's watchdog (`WatchdogSec=60`) is fed only from this loop and what it calls, where every call
to the outside has a time-out. So a loop that hangs is killed and started again.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.agent import watchers
from nodeagent.agent.health_reports import HealthReports
from nodeagent.agent.rate_limit import RateLimit
from nodeagent.agent.status import StatusFile
from nodeagent.agent.timeline import Timeline
from nodeagent.converge import pause
from nodeagent.converge.cycle import Apply, Cycle, StepResult, run_cycle
from nodeagent.converge.plan import AnyStep
from nodeagent.errors import HostError, SpecError
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec as spec_module
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.steps.node import node_spec
from nodeagent.steps.node.identity import former_name, recorded_role

log = logging.getLogger(__name__)

SETTLED_S = 30.0  # between rounds when everything is right; events come sooner
STUCK_S = 120.0  # after so long with the same message, and then as often, diagnose is asked
FEED_S = 10.0  # between feedings of the watchdog, which allows 60 s
RESUMED_S = 1.0  # until a paused node notices that it is to go on

# The pause between rounds while the node waits for something: a twentieth of the time that this has
# lasted. So what comes is noticed 5 % late, and a wait of hours costs little.
SHARE = 0.05
SHORTEST_S = 0.05
LONGEST_S = 5.0
# But no less than three times what a round takes: what is waited for may need the same processor.
ROUNDS = 3


#: Is called after each round, with the last valid spec. A HostError is logged, and stops nothing.
AfterRound = Callable[[NodeSpec, Cycle], None]


@dataclass(frozen=True)
class _KnownCycle:
    """The last cycle. Until `expires`, its steps that were done are taken as they were.

    A node that waits runs short rounds like that, and notices soon what has come. After LONGEST_S
    it looks at everything again.
    """

    expires: float = 0.0  # by the monotonic clock
    spec: NodeSpec | None = None
    cycle: Cycle = Cycle(())

    def results(self, spec: NodeSpec, now: float) -> dict[str, StepResult]:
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
    steps: Sequence[AnyStep]
    status: StatusFile
    spec_path: Path
    apply: Apply | None = None  # makes each change; None: `apply_change`
    role_step: AnyStep | None = (
        None  # comes before the others when the node gets another role or name
    )
    jitter: Callable[[float, float], float] = random.uniform  # keeps nodes from acting in step
    diagnose: Callable[[], str] | None = None  # the cause, in one line; "" if none is found
    timeline: Timeline | None = None
    after_round: Sequence[AfterRound] = ()
    changes_made: int = 0
    _diagnosed_at: float = field(default=float("-inf"), init=False)  # by the monotonic clock
    _reports: HealthReports = field(init=False)
    _spec: NodeSpec | None = field(default=None, init=False)  # of the last round that could read it
    _known: _KnownCycle = field(default=_KnownCycle(), init=False)
    _round_s: float = field(default=0.0, init=False)  # what the next round is likely to take
    _rate_limit: RateLimit = field(default_factory=RateLimit, init=False)

    def __post_init__(self) -> None:
        self._reports = HealthReports(self.host)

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
        last_message = ""
        unchanged_since = clock.monotonic()
        was_woken = False
        while True:
            if self.timeline:
                self.timeline.begin()
            round_began = clock.monotonic()
            cycle = self._cycle()
            self.changes_made += cycle.made_changes
            if cycle.made_changes and cycle.is_ready:  # what is pending has just got further
                unchanged_since = clock.monotonic()
            if cycle.stable_message != last_message:
                last_message = cycle.stable_message
                unchanged_since = clock.monotonic()
                log.info("%s", cycle.message)
            unchanged_s = clock.monotonic() - unchanged_since
            self._report(cycle, unchanged_s)
            now = clock.monotonic()
            if was_woken:
                self._rate_limit.count(round_began, now)
            if until(cycle) or now >= deadline:
                return cycle
            pause_s = self._pause_s(cycle, now - unchanged_since)
            pause_s = min(pause_s, deadline - now)
            was_woken = self._sleep(pause_s, cycle)
            if was_woken:  # it may concern any step, also one that was done a moment ago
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

    def _report(self, cycle: Cycle, unchanged_s: float) -> None:
        """Tell how the node stands after a round; Consul was told while the round had its lock."""
        cause = self._cause(cycle, unchanged_s)
        self.status.settle(cycle, cause)
        self._reports.write_metrics(self.status)
        sentence = f"{cycle.message}; {cause}" if cause else cycle.message
        self.host.systemd.notify(STATUS=sentence, WATCHDOG="1")
        if self.timeline:
            self.timeline.settle(cycle)
        if self._spec is None:
            return
        for callback in self.after_round:
            try:
                callback(self._spec, cycle)
            except HostError as error:
                log.debug("%s", error)

    def _pause_s(self, cycle: Cycle, unchanged_s: float) -> float:
        pause_s = SETTLED_S
        if cycle.is_pending and not cycle.paused:
            pause_s = _retry_s(unchanged_s, self._round_s)
        return pause_s * self.jitter(0.8, 1.2)

    def _cause(self, cycle: Cycle, unchanged_s: float) -> str:
        """Return what `diagnose` says of a node that gets no further; "" for any other.

        It is asked again after STUCK_S, for it starts a program each time.
        """
        is_stuck = not cycle.is_ready and not cycle.paused and unchanged_s >= STUCK_S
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
            paused = pause.describe(self.host.files)
            spec = node_spec.load(self.host, self.spec_path)
            self._spec = spec
        except SpecError as error:
            obstacle = StepResult("spec", "blocked", error.message)
            cycle = Cycle((obstacle,), paused)
            self._reports.update_consul(cycle)
            return cycle
        except HostError as error:
            obstacle = StepResult("spec", "failing", str(error))
            return Cycle((obstacle,))
        try:
            with self.host.files.try_lock(paths.LOCK) as is_ours:
                if not is_ours:
                    sentence = "another nodeagent to finish its round on this machine"
                    obstacle = StepResult(
                        "lock", "waiting", sentence, code="locked-by-other-process"
                    )
                    return Cycle((obstacle,), paused)
                cycle = self._cycle_under_lock(spec)
                self._reports.update_consul(cycle)
                return cycle
        except HostError as error:
            obstacle = StepResult("lock", "failing", str(error))
            return Cycle((obstacle,))

    def _cycle_under_lock(self, spec: NodeSpec) -> Cycle:
        """Run one cycle of the kind that is due: paused, with a change of role, or an ordinary one."""
        # Read again: from now on, whoever begins a pause waits for this round to end.
        paused = pause.describe(self.host.files)
        if paused:
            return run_cycle(spec, self.host, self.steps, self._progress, paused=paused)
        identity_record = self.host.files.read(paths.IDENTITY)
        role = recorded_role(identity_record) or spec.role
        has_new_role = role != spec.role
        if self.role_step is not None and (has_new_role or former_name(spec, self.host)):
            spec_in_old_role = replace(spec, role=role)
            return self._cycle_with_role_change(self.role_step, spec, spec_in_old_role)
        return self._cycle_in_role(spec)

    def _cycle_with_role_change(
        self, role_step: AnyStep, new_spec: NodeSpec, old_spec: NodeSpec
    ) -> Cycle:
        """Take up a new role or name before anything else.

        Nothing else is done while that waits or fails. Where it is blocked, the node goes on in the
        role that it has.
        """
        role_cycle = self._run_steps(new_spec, (role_step,))
        if not (role_cycle.is_ready or role_cycle.is_blocked):
            return role_cycle
        spec = new_spec if role_cycle.is_ready else old_spec
        rest = self._run_steps(spec, self.steps)
        return Cycle(role_cycle.results + rest.results)

    def _cycle_in_role(self, spec: NodeSpec) -> Cycle:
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
        self,
        spec: NodeSpec,
        steps: Sequence[AnyStep],
        known: Mapping[str, StepResult] | None = None,
    ) -> Cycle:
        """Run one cycle that may change the node."""
        return run_cycle(spec, self.host, steps, self._progress, self.apply, known)

    def _progress(self, result: StepResult) -> None:
        self.status.update(result)
        if self.timeline:
            self.timeline.note(result)
        if result.state == "changing":
            self.host.systemd.notify(STATUS=f"{result.name}: {result.message}")

    def _sleep(self, pause_s: float, cycle: Cycle) -> bool:
        """Sleep until `pause_s` has passed, an event wakes, or Consul has lost the leader it had.

        `nodeagent resume` ends the sleep of a paused node, too. The watchdog is fed meanwhile.
        Returns whether there was an event.
        """
        clock = self.host.clock
        is_paused = bool(cycle.paused)
        was_woken = False
        end = clock.monotonic() + pause_s
        while (left_s := end - clock.monotonic()) > 0:
            self.host.systemd.notify(WATCHDOG="1")
            longest_s = RESUMED_S if is_paused else FEED_S
            if clock.wait(min(left_s, longest_s)):
                was_woken = True
                now = clock.monotonic()
                end = min(end, now + self._rate_limit.rest_s(now))
            elif watchers.has_lost_leader(self.host, cycle):
                break
            if is_paused and not self.host.files.exists(paths.PAUSED):
                break
        return was_woken


def _is_settled(result: StepResult) -> bool:
    return result.state == "done" and not result.is_pending


def _retry_s(waited_s: float, round_s: float) -> float:
    """Return the pause before the next round of a node that has waited for so long."""
    pause_s = max(SHORTEST_S, SHARE * waited_s, ROUNDS * round_s)
    return min(pause_s, LONGEST_S)
