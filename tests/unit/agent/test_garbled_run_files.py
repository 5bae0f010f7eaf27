"""What the agent has written for people is shown, or counts as none; it ends nobody."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent import status, timeline
from nodeagent.agent.converge import pause
from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.commands import timeline_chart
from nodeagent.core import paths
from nodeagent.machine.protocols import Files
from nodeagent.shared.reports import node_status
from nodeagent.shared.reports.diagnose_report import Paint
from tests.unit.clusters.garbling import TEXTS, with_wrong_value
from tests.unit.fakes import Machine

READY = Cycle((StepResult("quorum", "done", "3 servers"), StepResult("swarm", "done", "member")))


def status_shown(files: Files) -> str:
    known = node_status.read_status(files)
    return node_status.status_text(known, 80) + node_status.status_line(known)


def timeline_shown(files: Files) -> str:
    boots = timeline.read(files)
    if not boots:
        return ""
    return timeline_chart.text_chart(boots, 80, Paint(is_on=False)) + timeline_chart.svg_chart(
        boots
    )


SHOWN: dict[Path, Callable[[Files], str]] = {
    paths.STATUS: status_shown,
    paths.TIMELINE: timeline_shown,
    paths.PAUSED: pause.describe,
}


@pytest.fixture
def written(machine: Machine) -> Machine:
    """A machine whose agent has written each of these files."""
    host = machine.host
    file = status.StatusFile(host.files, host.clock, 1, "server11", ["quorum", "swarm"])
    boot = timeline.Timeline(host, "key")
    boot.begin_round()
    for result in READY.results:
        file.update_step(result)
        boot.record_step(result)
    file.update_node(READY)
    boot.end_round(READY)
    pause.begin(host, "alice", "slow disks")
    return machine


@pytest.mark.parametrize("path", SHOWN, ids=lambda path: path.name)
def test_no_garbled_file_crashes_the_verb_that_shows_it(path: Path, written: Machine) -> None:
    show = SHOWN[path]
    text = written.files.texts[path]
    assert show(written.files)
    wrong_values: list[Any] = [None, [], {}, "x", 7, -1, 1e308, True, "nan", "9" * 5000]
    garbled = list(TEXTS.values())
    for wrong in wrong_values:
        garbled += with_wrong_value(text, wrong)
    for each in garbled:
        written.files.texts[path] = each
        show(written.files)
