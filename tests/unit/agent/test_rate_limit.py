"""How long news waits for an agent whose rounds have taken long."""

from __future__ import annotations

from nodeagent.agent.rate_limit import BURST_S, ROUNDS, RateLimit


def test_news_is_followed_at_once_until_rounds_have_taken_long() -> None:
    pace = RateLimit()
    pace.count(0, BURST_S)
    assert pace.rest_s(BURST_S) == 0
    pace.count(BURST_S, BURST_S + 1)
    assert pace.rest_s(BURST_S + 1) == ROUNDS


def test_only_the_last_of_many_rounds_is_rested_for() -> None:
    pace = RateLimit()
    for second in range(120):
        pace.count(second, second + 1)
    assert pace.rest_s(120) == ROUNDS
