"""Stands in for the process of the verb `explain-failures`, with the same input and output."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodeagent.agent.features.service_failures import publish
from nodeagent.diagnose.services import failing


def explain_in_process(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return what is called in place of `subprocesses.run`."""
    run = Mock(side_effect=lambda *_, **options: failing.answer(options["input_text"]))
    monkeypatch.setattr(publish, "subprocesses", Mock(run=run))
    return run
