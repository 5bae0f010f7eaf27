"""When the agent has a snapshot taken."""

from __future__ import annotations

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.start import WATCHED_FILES, BaselineTimer
from tests.unit.fakes import World, make_spec


def minutes_of_snapshots(rounds: int, not_ready: range = range(0), mount_at: int = -1) -> list[int]:
    """Return in which minutes one was taken, of an agent that has a round in each."""
    machine = World().machine(make_spec(), "10.10.0.11")
    host = machine.host
    minutes: list[int] = []
    timer = BaselineTimer(host)
    for minute in range(rounds):
        if minute == mount_at:
            host.files.write(WATCHED_FILES[0], "one more", None)
        timer.after_round(machine.spec, Cycle((), "paused" if minute in not_ready else ""))
        if len(machine.systemd.executed) > len(minutes):
            minutes.append(minute)
        host.clock.wait(60)
    return minutes


def test_at_rest_a_snapshot_is_taken_every_hour() -> None:
    assert minutes_of_snapshots(130) == [2, 62, 122]


def test_a_snapshot_is_taken_sooner_after_a_watched_file_changed_but_not_at_once() -> None:
    assert minutes_of_snapshots(70, mount_at=3) == [2, 7, 67]


def test_no_snapshot_is_taken_until_the_node_has_been_ready_for_a_while() -> None:
    assert minutes_of_snapshots(80, not_ready=range(60, 70)) == [2, 72]
