"""The confirmation prompt before an irreversible change."""

from __future__ import annotations

import io
import sys

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.machine.terminal import confirm


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("typed", ["", "\n", "no\n", "yesterday\n"])
def test_anything_but_yes_is_a_refusal(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    with pytest.raises(RefusedError, match="nothing was changed"):
        confirm("Go on?", is_confirmed=False)


@pytest.mark.parametrize(
    ("stdin", "is_confirmed", "asked"),
    [
        (Terminal("Yes\n"), False, "Go on? [y/N] "),
        (Terminal(), True, ""),
        (io.StringIO(), False, ""),
    ],
    ids=["answered", "flag", "script"],
)
def test_only_a_person_without_the_flag_is_asked(
    stdin: io.StringIO,
    asked: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    *,
    is_confirmed: bool,
) -> None:
    monkeypatch.setattr(sys, "stdin", stdin)
    confirm("Go on?", is_confirmed=is_confirmed)
    assert capsys.readouterr().err == asked
