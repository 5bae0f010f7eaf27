"""The Engine's options: the owner's are kept, ours are set, one restart, whenever it is killed."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import KEEP_MODE, Change, WriteFile
from nodeagent.agent.converge.cycle import Apply, Cycle, apply_change, run_cycle
from nodeagent.agent.converge.plan import Plan
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import dns, engine, engine_state
from nodeagent.agent.steps.engine_state import EngineState
from nodeagent.agent.steps.swarm_mode import Mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import CommandWord, EngineInfo, LogSettings, SwarmInfo, Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.engine_upgrade import UPGRADE_IN_PLACE
from nodeagent.spec import daemon_json, start_failures
from nodeagent.spec.daemon_json import Options
from nodeagent.spec.spec import NodeSpec
from tests.unit.branches import Killed
from tests.unit.clusters.native import rounds_until_idle
from tests.unit.expect import plan_lines
from tests.unit.fakes import NOW, Machine, World, make_spec
from tests.unit.variants import full

OPTS = {"max-size": "10m", "max-file": "10", "compress": "true"}
STOCK = {"log-driver": "json-file", "log-opts": OPTS}
OURS = json.dumps(
    {
        "options": {
            "log-driver": "json-file",
            "log-opts max-size": "10m",
            "log-opts max-file": "10",
            "log-opts compress": "true",
        },
        "before": {},
        "since": 1.0,
    }
)
RUNNING = Unit("loaded", "active", "run-0", "enabled")
INFO = EngineInfo("26.1.5", {"log-driver": "json-file", "live-restore": False}, SwarmInfo())
RIGHT = EngineState(RUNNING, INFO, "26.1.5", json.dumps(STOCK), OURS, None, now_s=100.0, wall_s=NOW)
FRESH = replace(RIGHT, daemon_json=None, record=None)
DONE = ["done Docker Engine 26.1.5, logs json-file"]
DEFAULT = make_spec()
TWENTY = make_spec(engine="{log: {max_size: 20m}}")
LOCAL = make_spec(engine="{log: {driver: local}}")


def test_a_spec_without_log_options_gets_the_default_ones() -> None:
    assert file_after(FRESH, DEFAULT) == STOCK


def shown_to_the_engine(state: EngineState, spec: NodeSpec) -> EngineState:
    """The same, once the new file was put where dockerd can validate it."""
    for change in engine.diff(spec, state).changes:
        if isinstance(change, WriteFile) and change.path == paths.OPTIONS_CANDIDATE:
            return replace(state, candidate=change.text)
    return state


def file_after(state: EngineState, spec: NodeSpec) -> Any:
    """What daemon.json holds once the step's changes are made; itself if there are none."""
    plan = engine.diff(spec, shown_to_the_engine(state, spec))
    assert not plan.blocked, plan.blocked
    for change in plan.changes:
        if isinstance(change, WriteFile) and change.path == paths.DAEMON_JSON:
            return json.loads(change.text)
    return json.loads(state.daemon_json or "null")


@pytest.mark.parametrize(
    ("daemon_json", "record", "spec", "expected"),
    [
        pytest.param(None, None, DEFAULT, STOCK, id="no-file"),
        pytest.param("", None, DEFAULT, STOCK, id="empty-file"),
        pytest.param(" \n", None, DEFAULT, STOCK, id="blank-file"),
        pytest.param("{}", None, DEFAULT, STOCK, id="empty-object"),
        pytest.param("\ufeff{}", None, DEFAULT, STOCK, id="byte-order-mark"),
        pytest.param("\ufeff", None, DEFAULT, STOCK, id="byte-order-mark-alone"),
        pytest.param(
            '\ufeff{"debug": true}', None, DEFAULT, {"debug": True, **STOCK}, id="owner-has-a-bom"
        ),
        pytest.param(
            '{"insecure-registries": ["r:5000"], "dns": ["10.10.0.2"]}',
            None,
            DEFAULT,
            {"insecure-registries": ["r:5000"], "dns": ["10.10.0.2"], **STOCK},
            id="owner-has-registries",
        ),
        pytest.param(
            '{"live-restore": false}', None, DEFAULT, {"live-restore": False, **STOCK},
            id="live-restore-off-is-the-owners-to-say",
        ),
        pytest.param(
            '{"log-driver": "syslog"}', None, DEFAULT, {"log-driver": "syslog"},
            id="owner-has-syslog",
        ),
        pytest.param(
            '{"log-driver": "loki"}', None, DEFAULT, {"log-driver": "loki"},
            id="owner-has-a-plugins-driver",
        ),
        pytest.param(
            '{"log-driver": "json-file"}', None, DEFAULT, {"log-driver": "json-file"},
            id="owner-has-json-file-without-rotation",
        ),
        pytest.param(
            '{"log-opts": {"max-size": "50m"}}', None, DEFAULT,
            {"log-driver": "json-file", "log-opts": {**OPTS, "max-size": "50m"}},
            id="owner-has-a-size",
        ),
        pytest.param(
            '{"log-opts": {"labels": "team"}}', None, DEFAULT,
            {"log-driver": "json-file", "log-opts": {**OPTS, "labels": "team"}},
            id="owner-has-another-log-option",
        ),
        pytest.param(
            '{"log-opts": {"labels": "team"}}', None, TWENTY,
            {"log-driver": "json-file", "log-opts": {**OPTS, "max-size": "20m", "labels": "team"}},
            id="owner-has-another-log-option-than-the-spec-names",
        ),
        pytest.param(
            json.dumps(STOCK), OURS, TWENTY, {**STOCK, "log-opts": {**OPTS, "max-size": "20m"}},
            id="ours-from-an-earlier-spec-replaced",
        ),
        pytest.param(
            json.dumps(STOCK), OURS, LOCAL, {**STOCK, "log-driver": "local"},
            id="our-driver-from-an-earlier-spec-replaced",
        ),
        pytest.param(
            json.dumps({**STOCK, "log-driver": "syslog", "log-opts": {}}), OURS, DEFAULT,
            {"log-driver": "syslog", "log-opts": {}},
            id="owner-took-over-with-syslog",
        ),
        pytest.param(
            json.dumps({"log-driver": "json-file", "log-opts": {**OPTS, "max-size": "50m"}}),
            OURS, DEFAULT,
            {"log-driver": "json-file", "log-opts": {**OPTS, "max-size": "50m"}},
            id="owner-changed-our-size",
        ),
    ],
)  # fmt: skip
def test_the_specs_options_are_merged_into_daemon_json(
    daemon_json: str | None, record: str | None, spec: NodeSpec, expected: Any
) -> None:
    state = replace(RIGHT, info=None, daemon_json=daemon_json, record=record)
    assert file_after(state, spec) == expected


FIX = "fix correct /etc/docker/daemon.json"
BOTH = "fix remove one of the two, in /etc/docker/daemon.json or /etc/nodeagent/node.yaml"


TRAILING_COMMA = '{\n"debug": true,\n}'


def json_fault(text: str) -> str:
    """Where and how Python says that this is no JSON: the wording changes in 3.13."""
    with pytest.raises(json.JSONDecodeError) as error:
        json.loads(text)
    return f"line {error.value.lineno}: {error.value.msg}"


