"""The table of a restore's states has no dead end, and earlier releases can read its records."""

from __future__ import annotations

import typing

import pytest

from nodeagent.shared.backups.restore_states import TRANSITIONS, after, failed
from nodeagent.shared.records.volume_records import RestoreState, VolumeRestore

STATES = typing.get_args(RestoreState)
RELEASED_STATES = "waiting copying downloading saving exchanging done returning ended"


def test_there_is_no_state_that_an_earlier_release_would_reject():
    assert set(STATES) == set(RELEASED_STATES.split())


@pytest.mark.parametrize("source", ["", "a"])
@pytest.mark.parametrize("is_awaited", [False, True])
def test_every_running_restore_can_fail_and_then_stops_running(source, is_awaited):
    for state in STATES:
        restore = VolumeRestore("", 1.0, (), (), state=state, source=source, is_awaited=is_awaited)
        stopped = after(failed(restore, "the disk is full"), "returned")
        assert (stopped.is_running, stopped.error) == (False, "the disk is full"), state


def test_every_state_but_the_last_has_a_way_out():
    assert {state for state, *_ in TRANSITIONS} == set(STATES) - {"ended"}
