"""A wait of the lab outlasts a command that fails for a while, and hides no bug."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tests.lab.rig.host import CommandError, LabError, wait_until

NO_LEADER = CommandError("server1: docker node ls: exit 1\nThe swarm does not have a leader.")


def test_a_command_that_fails_is_run_again() -> None:
    assert wait_until(Mock(side_effect=[NO_LEADER, "listed"]), 60, "the nodes") == "listed"


def test_a_command_that_keeps_failing_is_quoted() -> None:
    with pytest.raises(LabError, match="for the nodes; last seen: server1: docker node ls: exit 1"):
        wait_until(Mock(side_effect=NO_LEADER), 0, "the nodes")


@pytest.mark.parametrize(
    "error",
    [
        CommandError("server1: nodeagent status: exit 1\nTraceback (most recent call last):"),
        LabError("server1 went off during its boot"),
    ],
    ids=["a bug", "no command"],
)
def test_other_errors_end_the_wait_at_once(error: LabError) -> None:
    with pytest.raises(LabError) as raised:
        wait_until(Mock(side_effect=[error, "listed"]), 60, "the nodes")
    assert raised.value is error