@pytest.mark.parametrize(
    ("daemon_json", "spec", "plan"),
    [
        pytest.param(
            '{"log-driver": "syslog"}', TWENTY,
            ['block log-driver is "syslog" in /etc/docker/daemon.json '
             'and "json-file" by /etc/nodeagent/node.yaml', BOTH],
            id="owner-has-syslog-and-the-spec-another",
        ),
        pytest.param(
            '{"log-driver": "json-file", "log-opts": {"max-size": "50m"}}', TWENTY,
            ['block log-opts max-size is "50m" in /etc/docker/daemon.json '
             'and "20m" by /etc/nodeagent/node.yaml', BOTH],
            id="owner-has-a-size-and-the-spec-another",
        ),
        pytest.param(
            '{"log-driver": "jsonfile"}', DEFAULT,
            ['block log-driver is "jsonfile", which no Docker Engine has',
             "fix correct it in /etc/docker/daemon.json or /etc/nodeagent/node.yaml"],
            id="owner-has-misspelt-a-driver",
        ),
        pytest.param(
            '{"live-restore": true}', DEFAULT,
            ["block live-restore in /etc/docker/daemon.json is true, "
             "which an Engine in Swarm mode cannot have",
             "fix remove live-restore from /etc/docker/daemon.json, "
             "then systemctl restart docker.service"],
            id="live-restore",
        ),
        pytest.param(
            '{"cluster-store": "consul://127.0.0.1:8500"}', DEFAULT,
            ["block cluster-store was removed in Docker Engine 23.0 and this is 26.1.5",
             "fix remove cluster-store and cluster-advertise from /etc/docker/daemon.json, "
             "then systemctl restart docker.service"],
            id="cluster-store",
        ),
        pytest.param(
            '{"cluster-advertise": "eth1:2376"}', DEFAULT,
            ["block cluster-store was removed in Docker Engine 23.0 and this is 26.1.5",
             "fix remove cluster-store and cluster-advertise from /etc/docker/daemon.json, "
             "then systemctl restart docker.service"],
            id="cluster-advertise",
        ),
        pytest.param(
            TRAILING_COMMA, DEFAULT,
            [f"block /etc/docker/daemon.json cannot be read: {json_fault(TRAILING_COMMA)}", FIX],
            id="trailing-comma",
        ),
        pytest.param(
            "[]", DEFAULT,
            ["block /etc/docker/daemon.json cannot be read: it holds no JSON object", FIX],
            id="a-list",
        ),
        pytest.param(
            "null", DEFAULT,
            ["block /etc/docker/daemon.json cannot be read: it holds no JSON object", FIX],
            id="null",
        ),
        pytest.param(
            '{"log-opts": ["max-size=10m"]}', DEFAULT,
            ["block /etc/docker/daemon.json cannot be read: its log-opts are not a JSON object",
             FIX],
            id="log-opts-a-list",
        ),
    ],
)  # fmt: skip
def test_a_conflict_with_the_owners_file_blocks(
    daemon_json: str, spec: NodeSpec, plan: list[str]
) -> None:
    state = replace(RIGHT, daemon_json=daemon_json, record=None)
    assert plan_lines(engine.diff(spec, state)) == plan


def unit(active: str, *, load: str = "loaded", enabled: str = "enabled") -> Unit:
    return Unit(load, active, "run-7", enabled)


def started(state: EngineState) -> EngineState:
    """The same, the Engine having been seen to start with the file that is there."""
    with contextlib.suppress(ValueError):
        return replace(
            state,
            confirmed_run=engine.run_digest(state, daemon_json.parse(state.daemon_json)),
        )
    return state


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(RIGHT, DONE, id="all-right"),
        pytest.param(
            FRESH,
            ["do write /var/lib/nodeagent/engine-options.json",
             "do write /run/nodeagent/engine-restart-pending",
             "do write /etc/docker/daemon.json",
             "do remove /run/nodeagent/daemon.json.candidate"],
            id="stock-machine",
        ),
        pytest.param(
            replace(FRESH, daemon_json="{}"),
            ["do write /var/lib/nodeagent/originals/daemon.json",
             "do write /var/lib/nodeagent/engine-options.json",
             "do write /run/nodeagent/engine-restart-pending",
             "do write /etc/docker/daemon.json",
             "do remove /run/nodeagent/daemon.json.candidate"],
            id="the-owners-file-is-copied-first",
        ),
        pytest.param(
            replace(RIGHT, daemon_json="{}"),
            ["do write /var/lib/nodeagent/engine-options.json",
             "do write /run/nodeagent/engine-restart-pending",
             "do write /etc/docker/daemon.json",
             "do remove /run/nodeagent/daemon.json.candidate"],
            id="the-copy-is-not-made-again",
        ),
        pytest.param(
            replace(FRESH, unit=unit("inactive"), info=None),
            ["do write /var/lib/nodeagent/engine-options.json",
             "do write /run/nodeagent/engine-restart-pending",
             "do write /etc/docker/daemon.json",
             "do remove /run/nodeagent/daemon.json.candidate"],
            id="stopped-engine-that-may-start-by-itself-meanwhile",
        ),
        pytest.param(
            replace(RIGHT, record=OURS, pending="restart 50.000\n"),
            ["do restart docker.service: /etc/docker/daemon.json changed"],
            id="killed-before-restart",
        ),
        pytest.param(
            replace(
                RIGHT, unit=replace(unit("activating"), started_at_s=45.0), info=None,
                pending="restart 50.000\n",
            ),
            ["wait docker.service to start"],
            id="killed-before-restart-of-an-engine-still-starting",
        ),
        pytest.param(
            replace(RIGHT, unit=replace(RUNNING, started_at_s=51.0), pending="restart 50.000\n"),
            ["do remove /run/nodeagent/engine-restart-pending"],
            id="killed-after-restart",
        ),
        pytest.param(
            replace(RIGHT, pending="run-0\n"),
            ["do remove /run/nodeagent/engine-restart-pending"],
            id="a-marker-of-an-earlier-version",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("inactive"), info=None),
            ["do start docker.service"],
            id="stopped",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("inactive"), info=None, pending="restart 50.000\n"),
            ["do start docker.service"],
            id="stopped-before-the-restart",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("active", enabled="disabled")),
            ["do enable docker.service"],
            id="running-but-disabled",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("activating"), info=None),
            ["wait docker.service to start"],
            id="starting",
        ),
        pytest.param(
            replace(RIGHT, info=None),
            ["wait docker.service to answer on its socket"],
            id="running-but-silent",
        ),
        pytest.param(
            replace(RIGHT, info=None, query_error="could not ask the Docker Engine: no answer"),
            ["wait docker.service: could not ask the Docker Engine: no answer; if that lasts: "
             "systemctl restart docker.service"],
            id="hung-and-nothing-is-done-to-the-owners-containers",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("inactive", load="masked"), info=None),
            ["block docker.service is masked", "fix systemctl unmask docker.service"],
            id="masked",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("inactive", load="not-found"), info=None),
            ["block no Docker Engine is installed (there is no docker.service)",
             "fix apt-get install docker.io"],
            id="absent",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("failed"), info=None, journal=("one", "fatal: no such log")),
            ["block docker.service fails to start: fatal: no such log",
             "fix journalctl -u docker.service, correct the error, then systemctl reset-failed "
             "docker.service; systemctl restart docker.service"],
            id="failed",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("failed"), info=None, journal=(
                'time="2026-12-21T03:55:46Z" level=panic msg="tocommit(37) is out of range"',
                "panic: (*logrus.Entry) 0xc000356f50", "goroutine 282 [running]:",
                "\tgithub.com/docker/docker/vendor/go.etcd.io/etcd/raft/v3/node.go:244 +0x239")),
            ["block docker.service fails to start: it crashed: tocommit(37) is out of range",
             "fix journalctl -u docker.service, correct the error, then systemctl reset-failed "
             "docker.service; systemctl restart docker.service"],
            id="crashed",
        ),
        pytest.param(
            replace(RIGHT, unit=unit("failed"), info=None),
            ["block docker.service fails to start",
             "fix journalctl -u docker.service, correct the error, then systemctl reset-failed "
             "docker.service; systemctl restart docker.service"],
            id="failed-without-a-word",
        ),
        pytest.param(
            replace(RIGHT, daemon_json='{"log-driver": "journald"}',
                    info=replace(INFO, options={"log-driver": "journald"})),
            ["done Docker Engine 26.1.5, logs journald"], id="the-owner-took-over-the-log",
        ),
        pytest.param(
            replace(FRESH, info=None, version="19.03.15"),
            ["block Docker Engine 19.03.15 is older than 20.10", f"fix {UPGRADE_IN_PLACE}"],
            id="too-old",
        ),
        pytest.param(
            replace(FRESH, info=replace(INFO, version="19.03.15")),
            ["block Docker Engine 19.03.15 is older than 20.10", f"fix {UPGRADE_IN_PLACE}"],
            id="the-one-that-runs-is-too-old",
        ),
        pytest.param(
            replace(RIGHT, version="20.10.24+dfsg1"),
            ["done Docker Engine 20.10.24+dfsg1, logs json-file"],
            id="just-new-enough",
        ),
        pytest.param(
            replace(RIGHT, version="dev"),
            ["done Docker Engine dev, logs json-file"],
            id="a-build-without-a-number",
        ),
        pytest.param(
            replace(RIGHT, info=replace(INFO, options={"log-driver": "syslog"})),
            ['block the Engine runs with log-driver "syslog" although /etc/docker/daemon.json '
             'asks for "json-file"',
             "fix systemctl cat docker.service; look for --log-driver; "
             "then systemctl restart docker.service"],
            id="a-flag-of-the-unit-wins",
        ),
        pytest.param(
            replace(RIGHT, info=replace(INFO, options={"live-restore": True})),
            ["block the Engine runs with live-restore although /etc/docker/daemon.json does not "
             "ask for it; an Engine in Swarm mode cannot have that",
             "fix systemctl cat docker.service; look for --live-restore; "
             "then systemctl restart docker.service"],
            id="live-restore-by-a-flag-of-the-unit",
        ),
        pytest.param(
            replace(RIGHT, record="{"),
            ["block /var/lib/nodeagent/engine-options.json does not record which options are "
             "nodeagent's",
             "fix rm /var/lib/nodeagent/engine-options.json; "
             "the options in /etc/docker/daemon.json are then yours"],
            id="record-torn",
        ),
        pytest.param(
            replace(RIGHT, record='{"options": ["log-driver"]}'),
            ["block /var/lib/nodeagent/engine-options.json does not record which options are "
             "nodeagent's",
             "fix rm /var/lib/nodeagent/engine-options.json; "
             "the options in /etc/docker/daemon.json are then yours"],
            id="record-of-another-shape",
        ),
    ],
)  # fmt: skip
def test_each_state_of_the_engine_has_its_plan(state: EngineState, plan: list[str]) -> None:
    assert plan_lines(engine.diff(DEFAULT, started(shown_to_the_engine(state, DEFAULT)))) == plan


