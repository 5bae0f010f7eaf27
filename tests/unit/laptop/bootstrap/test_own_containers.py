"""`bootstrap` on a machine with running containers. The real functions get a simulated Engine.

tests/campaigns/installation/test_own_containers.py does the same with Docker.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError, NotConfirmed, RefusedError
from nodeagent.laptop.bootstrap import on_node
from nodeagent.machine.docker.engine_requests import EngineRefusal
from nodeagent.machine.terminal import confirm
from tests.unit.laptop.bootstrap.test_start_over import write_line
from tests.unit.laptop.nodes import Killed
from tests.unit.laptop.remotes import rig

WORKER = "203.0.113.2"


class Site:
    """Two machines. The worker runs `db` and `web`, which have no restart policy."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, record: Path) -> None:
        self.lab = rig()
        self.worker = self.lab.shell.remotes[WORKER]
        self.states = {"db": "running", "web": "running", "old": "exited"}
        self.auto_removed: set[str] = set()
        self.after_start: dict[str, str] = {}  # the states other than "running"
        self.needs: dict[str, str] = {}  # the container whose network another one shares
        self.is_killed_at_restart = False
        self.record = record
        shell = self.lab.shell
        shell.record_containers = lambda _machine: on_node.record_containers()
        shell.forget_containers = lambda _machine: on_node.forget_containers()
        shell.start_containers = lambda _machine: on_node.start_containers()
        shell.container_states = lambda _machine: on_node.container_states()
        self.worker.before_facts = lambda: self.worker.about.update(docker=on_node._docker())
        self.worker.after_restart = self._restart
        monkeypatch.setattr(paths, "STOPPED_CONTAINERS", record)
        monkeypatch.setattr(on_node, "ask_engine", self._answer)
        monkeypatch.setattr(on_node, "ask_running_engine", lambda _path: self._info())
        monkeypatch.setattr(on_node, "is_engine_running", lambda: True)
        monkeypatch.setattr("shutil.which", lambda name, **_options: f"/usr/bin/{name}")

    @property
    def running(self) -> list[str]:
        return [name for name, state in self.states.items() if state == "running"]

    def _info(self) -> dict[str, object]:
        return {"ServerVersion": "26.1.5", "ContainersRunning": len(self.running)}

    def _answer(self, path: str, method: str = "GET") -> Any:
        if path == "/containers/json":
            return [{"Id": name, "Labels": None} for name in reversed(self.running)]
        name = path.split("/")[2]
        if name not in self.states:
            raise EngineRefusal(404, "No such container")
        if method == "POST":
            if name in self.needs and self.needs[name] not in self.running:
                raise EngineRefusal(409, "cannot join network of a non running container")
            self.states[name] = self.after_start.get(name, "running")
        state = {"Status": self.states[name], "Running": name in self.running, "Restarting": False}
        options = {"AutoRemove": name in self.auto_removed}
        return {"Id": name, "Name": f"/{name}", "State": state, "HostConfig": options}

    def _restart(self) -> None:
        self.states = dict.fromkeys(self.states, "exited")
        if self.is_killed_at_restart:
            self.is_killed_at_restart = False
            raise Killed


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Site:
    return Site(monkeypatch, tmp_path / "record")


def assert_unchanged(site: Site) -> None:
    assert not any(remote.installed for remote in site.lab.shell.remotes.values())
    assert (site.running, site.record.exists()) == (["db", "web"], False)
    assert not site.lab.directory.machines()


def test_a_script_gets_the_plan_and_changes_nothing(site: Site) -> None:
    site.lab.confirm = lambda question: confirm(question, is_confirmed=False)
    with pytest.raises(NotConfirmed):
        site.lab.run()
    assert "worker1: these stop, and are started again: db, web" in site.lab.said
    assert_unchanged(site)


def test_a_script_needs_no_yes_for_machines_without_running_containers(site: Site) -> None:
    site.states = {"old": "exited"}
    site.lab.confirm = lambda question: confirm(question, is_confirmed=False)
    site.lab.run()
    assert (bool(site.worker.installed), site.running) == (True, [])


@pytest.mark.parametrize("needs", [{}, {"db": "web"}], ids=["separate", "one-network"])
def test_only_those_that_ran_are_started_again_and_only_once(
    site: Site, needs: dict[str, str]
) -> None:
    site.needs = needs
    site.lab.run()
    assert site.running == ["db", "web"]
    assert "worker1: running again: db, web" in site.lab.said
    site.states["web"] = "exited"
    site.lab.run()
    assert site.running == ["db"]


def test_a_repeated_command_starts_what_the_killed_one_has_stopped(site: Site) -> None:
    site.is_killed_at_restart = True
    with pytest.raises(Killed):
        site.lab.run()
    assert site.running == []
    del site.states["web"]  # the owner has removed it
    site.lab.run()
    assert (site.running, site.record.exists()) == (["db"], False)


def test_they_run_after_a_failed_installation_and_after_starting_over(site: Site) -> None:
    site.lab.shell.remotes["203.0.113.1"].waits_for = ["failing at consul: it fails"] * 2000
    site.worker.waits_for = ["waiting at consul"] * 2000
    with pytest.raises(HostError) as caught:
        site.lab.run()
    assert site.running == ["db", "web"]
    site.states["new"] = "running"
    write_line(site.lab, re.findall("  image: .*", str(caught.value))[-1])
    questions: list[str] = []
    site.lab.confirm = questions.append
    site.lab.run()
    assert (questions, site.running) == (["Start over?"], ["db", "web", "new"])


@pytest.mark.parametrize("state", ["exited", "restarting"])
def test_a_container_that_does_not_keep_running_fails_the_command(site: Site, state: str) -> None:
    site.after_start["web"] = state
    with pytest.raises(RefusedError, match=rf"web on worker1: .*{state}.*\n.*docker start -- web"):
        site.lab.run()
    site.lab.run()


def test_a_container_that_a_stop_would_delete_is_refused_despite_a_yes(site: Site) -> None:
    site.auto_removed = {"web"}
    with pytest.raises(RefusedError, match=r"--rm.*docker stop -- web$"):
        site.lab.run()
    assert_unchanged(site)
    del site.states["web"]
    site.lab.run()
    assert site.running == ["db"]
