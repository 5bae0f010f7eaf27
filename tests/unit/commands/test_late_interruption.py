"""Ctrl-C can come again, or for the first time, while a command is already ending."""

from __future__ import annotations

import signal

import pytest

from nodeagent import cli
from nodeagent.machine import standard_streams


def test_it_ends_without_a_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    interruptions, handler = standard_streams.interruptions, signal.getsignal(signal.SIGTERM)

    def run(_argv: object) -> int:
        with interruptions:
            join = interruptions._join_waker

            def join_and_interrupt() -> None:
                join()
                raise KeyboardInterrupt

            interruptions._join_waker = join_and_interrupt
        return 0

    monkeypatch.setattr(cli, "_run", run)
    assert cli.main(["restore"]) == 130
    assert signal.getsignal(signal.SIGTERM) == handler