def test_the_docker_snap_is_not_taken_for_no_engine() -> None:
    machine = alone(None)
    machine.systemd.units[paths.ENGINE_UNIT] = unit("inactive", load="not-found")
    for snap, message in (("loaded", "is the docker snap"), ("not-found", "no Docker Engine is")):
        machine.systemd.units["snap.docker.dockerd.service"] = unit("active", load=snap)
        plan = engine.diff(DEFAULT, engine_state.observe(DEFAULT, machine.host))
        assert message in plan.blocked
        assert "apt-get install docker.io" in plan.fix


def test_a_slow_engine_is_not_taken_for_one_that_hangs() -> None:
    """With new options and no answer after two minutes; what it did meanwhile tells them apart."""
    file = json.dumps(STOCK)
    record = json.dumps({**json.loads(OURS), "trial": daemon_json.digest(file), "good": "{}"})
    began = replace(RUNNING, active="activating", started_at_s=1000.0)
    state = replace(RIGHT, unit=began, info=None, record=record, now_s=1120.0)
    write_record = "do write /var/lib/nodeagent/engine-options.json"
    assert plan_lines(engine.diff(DEFAULT, state)) == [write_record]
    at_work = replace(state, unit=replace(began, cpu_s=40.0))
    assert plan_lines(engine.diff(DEFAULT, at_work)) == ["wait docker.service to start"]
    for_ever = replace(at_work, now_s=9000.0, unit=replace(began, cpu_s=8000.0))
    assert plan_lines(engine.diff(DEFAULT, for_ever)) == plan_lines(engine.diff(DEFAULT, state))


OWNERS = {
    "insecure-registries": ["registry.example:5000"],
    "log-opts": {"labels": "team", "max-file": "3"},
    "dns": ["10.10.0.2"],
}
Section = Mapping[str, object]
DEFAULTS: Section = {}


def one_server(section: Section) -> NodeSpec:
    return make_spec("server", **{"servers": 1, "join": "[]", **section})


def alone(file: object | None) -> Machine:
    """A one-server cluster's machine with this daemon.json."""
    machine = World().machine(one_server(DEFAULTS), "10.10.0.11")
    if file is not None:
        machine.files.texts[paths.DAEMON_JSON] = json.dumps(file)
    machine.engine.runs_with = machine.files.read(paths.DAEMON_JSON)
    return machine


def copy_of(machine: Machine) -> Machine:
    return machine.world.copy().machines[machine.name]


def cycle(machine: Machine, section: Section, apply: Apply = apply_change) -> Cycle:
    return run_cycle(one_server(section), machine.host, STEPS, lambda _: None, apply)


def until_ready(machine: Machine, section: Section = DEFAULTS) -> None:
    for _ in range(5):
        last = cycle(machine, section)
        if last.is_ready:
            return
    raise AssertionError(last.message)


def until_idle(machine: Machine, section: Section) -> Cycle:
    """Run rounds until they change nothing any more, eight at most; return the last one."""
    *_, last = rounds_until_idle(machine.world, 8, lambda _: cycle(machine, section))
    return last


def killed_after(machine: Machine, changes: int, section: Section = DEFAULTS) -> bool:
    """Run cycles that die after `made` changes; whether they had that many to make."""
    left = changes

    def apply(change: Change, host: Host) -> None:
        nonlocal left
        if left == 0:
            raise Killed
        left -= 1
        apply_change(change, host)

    try:
        for _ in range(5):
            cycle(machine, section, apply)
    except Killed:
        return True
    return False


