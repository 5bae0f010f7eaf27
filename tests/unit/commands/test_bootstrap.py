"""The ways to give `bootstrap` its machines."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.laptop.bootstrap import bootstrap
from nodeagent.laptop.bootstrap.request import BootstrapRequest


@pytest.fixture
def requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the machines that `bootstrap` would log in to."""
    names: list[str] = []

    def run(_bootstrap: object, request: BootstrapRequest) -> Exit:
        names.extend(target.name for target in request.targets)
        return Exit.OK

    monkeypatch.setattr(bootstrap, "run", run)
    monkeypatch.chdir(tmp_path)
    Path("list").write_text("server1 192.0.2.1\n")
    return names


@pytest.mark.parametrize("words", ["demo list", "demo --machines list", "--machines list demo"])
def test_the_list_is_an_argument_or_an_option(words: str, requested: list[str]) -> None:
    assert main(["bootstrap", *words.split()]) == Exit.OK
    assert requested == ["server1"]


def test_machines_in_both_places_are_refused(requested: list[str]) -> None:
    assert main(["bootstrap", "demo", "root@192.0.2.2", "--machines", "list"]) == Exit.USAGE
    assert requested == []
