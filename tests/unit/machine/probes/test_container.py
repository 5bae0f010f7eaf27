"""The container probe blames the Engine only for what it has asked the Engine."""

import threading

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.probes import container


def test_a_late_answer_of_systemd_is_not_taken_for_a_late_engine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    has_answered = threading.Event()

    def describe_late() -> str:
        has_answered.wait()
        return "ActiveState=inactive"

    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(container, "_describe_engine_unit", describe_late)
    probe = container.ContainerProbe()
    with pytest.raises(HostError, match="systemd has not said"):
        probe.result(0)
    has_answered.set()
    assert probe.result(10) is None
