"""What `diagnose` advises on Consul does no harm when it is followed to the letter."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose import diagnose
from tests.unit.diagnose.cases import NOW, Case
from tests.unit.diagnose.cases.consul import CONFIG_DUE, alter, down, trio, with_trio
from tests.unit.diagnose.test_diagnose import facts_of


def advice(check: str, changes: dict[str, Any]) -> str:
    """All commands that one check prints."""
    verdict = diagnose.diagnose(facts_of(Case("", check, "", changes)), only=[check])
    [found] = [result.finding for result in verdict.results if result.check.id == check]
    assert found is not None
    return "\n".join((*map(str, found.fix), *found.look))


def test_only_a_consul_that_has_ended_is_restarted_for_its_new_file() -> None:
    """One that runs is restarted by the agent, once it has validated the file."""
    assert advice("consul.config", CONFIG_DUE) == "nodeagent resume"
    ended = down("* invalid config key retry_joinn") | CONFIG_DUE
    assert advice("consul.config", ended).endswith(" restart consul")


WAITS = "Consul's quorum: 1 of 3 servers are alive"


@pytest.mark.parametrize(
    ("alive", "message", "is_offered"),
    [
        pytest.param((1,), "", False, id="two-servers-are-off-and-the-agent-too"),
        pytest.param((1,), WAITS, False, id="two-servers-have-just-gone"),
        pytest.param((1, 2), "Consul to elect a leader", False, id="an-election"),
        pytest.param((1,), f"{WAITS}; … nodeagent recover", True, id="for-a-quarter-of-an-hour"),
    ],
)
def test_recover_is_not_advised_as_soon_as_the_quorum_is_lost(
    alive: tuple[int, ...], message: str, *, is_offered: bool
) -> None:
    code = "quorum-lost-for-good" if "recover" in message else ""
    step = {"state": "waiting", "sentence": message, "fix": "", "code": code}
    status = alter(steps__quorum=step, updated=NOW)
    found = advice("consul.quorum", with_trio(trio(*alive), status=status))
    assert ("nodeagent recover" in found) == is_offered
