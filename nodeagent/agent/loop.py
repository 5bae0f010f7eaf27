"""The agent's loop: run a cycle, report the node's state, and sleep until the next round.

`Loop.run` is the entry point. Each round reads the spec again, runs one cycle over all steps
(`agent/converge/cycle.py`), and reports the result to systemd, the status file, Prometheus and
Consul. How long it then sleeps depends on the node's state; a thread of `wakeups.py` ends the sleep
when there is an event. The commands `apply` and `leave` run the same loop, until the node is ready.

A full round runs all steps. Between two of them there may be partial rounds, which run only the
steps that are not done, and the steps that an event affects. Partial rounds never postpone a full
round.

systemd's watchdog (`WatchdogSec=60`) is fed only from this loop and what it calls, where every call
to an outside system has a timeout. So a loop that hangs is killed and restarted.
"""

from __future__ import annotations

import logging
import os
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodeagent.agent.converge import pause
from nodeagent.agent.converge.cycle import Apply, Cycle, QuietRetries, StepResult, run_cycle
from nodeagent.agent.converge.plan import AnyStep
from nodeagent.agent.status import HealthReports, Listener, StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import access, node_spec
from nodeagent.agent.steps.identity import former_name, recorded_role
from nodeagent.agent.timeline import Timeline
from nodeagent.agent.wakeups import RateLimit, Wakeups, has_lost_leader
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import local_host
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.spec import spec as spec_module
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)

WATCHDOG_INTERVAL_S = 10.0  # the watchdog allows 60 s
RESUME_POLL_S = 1.0  # how often a paused node checks whether it has been resumed

IDLE_INTERVAL_S = 30.0  # between full rounds when nothing is pending

# While the node waits for something, the interval between rounds is a twentieth of the time that it
# has waited. So the end of the wait is noticed at most 5 % late, and a wait of hours costs little.
BACKOFF_FACTOR = 0.05
MIN_RETRY_S = 0.05
MAX_RETRY_S = 5.0
# The interval is at least three times as long as a round, because whatever the node is waiting for
# may need the same CPU.
IDLE_FACTOR = 3

STUCK_S = 120.0  # `diagnose` runs after this long without progress, then at this interval
DIAGNOSE_TIMEOUT_S = 30  # below the watchdog's 60 s


#: Called after each round, with the last valid spec. A HostError is logged and otherwise ignored.
AfterRound = Callable[[NodeSpec, Cycle], None]


@frozen_dataclass
class CachedCycle:
    """The last cycle, whose finished steps a partial round does not run again.

    That keeps the rounds of a waiting node short, so it soon notices when the wait is over. Such a
    node has a full round after MAX_RETRY_S. Times are by the monotonic clock.
    """

    spec: NodeSpec | None = None
    cycle: Cycle = Cycle(())
    full_round_ended: float = 0.0
    full_round_due: float = 0.0  # if nothing is pending
    woken_steps: frozenset[str] = frozenset()  # the steps affected by events since that cycle

    def results(self, spec: NodeSpec, now: float) -> dict[str, StepResult]:
        """Return the results that are still valid; empty if a full round is due."""
        if spec != self.spec or self._is_full_round_due(now):
            return {}
        # Workers cannot join before a server has run `access`, and a server that is still booting
        # does not watch for their requests yet.
        due_steps = self.woken_steps | {access.STEP.name}
        cacheable_results = filter(_is_cacheable, self.cycle.results)
        return {each.name: each for each in cacheable_results if each.name not in due_steps}

    def _is_full_round_due(self, now: float) -> bool:
        cycle = self.cycle
        if _is_idle(cycle):
            return now >= self.full_round_due or not (self.woken_steps or cycle.is_pending)
        may_affect_others = any(result.changes and not result.poll_s for result in cycle.results)
        return may_affect_others or now >= self.full_round_ended + MAX_RETRY_S