def file_of(machine: Machine) -> Any:
    return json.loads(machine.files.texts[paths.DAEMON_JSON])


def assert_runs_with_its_file(machine: Machine) -> None:
    assert machine.engine.runs_with == machine.files.texts[paths.DAEMON_JSON]
    assert machine.files.read(paths.ENGINE_RESTART_PENDING) is None


MERGED = {
    **OWNERS,
    "log-driver": "json-file",
    "log-opts": {"labels": "team", "max-file": "3", "max-size": "10m", "compress": "true"},
}


def test_the_same_dns_servers_in_another_order_are_worth_no_restart() -> None:
    """Some DHCP servers rotate their order, and resolv.conf follows at every renewal."""
    machine = alone(None)
    machine.files.remove(dns.STUB_RESOLV_CONF)
    machine.files.remove(dns.RESOLV_CONF)
    lines = ["nameserver 192.0.2.1\n", "nameserver 192.0.2.2\n"]
    machine.files.write(dns.RESOLV_CONF, "".join(lines), 0o644)
    until_ready(machine)
    before = machine.systemd.unit(paths.ENGINE_UNIT).invocation
    machine.files.write(dns.RESOLV_CONF, "".join(reversed(lines)), 0o644)
    until_ready(machine)
    assert machine.systemd.unit(paths.ENGINE_UNIT).invocation == before
    machine.files.write(dns.RESOLV_CONF, lines[1], 0o644)
    until_ready(machine)
    assert file_of(machine)["dns"] == [dns.ADDRESS, "192.0.2.2"]


def test_a_tool_that_keeps_restoring_its_own_file_has_no_engine_restarted() -> None:
    machine = alone(OWNERS)
    until_ready(machine)
    own = machine.files.texts[paths.DAEMON_JSON]
    before = machine.systemd.unit(paths.ENGINE_UNIT).invocation
    for _ in range(3):
        machine.files.write(paths.DAEMON_JSON, json.dumps(OWNERS), 0o644)
        until_ready(machine)
        assert machine.files.texts[paths.DAEMON_JSON] == own
        assert machine.systemd.unit(paths.ENGINE_UNIT).invocation == before
    machine.systemd.stop(paths.ENGINE_UNIT)
    machine.files.write(paths.DAEMON_JSON, json.dumps(OWNERS), 0o644)
    restarts = machine.systemd.restarts
    until_ready(machine)
    assert machine.systemd.restarts == restarts, "it is only started"
    machine.files.write(paths.DAEMON_JSON, json.dumps({**OWNERS, "bip": "10.9.0.1/24"}), 0o644)
    until_ready(machine)
    assert machine.systemd.unit(paths.ENGINE_UNIT).invocation != before, "that is a change for it"


@pytest.mark.parametrize(
    ("owners", "merged"),
    [
        full(None, {**STOCK, "dns": [dns.ADDRESS]}, id="no-file"),
        full({}, {**STOCK, "dns": [dns.ADDRESS]}, id="empty-object"),
        pytest.param(OWNERS, MERGED, id="owners-file"),
    ],
)
@pytest.mark.parametrize("death", ["agent", full("power")])
def test_killed_after_every_change_the_engine_is_restarted_once(
    owners: object, merged: object, death: str
) -> None:
    changes = 0
    while True:
        machine = alone(owners)
        died = killed_after(machine, changes)
        if died and death == "power":
            machine.lose_power()
            machine.boot()
        until_ready(machine)
        assert file_of(machine) == merged, changes
        assert_runs_with_its_file(machine)
        if death == "agent":
            assert machine.systemd.restarts == 1, changes
        else:
            assert machine.systemd.restarts <= 1, changes
        if not died:
            break
        changes += 1
    assert changes > 8, "the run has become so short that this test says nothing"


TO_TWENTY: Section = {"engine": "{log: {max_size: 20m}}"}


@pytest.mark.parametrize(
    ("third", "size"),
    [
        full(TO_TWENTY, "20m", id="then-on-with-it"),
        full({"engine": "{log: {max_size: 30m}}"}, "30m", id="then-a-third"),
        pytest.param({}, "10m", id="then-back-to-the-first"),
    ],
)
def test_a_second_spec_is_applied_though_killed_after_every_change(
    third: Section, size: str
) -> None:
    ready = alone({"log-opts": {"labels": "team"}})
    until_ready(ready)
    changes = 0
    while True:
        machine = copy_of(ready)
        died = killed_after(machine, changes, TO_TWENTY)
        until_ready(machine, third)
        assert file_of(machine)["log-opts"] == {**OPTS, "labels": "team", "max-size": size}, changes
        assert_runs_with_its_file(machine)
        if not died:
            break
        changes += 1
    assert changes == 12, "candidate, record, marker, file, marker, lock, restart, and clean-up"


def test_the_owners_log_options_are_kept_for_good_and_one_restart_is_enough() -> None:
    machine = alone(OWNERS)
    for _ in range(5):
        cycle(machine, DEFAULTS)
    assert file_of(machine) == MERGED
    assert machine.systemd.restarts == 1


def test_a_value_of_the_owner_that_the_spec_comes_to_contradict_is_named() -> None:
    machine = alone(OWNERS)
    until_ready(machine)
    before = dict(machine.files.texts)
    last = cycle(machine, {"engine": "{log: {max_file: 7}}"})
    assert last.is_blocked
    assert 'log-opts max-file is "3" in /etc/docker/daemon.json and "7" by' in last.message
    assert machine.files.texts == before


def test_the_owners_file_as_it_was_is_kept_once_and_for_all() -> None:
    machine = alone(OWNERS)
    until_ready(machine)
    until_ready(machine, {"engine": "{log: {max_size: 20m, max_file: 3}}"})
    assert json.loads(machine.files.texts[paths.ORIGINAL_DAEMON_JSON]) == OWNERS


def test_the_files_mode_stays_its_owners() -> None:
    spec, state = make_spec(), replace(FRESH, daemon_json="{}")
    modes = {
        change.path: change.mode
        for change in engine.diff(spec, shown_to_the_engine(state, spec)).changes
        if isinstance(change, WriteFile)
    }
    assert modes[paths.DAEMON_JSON] is KEEP_MODE
    assert modes[paths.ENGINE_RECORD] == modes[paths.ORIGINAL_DAEMON_JSON] == 0o600


@pytest.mark.parametrize("file", ['{"live-restore": true}', "{", '{"log-driver": 5}'])
def test_a_blocked_step_changes_nothing(file: str) -> None:
    machine = alone(None)
    machine.files.texts[paths.DAEMON_JSON] = file
    spec = one_server({"engine": "{log: {driver: local}}"})
    before = dict(machine.files.texts)
    plan: Plan = engine.diff(spec, engine_state.observe(spec, machine.host))
    assert plan.blocked
    assert machine.files.texts == before


BULKY: Section = {"engine": "{options: {bip: 10.99.0.1/16}}"}
DIES = {"10.99.0.1": "failed to start daemon: no such network"}


def dying(errors: Mapping[str, str] = DIES) -> Machine:
    """A machine whose Engine runs with what it has, and dies of these pieces of a file."""
    machine = alone(OWNERS)
    until_ready(machine)
    machine.systemd.fatal_options = dict(errors)
    return machine


