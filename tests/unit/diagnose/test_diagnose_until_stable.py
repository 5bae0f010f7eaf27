"""A diagnosis that finds a fault is repeated while the agent makes progress."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose.diagnose import MAX_ATTEMPTS, diagnose_until_stable
from tests.unit.simulation.files import FakeFiles

WRITING = ("changing", "write consul.json")


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        pytest.param([("fail", WRITING)], "fail", id="the agent hangs in a change"),
        pytest.param([("ok", ("done", "runs"))], "ok", id="nothing is blamed"),
        pytest.param(
            [("fail", ("changing", "start Consul")), ("converging", ("done", "runs"))],
            "converging",
            id="the file came during the diagnosis",
        ),
        pytest.param(
            [("fail", ("failing", "refused")), ("fail", ("failing", "no answer"))],
            "fail",
            id="another message for a failure is no progress",
        ),
        pytest.param(
            [("fail", ("changing", str(number))) for number in range(MAX_ATTEMPTS)],
            "fail",
            id="it never comes to rest",
        ),
    ],
)
def test_diagnose_is_repeated_while_the_agent_makes_progress(
    attempts: list[tuple[str, tuple[str, str]]], expected: str
) -> None:
    files = FakeFiles()
    left = list(attempts)

    def write_status(state: str, message: str) -> None:
        steps = {"consul": {"state": state, "sentence": message}}
        files.write(paths.STATUS, json.dumps({"steps": steps}), 0o644)

    def diagnose() -> Any:
        outcome, step = left.pop(0)
        write_status(*step)
        return None, SimpleNamespace(outcome=outcome)

    write_status(*WRITING)
    assert diagnose_until_stable(diagnose, files)[1].outcome == expected
    assert left == []


@pytest.mark.parametrize(
    ("is_root", "outcomes"),
    [
        (False, ["incomplete"]),
        (True, ["incomplete", "ok"]),
        (True, ["incomplete", "incomplete"]),
        (True, ["fail"]),
    ],
)
def test_an_incomplete_result_gets_a_second_attempt(is_root: bool, outcomes: list[str]) -> None:
    left = list(outcomes)

    def diagnose() -> Any:
        return None, SimpleNamespace(outcome=left.pop(0))

    _, verdict = diagnose_until_stable(diagnose, FakeFiles(), is_root=is_root)
    assert (verdict.outcome, left) == (outcomes[-1], [])