@dataclass
class Loop:
    """The loop that keeps this node converged to its spec."""

    host: Host
    steps: Sequence[AnyStep]
    status: StatusFile
    spec_path: Path
    apply: Apply | None = None  # makes each change; None: `QuietRetries`
    may_change_role: bool = True  # before the steps, if the node has another role or host name
    jitter: Callable[[float, float], float] = random.uniform  # so that nodes do not act in lockstep
    diagnose: Callable[[], str] | None = None  # the cause, in one line; "" if none is found
    timeline: Timeline | None = None
    # Called before the node is reported as ready, which a HostError prevents.
    before_ready: Callable[[], None] = lambda: None
    after_round: Sequence[AfterRound] = ()
    changes_made: int = 0
    wakeups: Wakeups = field(init=False)
    _diagnosed_at: float = field(default=float("-inf"), init=False)  # by the monotonic clock
    _reports: HealthReports = field(init=False)
    _spec: NodeSpec | None = field(default=None, init=False)  # of the last round that could read it
    _cached: CachedCycle = field(default=CachedCycle(), init=False)
    _round_s: float = field(default=0.0, init=False)  # what the next round is likely to take
    _rate_limit: RateLimit = field(default_factory=RateLimit, init=False)
    _retries: QuietRetries = field(default_factory=QuietRetries, init=False)

    def __post_init__(self) -> None:
        self.wakeups = Wakeups(self.host.clock)
        self._reports = HealthReports(self.host)

    def run(self, until: Callable[[Cycle], bool], deadline_s: float | None = None) -> Cycle:
        """Run rounds until `until` returns True or `deadline_s` has passed; return the last cycle.

        Raises SpecError if the spec is invalid at the start. A spec that becomes invalid later
        blocks the node and changes nothing.
        """
        spec = spec_module.load(self.spec_path, Spec)
        self._announce_start(spec)
        clock = self.host.clock
        deadline = float("inf")
        if deadline_s is not None:
            deadline = clock.monotonic() + deadline_s
        last_message = ""
        unchanged_since = clock.monotonic()
        was_woken = False
        while True:
            if self.timeline:
                self.timeline.begin_round()
            round_began = clock.monotonic()
            cycle = self._run_round()
            if cycle is not self._cached.cycle:  # for example, the node is paused
                self._cached = CachedCycle()
            self.changes_made += cycle.made_changes
            if cycle.made_changes and cycle.is_ready:  # the pending work has made progress
                unchanged_since = clock.monotonic()
            if cycle.stable_message != last_message:
                last_message = cycle.stable_message
                unchanged_since = clock.monotonic()
                log.info("%s", cycle.message)
            unchanged_s = clock.monotonic() - unchanged_since
            self._report(cycle, unchanged_s)
            now = clock.monotonic()
            if was_woken:
                self._rate_limit.record_round(round_began, now)
            if until(cycle) or now >= deadline:
                return cycle
            interval_s = self._schedule_round(cycle, now - unchanged_since)
            interval_s = min(interval_s, deadline - now)
            was_woken = self._sleep(interval_s, cycle)
            if was_woken:
                self._expire_woken_steps()

    def _expire_woken_steps(self) -> None:
        """Make the next round run the steps that the events affect, even if they are done."""
        steps = self.wakeups.take_steps()
        if steps is None:
            self._cached = CachedCycle()
        else:
            self._cached = replace(self._cached, woken_steps=steps)

    def _announce_start(self, spec: Spec) -> None:
        """Replace the previous agent's status, and notify systemd that the loop is running."""
        self.status.about = {
            "cluster": spec.cluster,
            "role": spec.role,
            "security": spec.security or "on",
        }
        self.status.write()
        self.host.systemd.notify(READY="1")

    def _report(self, cycle: Cycle, unchanged_s: float) -> None:
        """Report the node's state after a round, and call the `after_round` callbacks.

        Consul is updated earlier, while the round holds its lock.
        """
        cause = self._diagnose_if_stuck(cycle, unchanged_s)
        self.status.update_node(cycle, cause)
        self._reports.write_metrics(self.status, cycle)
        message = f"{cycle.message}; {cause}" if cause else cycle.message
        self.host.systemd.notify(STATUS=message, WATCHDOG="1")
        if self.timeline:
            self.timeline.end_round(cycle)
        if self._spec is None:
            return
        for callback in self.after_round:
            try:
                callback(self._spec, cycle)
            except HostError as error:
                log.debug("%s", error)

    def _schedule_round(self, cycle: Cycle, unchanged_s: float) -> float:
        """Return how long to sleep until the next round; also schedule the next full round."""
        now = self.host.clock.monotonic()
        jitter = self.jitter(0.8, 1.2)
        if not cycle.is_partial:
            self._cached = replace(self._cached, full_round_due=now + IDLE_INTERVAL_S * jitter)
        until_full_round_s = self._cached.full_round_due - now
        if cycle.paused or not cycle.is_pending:
            return until_full_round_s
        if _is_idle(cycle):
            return min(_poll_interval_s(cycle), until_full_round_s)
        return max(_retry_interval_s(unchanged_s, self._round_s) * jitter, _poll_interval_s(cycle))

    def _diagnose_if_stuck(self, cycle: Cycle, unchanged_s: float) -> str:
        """Return the cause that `diagnose` finds on a node that makes no progress; else "".

        It runs at most once every STUCK_S, because each run starts a process.
        """
        is_unchanged = unchanged_s >= STUCK_S
        is_stuck = is_unchanged and not cycle.is_ready and not cycle.paused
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

    def _run_round(self) -> Cycle:
        """Read the spec, and run one cycle under the lock that excludes other nodeagent processes.

        A problem with either is reported as a step of its own: `spec` or `lock`.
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
                    message = "another nodeagent to finish its round on this machine"
                    obstacle = StepResult(
                        "lock",
                        "waiting",
                        message,
                        code="locked-by-other-process",
                        public_wait=message,
                    )
                    return Cycle((obstacle,), paused)
                cycle = self._confirm_ready(self._cycle_under_lock(spec))
                self._reports.update_consul(cycle)
                return cycle
        except HostError as error:
            obstacle = StepResult("lock", "failing", str(error))
            return Cycle((obstacle,))

    def _confirm_ready(self, cycle: Cycle) -> Cycle:
        """Call `before_ready` for a ready cycle, and report its failure as the step `agent`."""
        try:
            if cycle.is_ready:
                self.before_ready()
        except HostError as error:
            obstacle = StepResult("agent", "failing", str(error))
            return replace(cycle, results=(*cycle.results, obstacle))
        return cycle

    def _cycle_under_lock(self, spec: NodeSpec) -> Cycle:
        """Run the kind of cycle that is due: paused, with a change of role, or ordinary."""
        # Check again under the lock: from now on, `nodeagent pause` waits for this round to end.
        paused = pause.describe(self.host.files)
        if paused:
            return run_cycle(spec, self.host, self.steps, self._report_step, paused=paused)
        identity_record = self.host.files.read(paths.IDENTITY)
        role = recorded_role(identity_record) or spec.role
        has_new_role = role != spec.role
        if self.may_change_role and (has_new_role or former_name(spec, self.host)):
            spec_in_old_role = replace(spec, role=role)
            return self._cycle_with_role_change(spec, spec_in_old_role)
        return self._cycle_with_cache(spec)

    def _cycle_with_role_change(self, new_spec: NodeSpec, old_spec: NodeSpec) -> Cycle:
        """Change the role or the hostname, and then run the other steps.

        No other step runs while that waits or fails. If it is blocked, the node continues in its
        old role.
        """
        from nodeagent.agent.role import ROLE_STEP  # most agents never need it

        role_cycle = self._run_steps(new_spec, (ROLE_STEP,))
        if not (role_cycle.is_ready or role_cycle.is_blocked):
            return role_cycle
        spec = new_spec if role_cycle.is_ready else old_spec
        rest = self._run_steps(spec, self.steps)
        return Cycle(role_cycle.results + rest.results)

    def _cycle_with_cache(self, spec: NodeSpec) -> Cycle:
        """Run one cycle that may skip the steps that were done in the last one."""
        clock = self.host.clock
        began = clock.monotonic()
        cached = self._cached.results(spec, began)
        cycle = self._run_steps(spec, self.steps, cached)
        ended = clock.monotonic()
        if cycle.is_partial:
            self._cached = replace(self._cached, cycle=cycle, woken_steps=frozenset())
        else:
            self._cached = CachedCycle(spec, cycle, full_round_ended=ended)
        # The next round should take as long as this one, unless this round made changes or the next
        # round is the first to skip steps.
        has_cacheable_steps = any(map(_is_cacheable, cycle.results))
        is_next_shorter = not cached and has_cacheable_steps
        is_like_next = not cycle.made_changes and not is_next_shorter
        self._round_s = ended - began if is_like_next else 0.0
        return cycle

    def _run_steps(
        self,
        spec: NodeSpec,
        steps: Sequence[AnyStep],
        cached: Mapping[str, StepResult] | None = None,
    ) -> Cycle:
        """Run one cycle that may change the node."""
        apply = self.apply or self._retries
        return run_cycle(spec, self.host, steps, self._report_step, apply, cached)

    def _report_step(self, result: StepResult) -> None:
        """Pass a step's new result to the status file, the timeline and systemd."""
        self.status.update_step(result)
        if self.timeline:
            self.timeline.record_step(result)
        if result.state == "changing":
            self.host.systemd.notify(STATUS=f"{result.name}: {result.message}")

    def _sleep(self, interval_s: float, cycle: Cycle) -> bool:
        """Sleep for `interval_s`, or until there is an event or Consul has lost its leader.

        `nodeagent resume` ends the sleep of a paused node, too. The watchdog is fed meanwhile.
        Returns whether there was an event.
        """
        clock = self.host.clock
        is_paused = bool(cycle.paused)
        was_woken = False
        end = clock.monotonic() + interval_s
        while (left_s := end - clock.monotonic()) > 0:
            self.host.systemd.notify(WATCHDOG="1")
            max_wait_s = RESUME_POLL_S if is_paused else WATCHDOG_INTERVAL_S
            if clock.wait(min(left_s, max_wait_s)):
                was_woken = True
                now = clock.monotonic()
                end = min(end, now + self._rate_limit.delay_s(now))
            elif left_s > max_wait_s and has_lost_leader(self.host, cycle):
                self._cached = CachedCycle()
                break
            if is_paused and not self.host.files.exists(paths.PAUSED):
                break
        return was_woken


