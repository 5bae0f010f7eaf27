"""Which parts of the agent run after which keys in Consul have changed."""

from __future__ import annotations

import pytest

from nodeagent.agent.step_order import STEPS
from nodeagent.agent.wakeups import (
    STEPS_FOR_DRAIN,
    STEPS_FOR_READY_NODE,
    STEPS_FOR_RESTART_LOCK,
    STEPS_FOR_TOKEN_REQUEST,
    Readers,
    find_readers,
)
from nodeagent.shared.records.kv_keys import KvKeys

KEYS = KvKeys("nodeagent/demo/")


@pytest.mark.parametrize(
    ("changed", "readers"),
    [
        pytest.param(
            [KEYS.first_token_request("a")], Readers(STEPS_FOR_TOKEN_REQUEST), id="request"
        ),
        pytest.param([KEYS.timeline("a")], Readers(STEPS_FOR_READY_NODE), id="ready"),
        pytest.param(
            [KEYS.drain_request("a"), KEYS.drain_status("a"), KEYS.drained_nodes],
            Readers(STEPS_FOR_DRAIN),
            id="drain",
        ),
        pytest.param([KEYS.restart_lock], Readers(STEPS_FOR_RESTART_LOCK), id="restart"),
        pytest.param([KEYS.task_reports("a")], Readers(has_publisher=True), id="report"),
        pytest.param([KEYS.listeners("a")], Readers(has_publisher=True), id="listeners"),
        pytest.param([KEYS.served, KEYS.silent_services], Readers(), id="history"),
        pytest.param([KEYS.changes("a"), KEYS.peer_digest("worker")], Readers(), id="baseline"),
        pytest.param([KEYS.changes("a"), KEYS.leaving("a")], None, id="one-is-not-listed"),
        pytest.param([KEYS.server("timeline")], None, id="node-named-like-a-key"),
    ],
)
def test_a_changed_key_wakes_the_steps_that_read_it(
    changed: list[str], readers: Readers | None
) -> None:
    assert find_readers(KEYS, changed) == readers


def test_the_named_steps_exist() -> None:
    assert {step.name for step in STEPS} >= STEPS_FOR_READY_NODE | STEPS_FOR_TOKEN_REQUEST
    assert {step.name for step in STEPS} >= STEPS_FOR_DRAIN | STEPS_FOR_RESTART_LOCK
