"""Who has to go from a port that strangers reach: rules, by a clock that the tests turn."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from nodeagent.machine.adapters import connection_limits
from nodeagent.machine.adapters.connection_limits import AHEAD_S, LEAST_SPEED, Caller, Callers

PATIENCE_S = 20.0
SLOW_LINE = 125_000  # bytes/s: 1 Mbit/s
WAIT_S = 10


class Room:
    """Room for three, where callers stay until they are cut off or the test is over."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 1000.0
        monkeypatch.setattr(connection_limits, "monotonic", lambda: self.now_s)
        self.callers = Callers(3, PATIENCE_S)
        self.ends = ExitStack()  # of those who called

    def let_in(self, address: str) -> Caller:
        ours, theirs = socket.socketpair()
        self.ends.enter_context(theirs)
        has_come = threading.Event()
        found: list[Caller] = []

        def answer(caller: Caller) -> None:
            found.append(caller)
            has_come.set()
            caller.connection.recv(1)

        self.callers.answer(address, ours, answer)
        assert has_come.wait(WAIT_S)
        return found[0]

    def staying(self) -> set[Caller]:
        return set(self.callers._callers)

    def take(self, caller: Caller, speed: float, seconds: int) -> None:
        """Let it take so many bytes each second."""
        for _ in range(seconds):
            self.now_s += 1
            caller.pay(int(speed))
            self.callers.cut_off_late()


@pytest.fixture
def room(monkeypatch: pytest.MonkeyPatch) -> Iterator[Room]:
    made = Room(monkeypatch)
    yield made
    made.ends.close()
    made.callers.cut_off_all()


@pytest.mark.parametrize(
    ("speed", "stays"),
    [
        pytest.param(SLOW_LINE, True, id="slow-line"),
        pytest.param(LEAST_SPEED, True, id="least"),
        pytest.param(LEAST_SPEED / 2, False, id="half-of-it"),
        pytest.param(1, False, id="creeps"),
        pytest.param(0, False, id="hangs"),
    ],
)
def test_a_slow_line_gets_an_image_whole(room: Room, speed: float, *, stays: bool) -> None:
    caller = room.let_in("10.10.0.21")
    room.take(caller, speed, 60_000_000 // SLOW_LINE)
    assert room.staying() == ({caller} if stays else set())


def test_who_was_fast_and_stops_has_no_more_time_than_others(room: Room) -> None:
    caller = room.let_in("10.10.0.21")
    room.take(caller, 100_000_000, 3)
    room.now_s += AHEAD_S + PATIENCE_S - 1
    assert room.callers.cut_off_late() == pytest.approx(1)
    room.now_s += 1
    assert room.callers.cut_off_late() is None
    assert room.staying() == set()


def test_who_owes_most_makes_room(room: Room) -> None:
    hanging = room.let_in("10.10.0.21")
    room.now_s += 1
    loading = room.let_in("10.10.0.22")
    late = room.let_in("10.10.0.23")
    room.take(loading, SLOW_LINE, 1)
    newcomer = room.let_in("10.10.0.24")
    assert room.staying() == {loading, late, newcomer}
    assert hanging not in room.staying()


def test_who_takes_its_file_is_not_interrupted(room: Room) -> None:
    loading = {room.let_in(f"10.10.0.{number}") for number in (21, 22, 23)}
    for caller in loading:
        caller.pay(SLOW_LINE)
    room.let_in("10.10.0.24")
    assert room.staying() == loading


def test_one_address_cannot_keep_others_out(room: Room) -> None:
    """Though it takes what it is given, and they have just come."""
    many = [room.let_in("10.10.0.66") for _ in range(3)]
    for caller in many:
        caller.pay(SLOW_LINE)
    others = {room.let_in("10.10.0.21"), room.let_in("10.10.0.22")}
    for _ in range(5):
        room.let_in("10.10.0.66")
        assert others < room.staying()
        assert len(room.staying()) == 3