def test_options_that_the_engine_dies_of_are_rolled_back_and_not_tried_again() -> None:
    machine = dying()
    before = machine.files.texts[paths.DAEMON_JSON]
    restarts = machine.systemd.restarts
    for _ in range(6):
        last = cycle(machine, BULKY)
    assert last.is_blocked
    assert "failed to start daemon: no such network" in last.message
    assert machine.files.texts[paths.DAEMON_JSON] == before
    assert machine.engine_is_up
    assert_runs_with_its_file(machine)
    assert machine.systemd.restarts == restarts + 1, "the attempt failed, the rollback did not"
    assert machine.program.asked == 2, "the new file of each of two attempts was shown to it first"


@pytest.mark.parametrize("changed", ["the-spec", "the-file", "the-version"])
def test_rolled_back_options_are_tried_again_when_something_is_new(changed: str) -> None:
    machine, section = dying(), BULKY
    for _ in range(6):
        cycle(machine, section)
    machine.systemd.fatal_options = {}
    assert cycle(machine, section).is_blocked
    if changed == "the-spec":
        section = {"engine": "{options: {bip: 10.99.0.1/16, debug: true}}"}
    elif changed == "the-file":
        machine.files.write(paths.DAEMON_JSON, "{}", None)
    else:
        machine.program.installed_version = "28.5.2"
    until_ready(machine, section)
    assert file_of(machine)["bip"] == "10.99.0.1/16"
    assert_runs_with_its_file(machine)


@pytest.mark.parametrize("death", [full("agent"), "power"])
def test_a_rollback_finishes_though_killed_after_every_change(death: str) -> None:
    ready = dying()
    changes = 0
    while True:
        machine = copy_of(ready)
        before = machine.files.texts[paths.DAEMON_JSON]
        died = killed_after(machine, changes, BULKY)
        if died and death == "power":
            machine.lose_power()
            machine.boot()
        last = until_idle(machine, BULKY)
        assert last.is_blocked, (changes, last.message)
        assert machine.files.texts[paths.DAEMON_JSON] == before, (changes, last.message)
        assert machine.engine_is_up, changes
        assert_runs_with_its_file(machine)
        if not died:
            break
        changes += 1
    assert changes >= 10


NO_CONTAINERD = 'failed to start daemon: failed to dial "/run/containerd/containerd.sock": timeout'


@pytest.mark.parametrize(
    "error",
    [
        pytest.param(NO_CONTAINERD, id="containerd-is-away"),
        full("failed to start daemon: no space left on device", id="the-disk-is-full"),
    ],
)
def test_options_are_not_blamed_when_the_engine_does_not_run_with_the_old_ones_either(
    error: str,
) -> None:
    """Also not after a reboot at any moment."""
    ready = alone(OWNERS)
    until_ready(ready)
    changes, died = 0, True
    while died:
        machine = copy_of(ready)
        machine.systemd.failing_units[paths.ENGINE_UNIT] = (error,)
        died = killed_after(machine, changes, BULKY)
        if died:
            machine.lose_power()
            machine.boot()
        last = until_idle(machine, BULKY)
        assert last.is_blocked, changes
        assert f"docker.service fails to start: {error}" in last.message, changes
        machine.systemd.failing_units.clear()
        machine.systemd.start(paths.ENGINE_UNIT)  # its owner has fixed it
        until_ready(machine, BULKY)
        assert file_of(machine)["bip"] == "10.99.0.1/16", changes
        assert_runs_with_its_file(machine)
        changes += 1
    assert changes > 8, "the run has become so short that this test says nothing"


def test_options_are_not_blamed_for_a_containerd_that_was_away_for_a_moment() -> None:
    """It is back before the Engine starts with its old options, which then work."""
    machine = dying({"10.99.0.1": NO_CONTAINERD})
    for _ in range(3):
        cycle(machine, BULKY)
    machine.systemd.fatal_options = {}
    until_ready(machine, BULKY)
    assert file_of(machine)["bip"] == "10.99.0.1/16"


def test_options_that_an_older_release_has_blamed_for_containerd_are_tried_again() -> None:
    machine = dying()
    for _ in range(6):
        cycle(machine, BULKY)
    record = json.loads(machine.files.texts[paths.ENGINE_RECORD])
    record["words"] = NO_CONTAINERD
    machine.files.texts[paths.ENGINE_RECORD] = json.dumps(record)
    machine.systemd.fatal_options = {}
    until_ready(machine, BULKY)


def test_a_validation_error_is_reported_before_anything_is_written() -> None:
    machine = alone(OWNERS)
    machine.program.refused_options = {"10.99.0.1": "invalid CIDR address"}
    before = dict(machine.files.texts)
    for _ in range(3):
        last = cycle(machine, BULKY)
    assert last.is_blocked
    assert "so nothing was changed: invalid CIDR address" in last.message
    assert machine.files.texts[paths.DAEMON_JSON] == before[paths.DAEMON_JSON]
    assert machine.systemd.restarts == 0


def test_an_engine_that_takes_the_options_and_does_not_show_them_blocks() -> None:
    machine = alone(OWNERS)
    until_ready(machine)
    before = machine.files.texts[paths.DAEMON_JSON]
    machine.engine.hidden_options = {"debug"}
    for _ in range(6):
        last = cycle(machine, {"engine": "{options: {debug: true, bip: 10.99.0.1/16}}"})
    assert last.is_blocked
    assert "the Engine runs with debug false although" in last.message
    assert machine.files.texts[paths.DAEMON_JSON] == before
    assert_runs_with_its_file(machine)


BEGINS = 'time="2026-01-01T00:00:00Z" level=info msg="Starting up"'
INFO_LINE = (
    'time="2026-01-01T00:00:01Z" level=info msg="[core] Channel Connectivity change to READY"'
)
LOUD = 'time="2026-01-01T00:00:01Z" level=error msg="no space left on device"'
WHY = "failed to start daemon: invalid CIDR address: 10.1.0.0/33"


@pytest.mark.parametrize(
    ("lines", "suffix"),
    [
        pytest.param(
            (BEGINS, INFO_LINE, WHY, BEGINS, *[INFO_LINE] * 60), f": {WHY}", id="begun-anew"
        ),
        pytest.param((BEGINS, WHY, INFO_LINE), f": {WHY}", id="a-thread-had-the-last-word"),
        pytest.param(
            (BEGINS, WHY, BEGINS, LOUD, INFO_LINE, BEGINS, INFO_LINE),
            f": {LOUD}",
            id="not-of-an-older-start",
        ),
        pytest.param((BEGINS, INFO_LINE, INFO_LINE), "", id="only-info-lines"),
    ],
)
def test_why_the_engine_ended_is_found_among_what_it_says(
    lines: tuple[str, ...], suffix: str
) -> None:
    machine = alone(None)
    until_ready(machine)
    machine.systemd.stop(paths.ENGINE_UNIT)
    machine.systemd.failing_units[paths.ENGINE_UNIT] = lines
    with contextlib.suppress(HostError):
        machine.systemd.start(paths.ENGINE_UNIT)
    state = engine_state.observe(one_server(DEFAULTS), machine.host)
    [reason, _] = plan_lines(engine.diff(one_server(DEFAULTS), state))
    assert reason == f"block docker.service fails to start{suffix}"


