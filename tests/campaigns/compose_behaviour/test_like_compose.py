"""Each file and sequence runs under the real Compose on one machine, and under `deploy` on three.

The cases are separate stacks, which are played at the same time and share one loss of nodes.
`SEEDS=4-11` plays other combinations; Compose's address pools have room for about ten at a time.
"""

from __future__ import annotations

import os
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.campaigns.compose_behaviour import sides
from tests.campaigns.compose_behaviour.cases import TABLE, combination
from tests.campaigns.compose_behaviour.steps import Play
from tests.lab.rig.host import LabError

_FIRST, _, _LAST = os.environ.get("SEEDS", "0-3").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
CASES = TABLE | {f"seed-{seed}": combination(seed) for seed in SEEDS}
AT_A_TIME = 6


@pytest.fixture(scope="module")
def failures(lab, request, tmp_path_factory):
    """Play the selected cases, and return the log of each one that has failed."""
    items = [each for each in request.session.items if each.module is request.module]
    names = [each.callspec.params["name"] for each in items]
    failed = {}

    def advance(play: Play) -> None:
        try:
            play.advance()
        except (AssertionError, LabError, ValueError):
            failed[play.stack] = "\n".join([*play.log, traceback.format_exc()])
            print(f"{play.stack} has failed:\n{failed[play.stack]}")
        if play.is_over or play.stack in failed:
            play.sides.remove(play.stack)

    with sides.started(lab, tmp_path_factory.mktemp("laptop")) as both:
        plays = [Play(both, name, CASES[name]) for name in names]
        while plays:
            with ThreadPoolExecutor(AT_A_TIME) as pool:
                list(pool.map(advance, plays))
            plays = [each for each in plays if not each.is_over and each.stack not in failed]
            if plays:
                both.lose_and_return()
        yield failed


@pytest.mark.parametrize("name", CASES)
def test_each_service_sees_and_reaches_the_same(failures, name):
    if name in failures:
        pytest.fail(failures[name], pytrace=False)
