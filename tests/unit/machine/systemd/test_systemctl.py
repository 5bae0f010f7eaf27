"""The adapter of systemd runs systemctl as seldom as it can."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodeagent.machine import systemd
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.systemd import SystemdManager, parse_exec_start

INSTALL = "[Service]\nExecStart=true\n\n[Install]\nWantedBy=multi-user.target\n"


@pytest.fixture
def queries(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """The units of each call of `systemctl show`, to which all of them are active and disabled."""
    calls: list[tuple[str, ...]] = []

    def run(*command: str) -> str:
        names = command[command.index("--") + 1 :]
        calls.append(names)
        return "\n\n".join("ActiveState=active\nUnitFileState=disabled" for _ in names)

    monkeypatch.setattr(systemd, "run", run)
    systemd._UNIT_CACHE.clear()
    return calls


@pytest.fixture
def manager(tmp_path: Path) -> SystemdManager:
    """The service manager of a machine on which nothing has happened for a while."""
    then = time.time() - 60
    os.utime(tmp_path, (then, then))
    return SystemdManager([tmp_path], tmp_path)


def test_each_of_several_units_is_cached(
    queries: list[tuple[str, ...]], manager: SystemdManager
) -> None:
    assert set(manager.show_units("a.service", "b.service")) == {"a.service", "b.service"}
    assert manager.unit("b.service").is_active
    assert manager.show_units("b.service", "a.service")["a.service"].is_active
    assert queries == [("a.service", "b.service")]
    manager.show_units("a.service", "c.service")
    assert queries[1:] == [("c.service",)]


def test_a_change_during_a_query_is_noticed_for_each_unit(
    monkeypatch: pytest.MonkeyPatch, manager: SystemdManager, tmp_path: Path
) -> None:
    def run_while_b_stops(*_: str) -> str:
        then = time.time() - 1
        os.utime(tmp_path, (then, then))
        return "ActiveState=active\n\nActiveState=active"

    systemd._UNIT_CACHE.clear()
    monkeypatch.setattr(systemd, "run", run_while_b_stops)
    manager.show_units("a.service", "b.service")
    monkeypatch.setattr(systemd, "run", lambda *_: "ActiveState=inactive")
    assert not manager.unit("b.service").is_active


def test_the_start_of_a_container_leaves_running_and_missing_services_cached(
    monkeypatch: pytest.MonkeyPatch, manager: SystemdManager, tmp_path: Path
) -> None:
    shown = {
        "runs.service": "ActiveState=active",
        "missing.service": "LoadState=not-found\nActiveState=inactive",
        "stopped.service": "ActiveState=inactive",
        "missing.socket": "LoadState=not-found\nActiveState=inactive",
    }
    queried: list[str] = []

    def run(*command: str) -> str:
        queried[:] = command[command.index("--") + 1 :]
        return "\n\n".join(shown[name] for name in queried)

    def queried_after_start(unit: str, ago_s: float) -> list[str]:
        link = mtime_cache.invocation_link(unit, tmp_path)
        link.unlink(missing_ok=True)
        link.symlink_to("0123")
        for path in (link, tmp_path):
            os.utime(path, (time.time() - ago_s,) * 2, follow_symlinks=False)
        manager.show_units(*shown)
        return queried

    monkeypatch.setattr(systemd, "run", run)
    systemd._UNIT_CACHE.clear()
    always = ["stopped.service", "missing.socket"]
    assert queried_after_start("runs.service", 40) == list(shown)
    assert queried_after_start("docker-0123.scope", 30) == always
    assert queried_after_start("runs.service", 20) == ["runs.service", *always]
    assert queried_after_start("missing.service", 10) == ["missing.service", *always]


def test_enabling_a_unit_needs_no_new_query(
    queries: list[tuple[str, ...]], manager: SystemdManager, tmp_path: Path
) -> None:
    (tmp_path / "a.service").write_text(INSTALL)
    then = time.time() - 60
    os.utime(tmp_path, (then, then))
    assert manager.unit("a.service").enabled == "disabled"
    (tmp_path / "multi-user.target.wants").mkdir()
    os.utime(tmp_path, (then, then))
    manager.enable("a.service")
    assert manager.unit("a.service").enabled == "enabled"
    assert len(queries) == 1


def test_a_file_of_environment_is_read_each_time(
    monkeypatch: pytest.MonkeyPatch, manager: SystemdManager, tmp_path: Path
) -> None:
    """Its owner can edit it without reloading systemd."""
    options = tmp_path / "docker"
    shown = (
        "ActiveState=active\nExecStart={ path=/usr/sbin/dockerd ; argv[]=/usr/sbin/dockerd $MORE ; "
        f"ignore_errors=no }}\nEnvironmentFiles={options} (ignore_errors=yes)"
    )
    monkeypatch.setattr(systemd, "run", lambda *_: shown)
    systemd._UNIT_CACHE.clear()
    then = time.time() - 60
    for option in ("--debug", "--icc=false"):
        options.write_text(f"MORE={option}\n")
        os.utime(tmp_path, (then, then))
        words = [word.text for word in manager.unit("docker.service").command]
        assert words[-1] == option


def test_each_word_of_a_command_is_traced_to_its_drop_in() -> None:
    """docker-machine's has the whole command; in the lab, systemd reads one."""
    drop_ins = {
        "/10-machine.conf": "[Service]\nExecStart=\nExecStart=/bin/dockerd $ONE $TWO\n",
        "/20-owner.conf": '[Service]\n# ExecStart=\nEnvironment="TWO=--two"\n',
    }
    values = {
        "ExecStart": "{ path=/bin/dockerd ; argv[]=/bin/dockerd $ONE $TWO ; ignore_errors=no }",
        "Environment": "ONE=--one TWO=--two",
        "FragmentPath": "/docker.service",
        "DropInPaths": " ".join(drop_ins),
    }
    assert {word.text: word.source_file for word in parse_exec_start(values, drop_ins)} == {
        "/bin/dockerd": "/10-machine.conf",
        "--one": "/docker.service",
        "--two": "/20-owner.conf",
    }


