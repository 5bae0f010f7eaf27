"""What `diagnose` advises on Consul does no harm when it is followed to the letter."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose import diagnose
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.consul import CONFIG_DUE, down, trio, with_trio
from tests.unit.diagnose.test_diagnose import facts_of


def advice(check: str, changes: dict[str, Any]) -> str:
    """All commands that one check prints."""
    verdict = diagnose.diagnose(facts_of(Case("", check, "", changes)), only=[check])
    [found] = [result.finding for result in verdict.results if result.check.id == check]
    return "\n".join(map(str, (*found.fix, *found.look)))


def test_only_a_consul_that_has_ended_is_restarted_for_its_new_file() -> None:
    """One that runs is restarted by the agent, once it has validated the file."""
    assert advice("consul.config", CONFIG_DUE) == "nodeagent resume"
    ended = down("* invalid config key retry_joinn") | CONFIG_DUE
    assert advice("consul.config", ended).endswith(" restart consul")


@pytest.mark.parametrize(("alive", "is_offered"), [((1,), True), ((1, 2), False)])
def test_recover_is_advised_without_a_majority(alive: tuple[int, ...], *, is_offered: bool) -> None:
    found = advice("consul.quorum", with_trio(trio(*alive)))
    assert ("nodeagent recover" in found) == is_offered
