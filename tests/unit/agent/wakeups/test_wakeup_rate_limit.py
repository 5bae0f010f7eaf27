"""How long an event waits for an agent whose rounds have taken long."""

from __future__ import annotations

from nodeagent.agent.wakeups import BURST_S, IDLE_FACTOR, RateLimit


def test_an_event_is_handled_at_once_until_rounds_have_taken_long() -> None:
    limit = RateLimit()
    limit.record_round(0, BURST_S)
    assert limit.delay_s(BURST_S) == 0
    limit.record_round(BURST_S, BURST_S + 1)
    assert limit.delay_s(BURST_S + 1) == IDLE_FACTOR


def test_only_the_last_of_many_rounds_causes_a_delay() -> None:
    limit = RateLimit()
    for second in range(120):
        limit.record_round(second, second + 1)
    assert limit.delay_s(120) == IDLE_FACTOR
