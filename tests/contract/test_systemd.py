"""What the program relies on in systemd, asked of the fake and of a lab machine's systemd."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import sdnotify

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.linux.mtime_cache import GENERATOR_DIRECTORY
from nodeagent.machine.model import Unit
from nodeagent.machine.protocols import Systemd
from nodeagent.machine.systemd import SystemdManager
from tests.contract.surroundings import needs_root
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.unit.fakes import FakeSystemd, World, make_spec

REAL = pytest.param("real", marks=[pytest.mark.lab, needs_root])
SETTLE_S = 15

RUNS = "[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
FAILING = ("fails-start.service", "fails-restart.service")
SAYS = ("first line", "Zürich: boom")
FAILS = f"""\
[Service]
Type=oneshot
ExecStart=sh -c 'echo "{SAYS[0]}"; echo "{SAYS[1]}" >&2; exit 3'
[Install]
WantedBy=multi-user.target
"""


@dataclass
class Rig:
    """A service manager with units that run, fail and are masked, none of which has run."""

    systemd: Systemd


def fake_rig() -> Rig:
    systemd = FakeSystemd(World().machine(make_spec("server"), "10.10.0.11"))
    for name in ("runs.service", *FAILING):
        systemd.units[name] = Unit("loaded", "inactive", "", "disabled")
    systemd.units["masked.service"] = Unit("masked", "inactive", "", "masked")
    systemd.failing_units = dict.fromkeys(FAILING, SAYS)
    return Rig(systemd)


WRAPPER = """\
#!/bin/sh
exec nsenter --target {leader} --all --root --wd -- {program} "$@"
"""


@pytest.fixture(params=["fake", REAL])
def rig(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Rig]:
    if request.param == "fake":
        yield fake_rig()
        return
    machine, _ = request.getfixturevalue("machines")
    for program in ("systemctl", "journalctl"):  # the machine's, run as if they were ours
        path = tmp_path / program
        path.write_text(WRAPPER.format(leader=machine.leader, program=program))
        path.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    units = "/etc/systemd/system"
    machine.write(f"{units}/runs.service", RUNS)
    for name in FAILING:
        machine.write(f"{units}/{name}", FAILS)
    machine.sh(f"ln -sf /dev/null {units}/masked.service")
    traces = [
        Path(f"/proc/{machine.leader}/root{path}") for path in mtime_cache.SYSTEMD_DIRECTORIES
    ]
    systemd = SystemdManager(traces, Path(f"/proc/{machine.leader}/root{paths.UNITS}"))
    systemd.daemon_reload()
    yield Rig(systemd)
    machine.sh(
        f"systemctl disable --now --quiet runs {' '.join(FAILING)}; systemctl reset-failed;"
        f"cd {units}; rm runs.service masked.service {' '.join(FAILING)}; systemctl daemon-reload"
    )


def test_a_missing_unit_is_not_found_and_cannot_be_started(rig: Rig) -> None:
    found = rig.systemd.unit("none.service")
    assert (found.load, found.active) == ("not-found", "inactive")
    assert not found.exists
    assert not found.is_active
    assert rig.systemd.last_lines("none.service", 5) == ()
    for act in (rig.systemd.start, rig.systemd.restart, rig.systemd.enable):
        with pytest.raises(HostError, match=r"none\.service"):
            act("none.service")


def test_a_masked_unit_is_reported_as_masked_and_cannot_be_started(rig: Rig) -> None:
    found = rig.systemd.unit("masked.service")
    assert (found.load, found.exists, found.is_active) == ("masked", False, False)
    for act in (rig.systemd.start, rig.systemd.restart, rig.systemd.enable):
        with pytest.raises(HostError, match=r"masked\.service"):
            act("masked.service")


def test_several_units_queried_at_once_equal_each_queried_alone(rig: Rig) -> None:
    names = ("masked.service", "none.service", "runs.service", "docker.service")
    found = rig.systemd.show_units(*names)
    assert found == {name: rig.systemd.unit(name) for name in names}
    assert [found[name].load for name in names] == ["masked", "not-found", "loaded", "loaded"]


def test_a_unit_is_stopped_until_its_next_start(rig: Rig) -> None:
    name = "runs.service"
    rig.systemd.enable(name)
    rig.systemd.start(name)
    for _ in range(2):  # a second time is harmless
        rig.systemd.stop(name)
        found = rig.systemd.unit(name)
        assert (found.active, found.enabled) == ("inactive", "enabled")
    rig.systemd.stop("none.service")
    rig.systemd.start(name)
    assert rig.systemd.unit(name).is_active


def test_every_start_has_an_invocation_of_its_own(rig: Rig) -> None:
    name = "runs.service"
    before = rig.systemd.unit(name)
    assert (before.load, before.active, before.invocation) == ("loaded", "inactive", "")
    rig.systemd.start(name)
    first = rig.systemd.unit(name)
    assert (first.active, first.is_active, first.result) == ("active", True, "success")
    assert first.invocation
    rig.systemd.start(name)
    assert rig.systemd.unit(name) == first, "it ran already"
    rig.systemd.restart(name)
    second = rig.systemd.unit(name)
    assert second.is_active
    assert second.invocation not in ("", first.invocation)


def test_restarts_that_are_asked_for_are_no_crash_loop(rig: Rig) -> None:
    name = "runs.service"
    invocations = set()
    for _ in range(8):  # systemd allows 5 starts in 10 s (systemd-system.conf, DefaultStartLimit…)
        rig.systemd.restart(name)
        assert rig.systemd.unit(name).is_active
        invocations.add(rig.systemd.unit(name).invocation)
    assert len(invocations) == 8


def test_start_soon_is_a_start_anew(rig: Rig) -> None:
    name = "runs.service"
    rig.systemd.restart_no_block(name)

    def another_than(invocation: str) -> bool | Waiting:
        found = rig.systemd.unit(name)
        return (found.is_active and found.invocation != invocation) or Waiting(found)

    wait_until(lambda: another_than(""), SETTLE_S, "the start")
    first = rig.systemd.unit(name).invocation
    rig.systemd.restart_no_block(name)
    wait_until(lambda: another_than(first), SETTLE_S, "the restart")


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_a_unit_that_was_edited_has_its_new_command(
    rig: Rig, machines: tuple[Machine, Machine]
) -> None:
    """What was seen a moment ago holds only until `systemctl daemon-reload`, which comes alone."""
    machine, _ = machines
    name = "runs.service"
    traces = " ".join(map(str, mtime_cache.SYSTEMD_DIRECTORIES))
    machine.sh(f"touch -d '1 minute ago' {traces}")  # or nothing would be cached
    assert [word.text for word in rig.systemd.unit(name).command] == ["sleep", "infinity"]
    machine.write(f"/etc/systemd/system/{name}", RUNS.replace("infinity", "1h"))
    machine.sh("systemctl daemon-reload")
    assert [word.text for word in rig.systemd.unit(name).command] == ["sleep", "1h"]


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_a_cached_service_is_seen_to_restart_and_to_fail(
    rig: Rig, machines: tuple[Machine, Machine]
) -> None:
    """The cache of a running service depends only on its own link."""
    machine, _ = machines
    name = "runs.service"
    age = "touch --no-dereference -d '1 minute ago'"  # or nothing would be cached
    link = mtime_cache.invocation_link(name)
    directories = " ".join(map(str, mtime_cache.SYSTEMD_DIRECTORIES))
    machine.sh(f"systemctl start {name}; {age} {link} {directories}")
    first = rig.systemd.unit(name).invocation
    machine.sh(f"systemctl restart {name}; {age} {link}")
    assert rig.systemd.unit(name).invocation != first
    machine.sh(f"systemctl kill --signal=KILL {name}")
    wait_until(lambda: not rig.systemd.unit(name).is_active, SETTLE_S, "the unit's end")


def test_enabling_a_unit_does_not_start_it(rig: Rig) -> None:
    name = "runs.service"
    assert rig.systemd.unit(name).enabled == "disabled"
    rig.systemd.enable(name)
    assert rig.systemd.unit(name).enabled == "enabled"
    assert not rig.systemd.unit(name).is_active, "enabled is not started"
    rig.systemd.enable(name)
    rig.systemd.daemon_reload()
    assert rig.systemd.unit(name).enabled == "enabled"


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_to_enable_a_unit_has_systemd_read_nothing_again(
    rig: Rig, machines: tuple[Machine, Machine]
) -> None:
    machine, _ = machines
    last_read = ("systemctl", "show", "-P", "UnitsLoadStartTimestampMonotonic")
    before = machine.run(*last_read).stdout
    rig.systemd.enable("runs.service")
    assert machine.run("systemctl", "is-enabled", "runs.service").stdout == "enabled\n"
    assert machine.run(*last_read).stdout == before
    changed = machine.run("systemctl", "show", "-P", "NeedDaemonReload", "runs.service").stdout
    assert changed == "no\n"
    rig.systemd.disable("runs.service")
    assert rig.systemd.unit("runs.service").enabled == "disabled"


@pytest.mark.parametrize("verb", ["start", "restart"])
def test_a_unit_that_fails_is_named_and_says_why(rig: Rig, verb: str) -> None:
    name = f"fails-{verb}.service"
    with pytest.raises(HostError, match=name) as caught:
        getattr(rig.systemd, verb)(name)
    assert caught.value.cause.startswith(f"Job for {name} failed")
    found = rig.systemd.unit(name)
    assert (found.active, found.is_active, found.result) == ("failed", False, "exit-code")
    assert found.invocation
    # The journal may have a line a moment after the unit has failed.
    wait_until(lambda: rig.systemd.last_lines(name, 5) == SAYS, SETTLE_S, "what it said")
    assert rig.systemd.last_lines(name, 1) == SAYS[-1:]
    assert rig.systemd.last_lines("runs.service", 5) == ()


@pytest.mark.parametrize("kind", ["fake", "real"])
def test_a_program_that_fails_says_why(kind: str) -> None:
    machine, says = World().machine(make_spec("server"), "10.10.0.11"), "Zürich: no such key"
    systemd: Systemd = machine.systemd if kind == "fake" else SystemdManager()
    systemd.execute("sh", "-c", "exit 0", "validate")
    machine.config_error = says
    with pytest.raises(HostError, match="sh") as caught:
        systemd.execute("sh", "-c", f"echo '{says}' >&2; exit 3", "validate")
    assert caught.value.cause == says


# -- what needs no fake


def test_a_program_that_is_not_there_is_an_error() -> None:
    with pytest.raises(HostError, match="no-such-program"):
        SystemdManager().execute("no-such-program", "validate")


def test_a_programs_output_is_reported_only_when_it_fails(tmp_path: Path) -> None:
    SystemdManager().execute("sh", "-c", 'echo wrong >&2; touch "$0"', str(tmp_path / "done"))
    assert (tmp_path / "done").exists()
    with pytest.raises(HostError) as caught:
        SystemdManager().execute("sh", "-c", "echo said; exit 7")
    assert caught.value.cause == "said"
    with pytest.raises(HostError) as caught:
        SystemdManager().execute("sh", "-c", "exit 7")
    assert caught.value.cause == "exit code 7"


@pytest.mark.lab
@needs_root
def test_a_reload_changes_what_the_cache_of_mounts_watches(
    machines: tuple[Machine, Machine],
) -> None:
    machine, _ = machines
    stamp = f"stat --format '%y %i' {GENERATOR_DIRECTORY}"
    before = machine.sh(stamp)
    machine.sh("systemctl daemon-reload")
    assert machine.sh(stamp) != before


WATCH = """
import sys, threading
sys.path.insert(0, "/root/contract")
from nodeagent.machine import systemd as systemctl
systemctl.WATCH_PAUSE_S = 0.1
stop = threading.Event()
sys.addaudithook(lambda event, _: event == "subprocess.Popen" and print("asks", flush=True))
systemctl.SystemdManager().watch("runs.service", stop.set, stop)
print("woken", flush=True)
"""


STARTS = """[Service]
Type=notify
NotifyAccess=all
ExecStart=sh -c 'until [ -e /run/go ]; do sleep 0.1; done; systemd-notify --ready; exec sleep 1d'
"""


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize(
    ("unit", "event"),
    [
        pytest.param(RUNS, "systemctl kill --signal=KILL runs", id="ends"),
        pytest.param(STARTS, "touch /run/go", id="has-started"),
    ],
)
def test_a_watch_wakes_when_the_main_process_ends_or_has_started(
    machines: tuple[Machine, Machine], unit: str, event: str
) -> None:
    machine, _ = machines
    source = Path(__file__).parents[2] / "nodeagent"
    copy = machine.root / "root/contract/nodeagent"
    shutil.copytree(source, copy, dirs_exist_ok=True)
    machine.write("/etc/systemd/system/runs.service", unit)
    machine.write("/root/contract/watch.py", WATCH)
    machine.write("/root/contract/sdnotify.py", Path(sdnotify.__file__).read_text())
    machine.sh("systemctl daemon-reload; systemctl stop runs; systemctl start --no-block runs")
    output = "--property=StandardOutput=truncate:/run/said"
    machine.sh(f"systemd-run --quiet --unit=watch {output} python3 /root/contract/watch.py")

    def said() -> str:
        return machine.sh("cat /run/said", check=False)

    def is_at_work() -> bool:
        if unit == STARTS:
            return said().count("asks") > 2
        pid = "$(systemctl show --value --property=MainPID watch)"
        # ls fails when a file is closed while it lists them.
        return "pidfd" in machine.sh(f"ls -l /proc/{pid}/fd", check=False)

    wait_until(is_at_work, SETTLE_S, "the watch to begin")
    assert "woken" not in said()
    machine.sh(event)
    wait_until(lambda: "woken" in said(), SETTLE_S, "the watch to wake")
    machine.sh("systemctl stop runs watch || :; rm -f /run/go /run/said")


@pytest.mark.parametrize("kind", ["path", "abstract"])
def test_notify_is_utf8_and_one_line_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    name = str(tmp_path / "notify") if kind == "path" else f"\0{tmp_path}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.bind(name)
        end.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", name.replace("\0", "@"))
        SystemdManager().notify(READY="1", STATUS="waiting at engine: Zürich\n → two  lines")
        assert end.recv(4096).decode() == "READY=1\nSTATUS=waiting at engine: Zürich → two lines"


def test_a_notification_is_cut_before_it_is_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the agent would end for it; part of a message can be another node's."""
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.bind(str(tmp_path / "notify"))
        end.settimeout(5)
        SystemdManager().notify(STATUS="long " * 1_000_000, WATCHDOG="1")
        status, watchdog = end.recv(1_000_000).decode().split("\n")
    assert watchdog == "WATCHDOG=1"
    assert status.startswith("STATUS=long long")


