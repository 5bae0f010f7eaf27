"""A look that blames is made again while the agent gets on."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from nodeagent import paths
from nodeagent.diagnose.concurrent_changes import MAX_LOOKS, steady_look
from tests.unit.simulation.files import FakeFiles

WRITING = ("changing", "write consul.json")


@pytest.mark.parametrize(
    ("looks", "expected"),
    [
        pytest.param([("fail", WRITING)], "fail", id="the agent hangs in a change"),
        pytest.param([("ok", ("done", "runs"))], "ok", id="nothing is blamed"),
        pytest.param(
            [("fail", ("changing", "start Consul")), ("converging", ("done", "runs"))],
            "converging",
            id="the file came during the look",
        ),
        pytest.param(
            [("fail", ("failing", "refused")), ("fail", ("failing", "no answer"))],
            "fail",
            id="other words for a failure are no progress",
        ),
        pytest.param(
            [("fail", ("changing", str(number))) for number in range(MAX_LOOKS)],
            "fail",
            id="it never comes to rest",
        ),
    ],
)
def test_looks(looks: list[tuple[str, tuple[str, str]]], expected: str) -> None:
    files = FakeFiles()
    left = list(looks)

    def tell(state: str, sentence: str) -> None:
        steps = {"consul": {"state": state, "sentence": sentence}}
        files.write(paths.STATUS, json.dumps({"steps": steps}), 0o644)

    def look() -> Any:
        outcome, step = left.pop(0)
        tell(*step)
        return None, SimpleNamespace(outcome=outcome)

    tell(*WRITING)
    assert steady_look(look, files)[1].outcome == expected
    assert left == []
