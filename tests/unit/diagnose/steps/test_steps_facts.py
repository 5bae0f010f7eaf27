"""What the agent's steps say to `diagnose`."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose import steps
from nodeagent.diagnose.collect import ReportStep
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read

KERNEL = {"name": "kernel", "state": "done", "sentence": "all is fine", "fix": ""}
SECRETS = {"name": "secrets", "state": "blocked", "sentence": "it is not JSON", "fix": "copy it"}


def with_spec(**options: Any) -> FakeProbes:
    return FakeProbes(files={str(paths.SPEC): "cluster: demo\n"}, **options)


def test_the_steps_are_reported_in_their_order() -> None:
    def query(report: ReportStep) -> None:
        report(KERNEL)
        report(SECRETS)

    assert read("steps", with_spec(), ask_steps=query) == [KERNEL, SECRETS]


def test_a_step_that_hangs_does_not_hide_what_others_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEPS_TIMEOUT_S", 0.05)
    end = threading.Event()

    def query(report: ReportStep) -> None:
        report(KERNEL)
        end.wait(30)

    try:
        results = read("steps", with_spec(), ask_steps=query)
    finally:
        end.set()
    assert [row["state"] for row in results] == ["done", "unknown"]
    assert results[1]["sentence"] == "no answer within 0.1 s from the step after kernel"


def test_no_steps_are_reported_for_a_missing_or_invalid_spec() -> None:
    def query(_report: ReportStep) -> None:
        raise SpecError(())

    assert read("steps", with_spec(), ask_steps=query) == []
    assert read("steps", FakeProbes(), ask_steps=query) == [], "there is no spec"


def test_a_host_error_makes_the_steps_unknown() -> None:
    def query(_report: ReportStep) -> None:
        raise HostError("read", paths.METADATA, "nobody has asked yet")

    with pytest.raises(HostError, match="nobody has asked yet"):
        read("steps", with_spec(), ask_steps=query)
    with pytest.raises(HostError, match="on another machine"):
        read("steps", with_spec())
    with pytest.raises(PermissionError):
        read("steps", with_spec(runs_as_root=False), ask_steps=query)
