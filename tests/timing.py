"""Prints how long each journey took, with its set-up and its slowest steps, at the end of a run.

A campaign has a row for each of its files. With `-v`, all steps are listed. The clock time depends
on what else runs on the box, so the processor time is the better measure of what a test costs. It
includes the machines, the laptop and pytest itself, but not the building of images.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator, Iterable
from dataclasses import dataclass

import pytest

from tests.journeys.budgets import BUDGETS_S
from tests.lab.rig import fixtures, host
from tests.lab.rig.lab import Lab
from tests.node_ids import without_group

SLOWEST_STEPS = 3
_NAME_WIDTH = 55  # so that the table fits 80 columns

_PROCESSOR_S = pytest.StashKey[float]()  # when the test's last phase ended


@dataclass
class Times:
    clock_s: float = 0
    processor_s: float = 0

    def row(self, name: str) -> str:
        return f"{name:{_NAME_WIDTH}.{_NAME_WIDTH}} {self.clock_s:6.0f} {self.processor_s:10.0f}"


def _processor_s() -> float:
    return host.processor_s(Lab(fixtures.TESTS).slug) + time.process_time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    if item.get_closest_marker("lab") and item.path.parent.name != "contract":
        item.stash[_PROCESSOR_S] = _processor_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the phase's processor time to its report, which pytest-xdist sends to the controller."""
    report = yield
    if _PROCESSOR_S in item.stash:
        before_s = item.stash[_PROCESSOR_S]
        item.stash[_PROCESSOR_S] = _processor_s()
        # The lab's count is gone after the last test, which takes the lab down.
        vars(report)["processor_s"] = max(item.stash[_PROCESSOR_S] - before_s, 0)
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [
        report
        for reports in terminalreporter.stats.values()
        for report in reports
        if hasattr(report, "processor_s")
    ]
    if reports:
        terminalreporter.section("seconds")
        steps = None if terminalreporter.verbosity > 0 else SLOWEST_STEPS
        for line in table(reports, steps):
            terminalreporter.write_line(line)


def table(reports: Iterable[pytest.TestReport], max_steps: int | None) -> list[str]:
    """Return the lines of the table, with the longest journey first."""
    totals: dict[str, Times] = defaultdict(Times)
    set_ups: dict[str, Times] = defaultdict(Times)
    steps: dict[str, dict[str, Times]] = defaultdict(lambda: defaultdict(Times))
    for report in reports:
        path, _, step = without_group(report.nodeid).partition("::")
        *_, kind, folder, file = path.split("/")
        group = folder if kind == "journeys" else f"{folder}/{file}"
        part = set_ups[group] if report.when == "setup" else steps[group][step]
        for times in (totals[group], part):
            times.clock_s += report.duration
            times.processor_s += vars(report)["processor_s"]

    lines = [f"{'':{_NAME_WIDTH}} {'clock':>6} {'processor':>10} {'budget':>6}"]
    for group in _longest_first(totals):
        lines.append(f"{totals[group].row(group)} {BUDGETS_S.get(group, ''):6}".rstrip())
        lines.append(set_ups[group].row("  set-up"))
        for step in _longest_first(steps[group])[:max_steps]:
            lines.append(steps[group][step].row(f"  {step.removeprefix('test_')}"))
    return lines


def _longest_first(times: dict[str, Times]) -> list[str]:
    return sorted(times, key=lambda name: times[name].clock_s, reverse=True)
