"""Records a campaign's results as they come, so that an interrupted run can be continued.

As a plugin of pytest, with `--progress FILE`, it leaves out the tests that have passed already. A
file that is marked `in_order` runs again from its start, unless all of its tests have passed.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.node_ids import without_group

OUTCOMES = ("passed", "skipped", "known misses", "failed")


class Result(NamedTuple):
    test: str  # its node id
    outcome: str  # one of OUTCOMES
    campaign_s: float  # how long the campaign had run by then, without the interruptions
    took_s: float  # in its stream, with its fixtures


def read(file: Path) -> list[Result]:
    """Return the recorded results. A line that a kill has cut off counts as no result."""
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return [Result(*json.loads(line)) for line in lines if line.endswith("]")]


def not_run(file: Path) -> set[str]:
    """Return the tests of the run that have no result yet."""
    selected = json.loads(file.with_suffix(".selected").read_text("utf-8"))
    return set(selected) - {result.test for result in read(file)}


def summary(results: list[Result]) -> str:
    """Return the counts, and the files with a failure. Passing later does not undo a failure."""
    failed = {result.test for result in results if result.outcome == "failed"}
    outcomes = {result.test: result.outcome for result in results} | dict.fromkeys(failed, "failed")
    counts = Counter(outcomes.values())
    text = ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES if counts[outcome])
    red_files = sorted({Path(test.partition("::")[0]).stem for test in failed})
    return f"{text} ({', '.join(red_files)})" if failed else text


class Recorder:
    """Appends a line for each test, at its failure or else once its fixtures have ended, too."""

    def __init__(self, file: Path) -> None:
        self._file = file
        earlier_s = max((result.campaign_s for result in read(file)), default=0)
        self._began = time.monotonic() - earlier_s
        self._outcomes: dict[str, str] = {}
        self._took_s: defaultdict[str, float] = defaultdict(float)
        self._is_interrupted = False

    def pytest_testnodedown(self, error: object) -> None:
        """pytest-xdist reports the test that an interrupt has ended as a failure, after this."""
        self._is_interrupted |= error == "keyboard-interrupt"

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_interrupted:
            return
        test = without_group(report.nodeid)
        self._took_s[test] += report.duration
        if report.failed:  # pytest would show it only at the end of a long run
            with self._file.with_suffix(".failures").open("a", encoding="utf-8") as opened:
                opened.write(f"\n== {test}\n{report.longreprtext}\n{report.capstdout}\n")
        if not report.passed:
            is_known_miss = report.skipped and hasattr(report, "wasxfail")
            self._outcomes[test] = "known misses" if is_known_miss else report.outcome
        if report.failed or report.when == "teardown":
            outcome = self._outcomes.get(test, "passed")
            campaign_s = round(time.monotonic() - self._began)
            line = json.dumps(Result(test, outcome, campaign_s, round(self._took_s.pop(test), 3)))
            with self._file.open("a", encoding="utf-8") as opened:
                opened.write(f"\n{line}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--progress", type=Path, help="the file with the results so far")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the workers of pytest-xdist send their reports here
        config.pluginmanager.register(Recorder(config.getoption("progress")))


@pytest.hookimpl(trylast=True)  # after `-m` has made its selection
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    file = config.getoption("progress")
    selected = [without_group(item.nodeid) for item in items]
    file.with_suffix(".selected").write_text(json.dumps(selected), "utf-8")
    outcomes = {result.test: result.outcome for result in read(file)}
    to_do = {item for item in items if outcomes.get(without_group(item.nodeid)) in (None, "failed")}
    restarted = {item.path for item in to_do if item.get_closest_marker("in_order")}
    to_do.update(item for item in items if item.path in restarted)
    config.hook.pytest_deselected(items=[item for item in items if item not in to_do])
    items[:] = [item for item in items if item in to_do]