def test_an_option_that_can_be_reloaded_needs_no_restart() -> None:
    machine = alone(OWNERS)
    until_ready(machine)
    restarts = machine.systemd.restarts
    until_ready(machine, {"engine": "{options: {debug: true, labels: [zone=a]}}"})
    assert (machine.systemd.restarts, machine.systemd.reloads) == (restarts, 1)
    assert file_of(machine)["labels"] == ["zone=a"]
    assert_runs_with_its_file(machine)
    until_ready(machine)
    assert file_of(machine) == MERGED, "what is asked no more is taken out again"
    # The Engine keeps what a reload does not name any more.
    assert (machine.systemd.restarts, machine.systemd.reloads) == (restarts + 1, 1)


@pytest.mark.parametrize(
    ("version", "has_pools", "reloads"),
    [
        ("28.5.2", True, 1),
        ("29.0.0", False, 0),
        ("29.2.1", False, 0),
        ("29.3.0", False, 1),
        ("29.8.1", True, 0),
        ("29.8.2", True, 1),
    ],
)
def test_an_engine_that_loses_a_setting_in_a_reload_is_restarted(
    version: str, has_pools: bool, reloads: int
) -> None:
    pools = {"default-address-pools": [{"base": "10.200.0.0/16", "size": 24}]}
    machine = alone(OWNERS | pools if has_pools else OWNERS)
    machine.program.installed_version = version
    until_ready(machine)
    restarts = machine.systemd.restarts
    until_ready(machine, {"engine": "{options: {debug: true, labels: [zone=a]}}"})
    assert file_of(machine)["labels"] == ["zone=a"]
    assert_runs_with_its_file(machine)
    assert (machine.systemd.reloads, machine.systemd.restarts - restarts) == (reloads, 1 - reloads)


def test_an_engine_that_loses_dns_servers_is_left_alone_when_a_tool_restores_its_file() -> None:
    machine = alone(OWNERS)
    machine.program.installed_version = "29.1.3"
    until_ready(machine)
    own = machine.files.texts[paths.DAEMON_JSON]
    restarts = machine.systemd.restarts
    machine.files.write(paths.DAEMON_JSON, json.dumps(OWNERS), 0o644)
    until_ready(machine)
    assert machine.files.texts[paths.DAEMON_JSON] == own
    assert (machine.systemd.reloads, machine.systemd.restarts) == (0, restarts)


STUCK = (
    "failed to start daemon: Error initializing network controller: error creating default "
    '"bridge" network: cannot create network 30fe (docker0): conflicts with network 5a03 '
    "(docker0): networks have same bridge name"
)
NETWORK_DB = Path("/var/lib/docker/network/files/local-kv.db")


def test_an_engine_that_cannot_start_with_its_network_database_gets_a_new_one() -> None:
    machine = alone(None)
    until_ready(machine)
    machine.files.texts[NETWORK_DB] = "bolt"
    machine.systemd.stop(paths.ENGINE_UNIT)
    machine.systemd.failing_units[paths.ENGINE_UNIT] = (STUCK, "Main process exited")
    with contextlib.suppress(HostError):
        machine.systemd.start(paths.ENGINE_UNIT)
    run_cycle(
        one_server(DEFAULTS), machine.host, STEPS, lambda _: None, without_network_db(machine)
    )
    until_ready(machine)
    assert machine.files.texts[NETWORK_DB.with_name("local-kv.db.set-aside")] == "bolt"
    assert NETWORK_DB not in machine.files.texts


def test_killed_before_the_restart_the_step_goes_on_without_the_database() -> None:
    machine = alone(None)
    until_ready(machine)
    machine.files.texts[NETWORK_DB.with_name("local-kv.db.set-aside")] = "bolt"
    machine.program.stored_networks = ()  # as it is read out of a missing database
    machine.systemd.stop(paths.ENGINE_UNIT)
    machine.systemd.failing_units[paths.ENGINE_UNIT] = (STUCK,)
    with contextlib.suppress(HostError):
        machine.systemd.start(paths.ENGINE_UNIT)
    state = engine_state.observe(one_server(DEFAULTS), machine.host)
    assert plan_lines(engine.diff(one_server(DEFAULTS), state)) == [
        "do restart docker.service: its network database was moved away"
    ]


def without_network_db(machine: Machine) -> Apply:
    """Let the Engine start again once its network database is moved away."""

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        if NETWORK_DB not in machine.files.texts:
            machine.systemd.failing_units.clear()

    return apply


def test_a_database_with_the_owners_networks_is_left_alone() -> None:
    state = replace(
        RIGHT,
        unit=unit("failed"),
        info=None,
        journal=(STUCK,),
        network_db_path=NETWORK_DB,
        networks=("bridge", "host", "none", "shop_front"),
    )
    [reason, fix] = plan_lines(engine.diff(DEFAULT, state))
    assert reason.startswith("block the Engine's network database contains its bridge twice")
    assert "shop_front" in reason
    assert fix.startswith("fix mv -n /var/lib/docker/network/files/local-kv.db /root/")


FLAGS = (
    CommandWord("/usr/sbin/dockerd", "/lib/systemd/system/docker.service"),
    CommandWord("-H", "/lib/systemd/system/docker.service"),
    CommandWord("fd://", "/lib/systemd/system/docker.service"),
)


def flagged(*words: str) -> EngineState:
    flags = tuple(CommandWord(word, "/etc/default/docker") for word in words)
    return replace(FRESH, unit=replace(RUNNING, command=(*FLAGS, *flags)))


BIP = make_spec(engine="{options: {bip: 10.99.0.1/16}}")


@pytest.mark.parametrize(
    ("words", "spec", "expected"),
    [
        pytest.param(("--debug",), DEFAULT, STOCK, id="a-flag-of-no-interest"),
        pytest.param(("--log-driver=syslog",), DEFAULT, None, id="the-driver-by-a-flag"),
        pytest.param(("--log-driver", "syslog"), DEFAULT, None, id="the-driver-in-two-words"),
        pytest.param(("--log-opt", "max-size=1m"), DEFAULT, None, id="a-log-option-by-a-flag"),
        pytest.param(("--bip=10.99.0.1/16",), BIP, STOCK, id="the-same-value"),
    ],
)
def test_an_option_that_a_flag_sets_is_not_repeated_in_daemon_json(
    words: tuple[str, ...], spec: NodeSpec, expected: object
) -> None:
    assert file_after(flagged(*words), spec) == expected


@pytest.mark.parametrize(
    ("words", "spec", "expected"),
    [
        pytest.param(
            ("--bip=10.1.0.1/16",), BIP,
            'block bip is --bip=10.1.0.1/16 in /etc/default/docker and "10.99.0.1/16" by '
            "/etc/nodeagent/node.yaml",
            id="another-value",
        ),
        pytest.param(
            ("--log-driver=syslog",), TWENTY,
            'block log-driver is --log-driver=syslog in /etc/default/docker and "json-file" by '
            "/etc/nodeagent/node.yaml",
            id="another-driver",
        ),
    ],
)  # fmt: skip
def test_a_flag_that_contradicts_is_named_with_both_files(
    words: tuple[str, ...], spec: NodeSpec, expected: str
) -> None:
    assert plan_lines(engine.diff(spec, flagged(*words)))[0] == expected


