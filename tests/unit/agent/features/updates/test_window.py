"""When a maintenance window is open."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.updates.window import is_window_open


@pytest.mark.parametrize(
    ("text", "at", "is_open"),
    [
        pytest.param("02:00-05:00", "Mon 02:00", True, id="its-first-minute"),
        pytest.param("02:00-05:00", "Mon 04:59", True, id="its-last-minute"),
        pytest.param("02:00-05:00", "Mon 05:00", False, id="after-it"),
        pytest.param("Sat,Sun 02:00-05:00", "Sun 03:00", True, id="a-day-of-two"),
        pytest.param("Sat,Sun 02:00-05:00", "Mon 03:00", False, id="another-day"),
        pytest.param("Fri-Mon 02:00-05:00", "Sun 03:00", True, id="days-across-the-weekend"),
        pytest.param("Fri-Mon 02:00-05:00", "Tue 03:00", False, id="after-these-days"),
        pytest.param("Sat 22:00-02:00", "Sun 01:00", True, id="after-midnight"),
        pytest.param("Sat 22:00-02:00", "Sat 01:00", False, id="the-night-before"),
        pytest.param("00:00-00:00", "Wed 13:00", True, id="always"),
        pytest.param("never", "Wed 13:00", False, id="never"),
    ],
)
def test_a_maintenance_window_is_open_at_its_times(text: str, at: str, *, is_open: bool) -> None:
    day, _, time = at.partition(" ")
    days_since_thursday = ("Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed").index(day)  # 1970
    hours, _, minutes = time.partition(":")
    now = days_since_thursday * 86400 + int(hours) * 3600 + int(minutes) * 60
    assert is_window_open(text, now) == is_open
