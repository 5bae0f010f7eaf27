"""How long the agent sleeps between two rounds, and when the next one has to be a full round."""

from __future__ import annotations

from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.agent.steps.secrets import admit_workers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec.spec import NodeSpec

IDLE_INTERVAL_S = 30.0  # between full rounds when nothing is pending

# While the node waits for something, the interval between rounds is a twentieth of the time that it
# has waited. So the end of the wait is noticed at most 5 % late, and a wait of hours costs little.
BACKOFF_FACTOR = 0.05
MIN_RETRY_S = 0.05
MAX_RETRY_S = 5.0
# The interval is at least three times as long as a round, because what the node waits for may need
# the same processor.
IDLE_FACTOR = 3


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
    woken_steps: frozenset[str] = frozenset()  # events since that cycle concern them

    def results(self, spec: NodeSpec, now: float) -> dict[str, StepResult]:
        """Return the results that still hold; none if the next round has to be a full one."""
        if spec != self.spec or self._is_full_round_due(now):
            return {}
        # Workers cannot join before a server has run `access`, and a server that is still booting
        # does not watch for their requests yet.
        due_steps = self.woken_steps | {admit_workers.STEP.name}
        cacheable_results = filter(is_cacheable, self.cycle.results)
        return {each.name: each for each in cacheable_results if each.name not in due_steps}

    def _is_full_round_due(self, now: float) -> bool:
        cycle = self.cycle
        if is_at_rest(cycle):
            return now >= self.full_round_due or not (self.woken_steps or cycle.is_pending)
        may_affect_others = any(result.changes and not result.poll_s for result in cycle.results)
        return may_affect_others or now >= self.full_round_ended + MAX_RETRY_S


def is_cacheable(result: StepResult) -> bool:
    return result.state == "done" and not result.is_pending


def is_at_rest(cycle: Cycle) -> bool:
    """Whether the node is ready, and at most awaits another node's answer."""
    return cycle.is_ready and all(result.poll_s for result in cycle.results if result.is_pending)


def poll_interval_s(cycle: Cycle) -> float:
    """Return the time before which none of the unfinished steps needs another round."""
    not_held = [result for result in cycle.results if result.state != "held"]
    unfinished = [result for result in not_held if not is_cacheable(result)]
    return min((result.poll_s for result in unfinished), default=0.0)


def retry_interval_s(waited_s: float, round_s: float) -> float:
    """Return the interval before the next round of a node that has waited for `waited_s`."""
    interval_s = max(MIN_RETRY_S, BACKOFF_FACTOR * waited_s, IDLE_FACTOR * round_s)
    return min(interval_s, MAX_RETRY_S)