def test_containers_older_than_the_option_are_counted_and_named() -> None:
    other = LogSettings("json-file", {}, created_at=0.5)
    logs = (
        ("api", other),
        ("db", other),
        ("late", replace(other, created_at=2.0)),
        ("same", LogSettings("json-file", OPTS, created_at=0.5)),
    )
    assert plan_lines(engine.diff(DEFAULT, started(replace(RIGHT, logs=logs)))) == [
        "done Docker Engine 26.1.5, logs json-file; 2 containers are older and keep their own log "
        "settings: api, db"
    ]


def test_a_file_that_could_not_be_written_leaves_nothing_to_be_done_when_it_is_asked_no_more() -> (
    None
):
    machine = alone(OWNERS)
    until_ready(machine)
    restarts = machine.systemd.restarts

    def on_a_full_disk(change: Change, host: Host) -> None:
        if isinstance(change, WriteFile) and change.path == paths.DAEMON_JSON:
            raise HostError("write", change.path, "No space left on device")
        apply_change(change, host)

    for _ in range(2):
        last = cycle(machine, BULKY, on_a_full_disk)
    assert "No space left on device" in last.message
    until_ready(machine)
    assert machine.systemd.restarts == restarts
    assert machine.files.read(paths.ENGINE_RESTART_PENDING) is None
    assert file_of(machine) == MERGED


# -- The Engine of a classic Swarm

TLS = {
    "tlsverify": True,
    "tlscacert": "/etc/nodeagent/engine-tls/ca.pem",
    "tlscert": "/etc/nodeagent/engine-tls/node.pem",
    "tlskey": "/etc/nodeagent/engine-tls/node.pem",
}
STORE_OPTIONS = {
    "cluster-store": "consul://127.0.0.1:8500",
    "cluster-advertise": "10.10.0.11:2376",
}
NO_STORE = {**STOCK, "live-restore": True, **TLS}
IN_CLASSIC = replace(
    FRESH,
    version="20.10.5+dfsg1",
    info=EngineInfo("20.10.5", {"log-driver": "json-file", "cluster-store": ""}, SwarmInfo()),
    mode=Mode("classic"),
    address="10.10.0.11",
)
WITH_QUORUM = replace(IN_CLASSIC, store_ready=True)


def owned(state: EngineState, file: object, *words: str) -> EngineState:
    """The same Engine, with these options of its owner's, in the file and as flags."""
    command = (*FLAGS, *(CommandWord(word, "/etc/default/docker") for word in words))
    unit = replace(RUNNING, command=command if words else ())
    return replace(state, unit=unit, daemon_json=json.dumps(file) if file else None)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        pytest.param(IN_CLASSIC, NO_STORE, id="before-there-is-a-quorum"),
        pytest.param(WITH_QUORUM, {**NO_STORE, **STORE_OPTIONS}, id="with-a-quorum"),
        pytest.param(
            owned(IN_CLASSIC, STORE_OPTIONS), {**NO_STORE, **STORE_OPTIONS},
            id="booted-again-it-keeps-the-store",
        ),
        pytest.param(
            owned(IN_CLASSIC, {"live-restore": False}), {**NO_STORE, "live-restore": False},
            id="live-restore-is-the-owners-to-say",
        ),
        pytest.param(
            owned(IN_CLASSIC, None, "--live-restore=false"),
            {key: value for key, value in NO_STORE.items() if key != "live-restore"},
            id="and-by-a-flag",
        ),
        pytest.param(
            owned(IN_CLASSIC, {"debug": True}), {"debug": True, **NO_STORE},
            id="others-of-the-owner",
        ),
        pytest.param(
            owned(IN_CLASSIC, None, "--tlsverify"),
            {key: value for key, value in NO_STORE.items() if key != "tlsverify"},
            id="what-a-flag-says-too-is-not-said-again",
        ),
        pytest.param(
            replace(IN_CLASSIC, mode=Mode("classic", "", "it has no Consul")), STOCK,
            id="one-that-cannot-has-none-of-it",
        ),
    ],
)  # fmt: skip
def test_an_engine_in_a_classic_swarm_gets_the_options_for_it(
    state: EngineState, expected: object
) -> None:
    assert file_after(state, DEFAULT) == expected


def node_yaml(options: str) -> NodeSpec:
    return make_spec(engine=f"{{options: {options}}}")


@pytest.mark.parametrize(
    ("state", "spec", "expected"),
    [
        pytest.param(
            owned(WITH_QUORUM, {"cluster-store": "etcd://10.0.0.1:2379"}), DEFAULT,
            'cluster-store is "etcd://10.0.0.1:2379" in /etc/docker/daemon.json and '
            '"consul://127.0.0.1:8500" by /etc/nodeagent/node.yaml',
            id="another-store",
        ),
        pytest.param(
            owned(WITH_QUORUM, {"cluster-advertise": "eth0:2376"}), DEFAULT,
            'cluster-advertise is "eth0:2376" in /etc/docker/daemon.json and "10.10.0.11:2376" '
            "by /etc/nodeagent/node.yaml",
            id="another-address",
        ),
        pytest.param(
            owned(WITH_QUORUM, None, "--cluster-store=consul://10.0.0.1:8500"), DEFAULT,
            "cluster-store is --cluster-store=consul://10.0.0.1:8500 in /etc/default/docker and "
            '"consul://127.0.0.1:8500" by /etc/nodeagent/node.yaml',
            id="another-store-by-a-flag",
        ),
        pytest.param(
            owned(IN_CLASSIC, {"tlsverify": False}), DEFAULT,
            "tlsverify is false in /etc/docker/daemon.json and true by /etc/nodeagent/node.yaml",
            id="a-port-without-tls",
        ),
        pytest.param(
            owned(IN_CLASSIC, {"tlscacert": "/root/ca.pem"}), DEFAULT,
            "tlscacert has different values in /etc/docker/daemon.json and "
            "/etc/nodeagent/node.yaml",
            id="a-ca-of-the-owners",
        ),
        pytest.param(
            IN_CLASSIC, node_yaml("{tlsverify: false}"),
            "/etc/nodeagent/node.yaml sets tlsverify, which nodeagent itself sets in a "
            "classic Swarm",
            id="the-spec-itself-takes-tls-away",
        ),
        pytest.param(
            IN_CLASSIC, node_yaml("{tlscacert: /root/ca.pem}"),
            "/etc/nodeagent/node.yaml sets tlscacert, which nodeagent itself sets in a "
            "classic Swarm",
            id="the-spec-itself-names-another-ca",
        ),
    ],
)  # fmt: skip
def test_what_contradicts_a_classic_swarm_is_named(
    state: EngineState, spec: NodeSpec, expected: str
) -> None:
    assert plan_lines(engine.diff(spec, state))[0] == f"block {expected}"


def test_a_native_swarms_engine_may_have_tls_of_its_owners() -> None:
    spec = node_yaml("{tlsverify: false, tlscacert: /root/ca.pem}")
    assert file_after(FRESH, spec) == {**STOCK, "tlsverify": False, "tlscacert": "/root/ca.pem"}


