"""The confirmation prompt before an irreversible change."""

from __future__ import annotations

import io
import sys

import pytest

from nodeagent.core.errors import NotConfirmed, RefusedError
from nodeagent.machine.terminal import confirm, confirm_on_terminal, with_yes
from tests.unit.keyboard import Keyboard


@pytest.mark.parametrize("typed", ["", "\n", "no\n", "yesterday\n"])
def test_anything_but_yes_is_a_refusal(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Keyboard(typed))
    with pytest.raises(RefusedError, match="nothing was changed"):
        confirm("Go on?", is_confirmed=False)


@pytest.mark.parametrize(
    ("stdin", "is_confirmed", "asked"),
    [
        (Keyboard("Yes\n"), False, "Go on? [y/N] "),
        (Keyboard(), True, ""),
        (io.StringIO("n\n"), True, ""),
    ],
    ids=["answered", "flag", "script"],
)
def test_only_a_person_without_the_flag_is_asked(
    stdin: io.TextIOBase,
    asked: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    *,
    is_confirmed: bool,
) -> None:
    monkeypatch.setattr(sys, "stdin", stdin)
    confirm("Go on?", is_confirmed=is_confirmed)
    assert capsys.readouterr().err == asked


@pytest.mark.parametrize("piped", ["", "n\n", "y\n", None], ids=["empty", "no", "yes", "closed"])
def test_without_a_terminal_no_input_is_a_yes(
    piped: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None if piped is None else io.StringIO(piped))
    with pytest.raises(NotConfirmed):
        confirm("Delete it?", is_confirmed=False)


def test_a_harmless_change_is_confirmed_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    confirm_on_terminal("Reboot?", is_confirmed=False)
    monkeypatch.setattr(sys, "stdin", Keyboard("n\n"))
    with pytest.raises(RefusedError, match="nothing was changed"):
        confirm_on_terminal("Reboot?", is_confirmed=False)


def test_yes_is_added_where_it_is_still_an_option() -> None:
    assert with_yes(["undeploy", "--", "demo", "-x"]) == ["undeploy", "--yes", "--", "demo", "-x"]
