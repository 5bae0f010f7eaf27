"""A check that shows what a step says."""

from __future__ import annotations

import pytest

from nodeagent import paths
from nodeagent.diagnose.findings import Facts
from nodeagent.diagnose.judge import judge
from nodeagent.diagnose.steps import by_step

CHECK = by_step("a.file", "consul", "", "consul", matching=r"a\.json")
RESTART = f"systemctl restart {paths.AGENT_UNIT}"


@pytest.mark.parametrize(
    ("state", "sentence", "agent", "status", "fix"),
    [
        ("done", "a.json is right", "active", "ok", ()),
        ("blocked", "a.json is wrong", "active", "fail", ("edit it",)),
        ("blocked", "b.json is wrong", "active", "ok", ()),
        ("due", "write a.json", "active", "converging", (RESTART,)),
        ("due", "write a.json", "paused", "warn", ("nodeagent resume",)),
        ("due", "write a.json", "inactive", "warn", (RESTART,)),
        ("waiting", "a.json to come", "active", "ok", ()),
        ("held", "after secrets", "active", "info", ()),
    ],
)
def test_a_steps_word_is_the_finding(
    state: str, sentence: str, agent: str, status: str, fix: tuple[str, ...]
) -> None:
    sources = {
        "steps": [{"name": "consul", "state": state, "sentence": sentence, "fix": "edit it"}],
        "units": {paths.AGENT_UNIT: {"ActiveState": "active" if agent == "paused" else agent}},
        "agent": {"is_paused": agent == "paused"},
    }
    [result] = judge([CHECK], Facts(sources, {})).results
    assert result.status == status
    if result.finding is not None:
        assert sentence in result.finding.cause
        assert result.finding.fix == fix
