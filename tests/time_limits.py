"""No test hangs: whatever takes too long fails, and the programs that it waits for are ended.

Each test has the limit three times: for its fixtures, for itself and for putting things back.
pytest-timeout would give no limit to the last one once a test has failed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Generator

import psutil
import pytest

from tests.lab.rig.host import Process

LIMIT_S = 600
LIMIT_IN_A_CAMPAIGN_S = 1800
LIMIT_WITH_EMULATION_S = 3600  # without KVM, a virtual machine takes ten minutes to boot
ALARM_INTERVAL_S = 30  # from one alarm to the next: the teardown can hang more than once

_BEGAN = pytest.StashKey[float]()  # in clock ticks since boot, as `Process.start`


def pytest_configure() -> None:
    # Who starts pytest in the background lets it ignore SIGINT, and all that it starts would, too.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def _limit(item: pytest.Item) -> Generator[None, object, object]:
    now = time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK")
    began = item.stash.setdefault(_BEGAN, now)
    limit_s = LIMIT_IN_A_CAMPAIGN_S if item.get_closest_marker("campaign") else LIMIT_S
    if item.path.parent.name == "virtual_machines":
        limit_s = LIMIT_WITH_EMULATION_S

    def end(*_: object) -> None:
        _end_programs(began)
        pytest.fail(f"no end within {limit_s} s")

    signal.signal(signal.SIGALRM, end)
    signal.setitimer(signal.ITIMER_REAL, limit_s, ALARM_INTERVAL_S)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = _limit


def begin_anew() -> None:
    """Give the running test its time again: for one that does as many rounds as it is asked."""
    signal.setitimer(signal.ITIMER_REAL, LIMIT_IN_A_CAMPAIGN_S, ALARM_INTERVAL_S)


def _end_programs(since: float) -> None:
    """Kill what was started since then and is of this session: the lab's machines are not."""
    for child in psutil.Process().children(recursive=True):
        process = Process.of(child.pid)
        if process is None or process.start < int(since):
            continue
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            if os.getsid(process.pid) == os.getsid(0):
                process.signal(signal.SIGKILL)