def local_loop(
    spec_path: Path, listener: Listener | None = None, steps: Sequence[AnyStep] = STEPS
) -> Loop:
    """Return the loop on this machine; with the default steps, it also handles role changes.

    The agent writes its status to a file. A command such as `apply` has a `listener` instead, which
    is called whenever the status changes.
    """
    host = local_host.local_host()
    status_file = StatusFile(
        files=host.files if listener is None else None,
        clock=host.clock,
        pid=os.getpid(),
        node=host.network.hostname(),
        steps=[step.name for step in steps],
        listener=listener,
    )
    return Loop(host, steps, status_file, spec_path, may_change_role=steps is STEPS)


# -- Intervals between rounds


def _is_cacheable(result: StepResult) -> bool:
    return result.state == "done" and not result.is_pending


def _is_idle(cycle: Cycle) -> bool:
    """Whether the node is ready, and is at most waiting for another node's answer."""
    return cycle.is_ready and all(result.poll_s for result in cycle.results if result.is_pending)


def _poll_interval_s(cycle: Cycle) -> float:
    """Return the shortest poll interval that any unfinished step has requested."""
    not_held = [result for result in cycle.results if result.state != "held"]
    unfinished = [result for result in not_held if not _is_cacheable(result)]
    return min((result.poll_s for result in unfinished), default=0.0)