@pytest.mark.parametrize(
    ("poll_s", "main_pid", "pause_s"),
    [
        pytest.param(0.01, "1", 0.3, id="starts-on-a-quick-machine"),
        pytest.param(1.0, "1", 10.0, id="starts-on-a-slow-machine"),
        pytest.param(0.01, "0", 5.0, id="is-away-on-a-quick-machine"),
        pytest.param(9.0, "0", 15.0, id="is-away-and-systemd-was-busy"),
    ],
)
def test_watching_a_unit_leaves_it_the_processor(
    monkeypatch: pytest.MonkeyPatch, poll_s: float, main_pid: str, pause_s: float
) -> None:
    polls: list[float] = []
    pauses: list[float | None] = []

    def run(*_: str) -> str:
        polls.append(poll_s)
        return f"MainPID={main_pid}\nActiveState=activating"

    class StopsAtFirstPause(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            pauses.append(timeout)
            self.set()
            return True

    monkeypatch.setattr(systemd, "run", run)
    systemd._UNIT_CACHE.clear()
    monkeypatch.setattr(systemd, "time", SimpleNamespace(monotonic=lambda: sum(polls)))
    SystemdManager().watch("docker.service", lambda: None, StopsAtFirstPause())
    assert pauses[0] == pytest.approx(pause_s)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(SystemdManager.daemon_reload, id="install-reloads-beside-apt"),
        pytest.param(lambda it: it.execute("rm", "-rf", "/opt/nodeagent"), id="reset-on-busy-disk"),
        pytest.param(lambda it: it.start("docker.service"), id="recover-starts-docker"),
        pytest.param(lambda it: it.stop("docker.service"), id="recover-stops-docker"),
        pytest.param(lambda it: it.restart("docker.service"), id="an-update-restarts-docker"),
    ],
)
def test_only_a_watchdog_cuts_a_slow_change_short(
    change: Callable[[SystemdManager], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts: list[float] = []
    monkeypatch.setattr(systemd, "run", lambda *_, timeout_s=10: timeouts.append(timeout_s))
    monkeypatch.setattr(systemd, "_reset_failed", lambda _: None)
    monkeypatch.setattr(SystemdManager, "unit", lambda *_: SimpleNamespace(exists=True))
    monkeypatch.delenv("WATCHDOG_USEC", raising=False)
    change(SystemdManager())
    monkeypatch.setenv("WATCHDOG_USEC", "60000000")
    change(SystemdManager())
    assert timeouts[0] > 90 > 60 > timeouts[1]  # systemd's limit for a stop, and the watchdog's