def test_a_round_of_quick_steps_feeds_the_watchdog_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = iter((100.0, 100.1, 100.4, 100.6))
    monkeypatch.setattr(
        f"{SystemdManager.__module__}.time", SimpleNamespace(monotonic=times.__next__)
    )
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.bind(str(tmp_path / "notify"))
        end.settimeout(5)
        systemd = SystemdManager()
        for _ in range(4):
            systemd.notify(WATCHDOG="1")
        systemd.notify(STATUS="ready")
        assert [end.recv(100) for _ in range(3)] == [b"WATCHDOG=1", b"WATCHDOG=1", b"STATUS=ready"]


def test_notify_without_a_listener_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    SystemdManager().notify(READY="1")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "none"))
    with pytest.raises(HostError, match="systemd"):
        SystemdManager().notify(READY="1")


@pytest.mark.parametrize(
    ("script", "said"),
    [
        ("echo 'Failed: Zürich' >&2; echo more >&2; exit 1", "Failed: Zürich"),
        ("exit 4", "exit code 4"),
        ("printf '\\377' >&2; exit 1", "\N{REPLACEMENT CHARACTER}"),
    ],
)
def test_a_systemctl_that_fails_is_an_error_with_its_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, said: str
) -> None:
    (tmp_path / "systemctl").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with pytest.raises(HostError, match=r"x\.service") as caught:
        SystemdManager().start("x.service")
    assert caught.value.cause == said