def test_what_a_classic_swarm_no_longer_needs_is_taken_out_again() -> None:
    options = {**NO_STORE, **STORE_OPTIONS}
    ours = {"options": daemon_json.flatten(options), "since": 1.0}
    state = replace(WITH_QUORUM, daemon_json=json.dumps(options), record=json.dumps(ours))
    assert file_after(replace(state, mode=Mode("native")), DEFAULT) == STOCK


EMPTY: dict[str, object] = {}


@pytest.mark.parametrize(
    ("old", "new", "has_store", "reloadable"),
    [
        pytest.param(EMPTY, STORE_OPTIONS, False, True, id="its-first-store"),
        pytest.param(STOCK, {**STOCK, **STORE_OPTIONS}, False, True, id="among-others"),
        pytest.param(
            EMPTY, {"labels": ["a=b"], **STORE_OPTIONS}, False, True, id="and-what-can-be-reloaded"
        ),
        pytest.param(EMPTY, STORE_OPTIONS, True, False, id="it-runs-with-a-store-already"),
        pytest.param(
            STORE_OPTIONS, {**STORE_OPTIONS, "cluster-advertise": "10.10.0.99:2376"}, False, False,
            id="another-address",
        ),
        pytest.param(
            {"cluster-store": "etcd://a:1"}, STORE_OPTIONS, False, False, id="another-store"
        ),
        pytest.param(STORE_OPTIONS, EMPTY, True, False, id="no-store-any-more"),
        pytest.param(
            {"cluster-advertise": "10.10.0.11:2376"}, STORE_OPTIONS, False, False,
            id="an-address-without-a-store",
        ),
        pytest.param(EMPTY, {"live-restore": True, **STORE_OPTIONS}, False, False, id="with-more"),
        pytest.param(STOCK, {**STOCK, **TLS}, False, False, id="tls-is-read-at-the-start-alone"),
        pytest.param(EMPTY, {"debug": True}, True, True, id="debug"),
        pytest.param({"debug": True}, EMPTY, True, False, id="debug-no-more"),
        pytest.param(STOCK, STOCK, True, True, id="nothing"),
    ],
)  # fmt: skip
def test_only_some_changes_of_options_can_be_reloaded(
    old: Options, new: Options, has_store: bool, reloadable: bool
) -> None:
    assert daemon_json.is_reloadable(old, new, has_store=has_store) == reloadable


@pytest.mark.parametrize(
    ("build", "has_consul", "is_classic", "expected"),
    [
        pytest.param("20.10.5", True, True, "", id="it-can"),
        pytest.param(
            "23.0.0", True, True,
            "cluster-store was removed in Docker Engine 23.0 and this is 23.0.0", id="too-new",
        ),
        pytest.param(
            "20.10.24", False, True,
            'cluster-store is "consul://127.0.0.1:8500", and this build of Docker Engine 20.10.24 '
            "has no Consul in it",
            id="a-build-without-consul",
        ),
        pytest.param(
            "20.10.5", True, False,
            "live-restore in /etc/docker/daemon.json is true, which an Engine in Swarm mode cannot "
            "have",
            id="in-a-native-swarm",
        ),
    ],
)  # fmt: skip
def test_options_that_a_build_refuses_are_given_a_reason(
    build: str, has_consul: bool, is_classic: bool, expected: str
) -> None:
    options = {**NO_STORE, **STORE_OPTIONS}
    reason, _ = start_failures.problem_and_fix(
        options, build, has_consul=has_consul, is_classic=is_classic
    )
    assert reason == expected


NFTABLES = {"firewall-backend": "nftables"}
WITH_SWARM = {**NFTABLES, "features": {"swarm-nftables": True}}


@pytest.mark.parametrize(
    ("build", "file", "words", "is_refused"),
    [
        pytest.param("29.1.3", NFTABLES, (), True, id="by-the-file"),
        pytest.param("29.1.3", {}, ("--firewall-backend=nftables",), True, id="by-a-flag"),
        pytest.param("29.1.3", {**NFTABLES, "iptables": False}, (), False, id="without-rules"),
        pytest.param("29.1.3", NFTABLES, ("--iptables=false",), False, id="without-by-a-flag"),
        pytest.param("29.5.3", WITH_SWARM, (), True, id="a-feature-that-it-does-not-know"),
        pytest.param("29.6.0", WITH_SWARM, (), False, id="with-the-feature"),
        pytest.param("29.6.0", NFTABLES, ("--feature=swarm-nftables",), False, id="and-by-a-flag"),
        pytest.param("29.6.0", NFTABLES, (), True, id="without-the-feature"),
        pytest.param("29.9.0", NFTABLES, (), True, id="the-last-that-needs-the-feature"),
        pytest.param("29.10.0", NFTABLES, (), False, id="without-needing-the-feature"),
        pytest.param("29.6.0", {"firewall-backend": "iptables"}, (), False, id="iptables"),
    ],
)
def test_an_engine_that_would_refuse_the_swarm_for_its_firewall_blocks(
    build: str, file: Mapping[str, object], words: tuple[str, ...], is_refused: bool
) -> None:
    """Or it would hold the claim to initialise the Swarm while it fails every round."""
    state = replace(flagged(*words), version=build, daemon_json=json.dumps(file))
    plan = engine.diff(DEFAULT, shown_to_the_engine(state, DEFAULT))
    assert bool(plan.blocked) == is_refused
    if is_refused:
        assert "firewall-backend is nftables, with which Docker Engine" in plan.blocked
        assert "firewall-backend" in plan.fix


@pytest.mark.parametrize(("state", "is_blocked"), [("inactive", True), ("active", False)])
def test_an_engine_that_still_runs_with_that_firewall_blocks_until_it_is_restarted(
    state: str, is_blocked: bool
) -> None:
    """Its owner has taken the option out of the file, and that alone changes nothing."""
    shown = {**INFO.options, "firewall-backend": "nftables"}
    info = replace(INFO, version="29.1.3", options=shown, swarm=SwarmInfo(state=state))
    plan = engine.diff(DEFAULT, started(replace(RIGHT, version="29.1.3", info=info)))
    assert bool(plan.blocked) == is_blocked
    if is_blocked:
        assert "runs with firewall-backend nftables" in plan.blocked
        assert "systemctl restart docker.service" in plan.fix


@pytest.mark.parametrize(
    ("build", "driver", "name", "expected"),
    [
        ("29.4.3", "local", "tag", "log-opts tag is unknown to log driver local"),
        ("29.5.0", "local", "tag", ""),
        ("29.5.0", "local", "cadence", "log-opts cadence is unknown to log driver local"),
        ("31.0.0", "local", "cadence", ""),
        ("31.0.0", "json-file", "max-sizes", "log-opts max-sizes is unknown to log driver json-fi"),
    ],
    ids=["before-it-came", "since", "unknown", "it-may-be-new", "misspelt-in-any"],
)
def test_log_options_are_those_of_the_engine_that_is_installed(
    build: str, driver: str, name: str, expected: str
) -> None:
    options = {"log-driver": driver, "log-opts": {name: "x"}}
    reason, _ = start_failures.problem_and_fix(options, build, has_consul=True, is_classic=False)
    assert reason.startswith(expected)
    assert bool(reason) == bool(expected)
