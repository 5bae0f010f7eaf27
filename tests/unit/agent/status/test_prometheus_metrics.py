"""The file for node_exporter: as Prometheus's own tools read it."""

from __future__ import annotations

import subprocess

import pytest
from prometheus_client import parser

from nodeagent.agent import status
from nodeagent.agent.step_order import STEPS
from nodeagent.core import paths
from nodeagent.machine.pki.local_pki import LocalPki
from tests import programs
from tests.unit.agent.status.test_status import ABOUT, READY, SCENARIOS, status_after
from tests.unit.agent.test_loop import Build, rig
from tests.unit.expect import assert_golden
from tests.unit.fakes import NOW

__all__ = ["rig"]


def rendered(scenario: str) -> str:
    ends = {"consul": NOW} if scenario == "ready" else {}
    return status.render(ABOUT, status_after(SCENARIOS[scenario]), ends)


def samples(text: str) -> dict[tuple[str, ...], float]:
    """By name and the labels' values."""
    return {
        (sample.name.removeprefix("nodeagent_"), *sample.labels.values()): sample.value
        for family in parser.text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_the_metrics_file_equals_the_golden_one() -> None:
    assert_golden("nodeagent.prom", rendered("ready"))


def test_each_step_is_in_one_state() -> None:
    values = samples(rendered("waiting"))
    assert values["state", "waiting"] == 1
    assert values["state", "ready"] == 0
    assert values["step_state", "quorum", "waiting"] == 1
    in_state = [key[1] for key, value in values.items() if key[0] == "step_state" and value]
    assert sorted(in_state) == sorted(status_after(READY)["steps"])
    assert ("ready_seconds",) not in values
    assert samples(rendered("ready"))["ready_seconds",] == 10


def promtool(text: str) -> tuple[int, str]:
    """What it says of this text."""
    command = [str(programs.need("promtool", package="prometheus")), "check", "metrics"]
    result = subprocess.run(command, input=text, capture_output=True, text=True)
    return result.returncode, result.stdout + result.stderr


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_promtool_has_no_objections(scenario: str) -> None:
    assert promtool(rendered(scenario)) == (0, "")


def test_the_loop_keeps_the_metrics_current_where_somebody_reads_them(rig: Build) -> None:
    agent = rig(*STEPS)
    texts = agent.machine.files.texts
    agent.run(2)
    assert paths.METRICS not in texts
    texts[paths.METRICS.with_name("another.prom")] = ""
    agent.run(agent.cycles + 2)
    first = samples(texts.pop(paths.METRICS))
    assert first["state", "ready"] == 1
    ends = LocalPki().certificates(texts[paths.CONSUL_CERTIFICATE])[0].not_after
    assert first["certificate_expiry_timestamp_seconds", "consul"] == ends
    agent.run(agent.cycles + 2)
    assert samples(texts[paths.METRICS]) == first
    texts[paths.DAEMON_JSON] = "{"
    agent.run(agent.cycles + 1)
    assert samples(texts[paths.METRICS])["step_state", "engine", "blocked"] == 1