def test_a_machine_without_systemd_gives_an_error_that_names_the_unit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostError, match=r"x\.service"):
        SystemdManager().unit("x.service")


@pytest.mark.parametrize("rig", [REAL], indirect=True)
def test_a_units_command_is_read_with_the_source_of_each_word(
    rig: Rig, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """As systemd itself fills in the environment: the process's own command line says the same."""
    machine, _ = request.getfixturevalue("machines")
    options = tmp_path / "options"
    options.write_text('# a remark\nMORE="--two --three=4"\nEMPTY=\nFIVE=5\n')
    machine.write(str(options), options.read_text())
    unit_file = "/etc/systemd/system/words.service"
    machine.write(
        unit_file,
        "[Service]\nEnvironment=ONE=1 FIVE=no\n"
        f"EnvironmentFile=-{options}\nEnvironmentFile=-/nowhere\n"
        "ExecStart=/bin/sh -c 'exec sleep infinity' --one=${ONE} "
        "$MORE $EMPTY --five=${FIVE}${ONE}\n",
    )
    rig.systemd.daemon_reload()
    rig.systemd.start("words.service")
    found = rig.systemd.unit("words.service")
    words = {word.text: word.source_file for word in found.command}
    assert list(words)[-4:] == ["--one=1", "--two", "--three=4", "--five=51"]
    assert words["--two"] == words["--three=4"] == words["--five=51"] == str(options)
    assert words["--one=1"] == words["/bin/sh"] == unit_file
    shown = machine.sh("systemctl show --value --property=ExecMainStartTimestampMonotonic words")
    assert abs(found.started_at_s - int(shown) / 1e6) < 1
    assert found.restarts == 0
    machine.sh(f"systemctl stop words; rm {unit_file}; systemctl daemon-reload")