def _retry_interval_s(waited_s: float, round_s: float) -> float:
    """Return the interval before the next round of a node that has waited for `waited_s`."""
    interval_s = max(MIN_RETRY_S, BACKOFF_FACTOR * waited_s, IDLE_FACTOR * round_s)
    return min(interval_s, MAX_RETRY_S)


# -- Diagnosis of a stuck node


def find_cause_when_stuck() -> str:
    """Run `diagnose` in a separate process, and return its verdict if something is broken.

    The verdict is one line. Returns "" if nothing is broken, if the fault is the agent's own (its
    status shows that already) or a service's (which keeps no node from becoming ready), or if there
    is no answer within DIAGNOSE_TIMEOUT_S.

    The agent cannot collect the facts in its own process: its unit is a sandbox that sees a
    read-only disk and no firewall. So systemd-run starts the command outside the sandbox.
    """
    script = f"{paths.LAUNCHER} diagnose --json || true"  # its exit code is the verdict's
    command = subprocesses.systemd_run_command(
        "/bin/sh",
        "-c",
        script,
        options=("--wait", "--pipe"),
        properties=(f"RuntimeMaxSec={DIAGNOSE_TIMEOUT_S}",),
    )
    try:
        output = subprocesses.run(*command, timeout_s=DIAGNOSE_TIMEOUT_S)
        verdict = json_text.parse(output)["verdict"]
        is_about_node = not verdict["check"].startswith(("ag.", "use.tasks"))
        if verdict["outcome"] == "fail" and is_about_node:
            return str(verdict["sentence"])
        return ""
    except (HostError, ValueError, KeyError, TypeError, AttributeError):  # cut off, or garbled
        return ""
