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


@pytest.mark.parametrize(
    "listed",
    ["", "NAME LOGIN ADDRESS ROLE\nalder root@192.0.2.1 10.0.0.1 server\n"],
    ids=["new-cluster", "second-run"],
)
def test_a_file_of_logins_is_read_like_the_same_arguments(
    listed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    targets = []

    def run(_bootstrap: object, request: BootstrapRequest) -> Exit:
        targets.append(request.targets)
        return Exit.OK

    monkeypatch.setattr(bootstrap, "run", run)
    monkeypatch.chdir(tmp_path)
    logins = ["root@192.0.2.1", "root@192.0.2.2", "root@192.0.2.3"]
    Path("list").write_text("\n".join(["# rented today", *logins, ""]))
    Path("demo").mkdir(0o700)
    Path("demo/machines.txt").write_text(listed)
    assert main(["bootstrap", "demo", *logins]) == Exit.OK
    assert main(["bootstrap", "demo", "list"]) == Exit.OK
    from_arguments, from_file = targets
    assert from_file == from_arguments
