"""Colours and full-screen output are used only on terminals that support them."""

from __future__ import annotations

import sys

import pytest

from nodeagent.machine import terminal


@pytest.mark.parametrize(
    ("is_terminal", "environment", "is_drawn_on", "is_coloured"),
    [
        pytest.param(True, {"TERM": "xterm-256color"}, True, True, id="a-terminal"),
        pytest.param(True, {"TERM": "xterm", "NO_COLOR": "1"}, True, False, id="no-color"),
        pytest.param(True, {"TERM": "dumb"}, False, False, id="dumb"),
        pytest.param(True, {}, False, False, id="unknown"),
        pytest.param(False, {"TERM": "xterm"}, False, False, id="a-pipe"),
    ],
)
def test_escape_sequences_and_colours_are_used_where_the_terminal_supports_them(
    is_terminal: bool,
    environment: dict[str, str],
    is_drawn_on: bool,
    is_coloured: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("TERM", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    assert terminal.supports_escape_sequences() == is_drawn_on
    assert terminal.has_colours() == is_coloured
