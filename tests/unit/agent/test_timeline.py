"""Where a boot's time went: what is recorded, what is kept, and how it is drawn."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import psutil
import pytest

from nodeagent.agent import timeline
from nodeagent.agent.converge.cycle import Cycle, StepResult, run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.timeline import MAX_BOOTS, MAX_MESSAGE_LENGTH, MAX_PHASES, Boot, Timeline
from nodeagent.cli import main
from nodeagent.commands.timeline_chart import svg_chart, text_chart
from nodeagent.core import paths
from nodeagent.core.control_characters import sanitize
from nodeagent.core.errors import Exit, HostError
from nodeagent.machine import clock
from nodeagent.machine.model import Entry
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.diagnose_report import Paint
from tests.unit.agent.status.test_status import assert_fits, jsonschema
from tests.unit.expect import assert_golden
from tests.unit.fakes import SPEC, FakeClock, FakeFiles, Machine, World, make_spec

KEY = "nodeagent/demo/nodes/server11/timeline"
QUORUM = "Consul's quorum: 1 of 3 servers are alive; not seen: 10.10.0.12, 10.10.0.13"
PLAIN = Paint(is_on=False)

# What the loop records in a round: each step's results, with the time that each took.
Round = dict[str, list[tuple[float, str, str]]]
FIRST: Round = {
    "identity": [(0.1, "changing", "write identity.json"), (0.1, "done", "server11")],
    "consul": [
        (0.02, "changing", "write consul.json"),
        (0.01, "changing", "pull image consul:1.21"),
        (4.0, "changing", "start container consul"),
        (0.3, "done", "Consul 1.21.0"),
    ],
    "quorum": [(0.2, "waiting", QUORUM)],
    "swarm": [(0.0, "held", "after quorum")],
}
SECOND: Round = {
    "identity": [(0.01, "done", "server11")],
    "consul": [(0.02, "done", "Consul 1.21.0")],
    "quorum": [(0.02, "done", "3 of 3 servers")],
    "swarm": [(0.1, "changing", "join the Swarm"), (1.5, "done", "manager in Swarm 1x2y")],
}


def start_agent(machine: Machine, boot_id: str, agent_s: float = 8.0) -> Timeline:
    """Start an agent so long after the machine began this boot; return its timeline."""
    machine.files.texts[paths.BOOT_ID] = f"{boot_id}\n"
    machine.clock.t = agent_s
    return Timeline(machine.host, KEY)


def make_round(recorder: Timeline, machine: Machine, round_: Round) -> Cycle:
    recorder.begin_round()
    last = []
    for name, results in round_.items():
        for took_s, state, message in results:
            machine.clock.t += took_s
            result = StepResult(name, state, message)
            recorder.record_step(result)
        last.append(result)
    cycle = Cycle(tuple(last))
    recorder.end_round(cycle)
    return cycle


def booted(machine: Machine, boot_id: str = "b1", wait_s: float = 3.0) -> Boot:
    recorder = start_agent(machine, boot_id)
    make_round(recorder, machine, FIRST)
    machine.clock.t += wait_s
    make_round(recorder, machine, SECOND)
    return timeline.read(machine.files)[-1]


# -- what is recorded


def test_a_boot_is_recorded_step_by_step(machine: Machine) -> None:
    boot = booted(machine)
    assert (boot.node, boot.agent_s, boot.ready_s) == ("server11", 8.0, 17.38)
    data = timeline.as_json([boot])
    assert_fits(data, "timeline.schema.json")
    assert_golden("timeline.json", json.dumps(data, indent=2) + "\n")


def test_a_step_that_had_to_wait_for_another_is_there_without_a_time(machine: Machine) -> None:
    make_round(start_agent(machine, "b1"), machine, FIRST)
    assert timeline.read(machine.files)[0].steps["swarm"] == []


def test_a_problem_with_the_spec_ends_when_it_is_gone(machine: Machine) -> None:
    recorder = start_agent(machine, "b1")
    make_round(recorder, machine, {"spec": [(0.5, "blocked", "node.yaml:2: role")]})
    machine.clock.t += 10
    make_round(recorder, machine, SECOND)
    (phase,) = timeline.read(machine.files)[0].steps["spec"]
    assert (phase.began_s, phase.ended_s) == (8.0, 20.15)


def test_an_agent_killed_on_its_way_goes_on_with_its_boot(machine: Machine) -> None:
    """Whatever round it was killed in, and whatever of it was not written down."""
    whole = booted(machine)
    machine.files.remove(paths.TIMELINE)
    recorder = start_agent(machine, "b1")
    make_round(recorder, machine, FIRST)
    machine.clock.t += 1
    recorder.begin_round()
    recorder.record_step(StepResult("identity", "failing", "killed before it was written"))
    again = start_agent(machine, "b1", agent_s=machine.clock.t + 2)
    make_round(again, machine, SECOND)
    (boot,) = timeline.read(machine.files)
    assert (boot.agent_s, boot.ready_s) == (8.0, 17.38)
    assert boot.steps["consul"] == whole.steps["consul"]
    assert boot.steps["quorum"] == whole.steps["quorum"]


def test_the_last_boots_are_kept(machine: Machine) -> None:
    for number in range(MAX_BOOTS + 3):
        booted(machine, f"b{number}")
    kept = [boot.boot_id for boot in timeline.read(machine.files)]
    assert kept == [f"b{number}" for number in range(3, MAX_BOOTS + 3)]


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            "{",
            "[]",
            "7",
            "null",
            '"x"',
            "{}",
            '{"boots": 1}',
            '{"boots": [{}]}',
            "\x00",
            "[" * 99999,
        ),
        '{"boots": [{"node": "a", "boot_id": "b", "began": 1, "agent_s": NaN}]}',
    ],
    ids=lambda text: text[:20],
)
def test_a_garbled_file_costs_nothing_but_history(machine: Machine, text: str) -> None:
    machine.files.texts[paths.TIMELINE] = text
    assert timeline.read(machine.files) == []
    assert booted(machine).ready_s == 17.38


@pytest.mark.parametrize(
    "key", ["node", "boot_id", "began", "agent_s", "last_s", "ready_s", "steps"]
)
@pytest.mark.parametrize(
    "value", [None, -1, float("nan"), float("inf"), 1e300, [], {"a": [{}]}, {"a": 1}]
)
def test_a_boot_with_anything_wrong_is_no_boot_or_can_be_drawn(
    machine: Machine, key: str, value: object
) -> None:
    data = timeline.as_json([booted(machine)])
    data["boots"][0][key] = value
    for boots in (timeline.parse(json.dumps(data)),):
        assert ElementTree.fromstring(svg_chart(boots)) is not None
        assert text_chart(boots, 80, PLAIN)


def test_a_file_that_cannot_be_read_or_written_is_gone_without(machine: Machine) -> None:
    machine.files.directories.add(paths.TIMELINE)
    recorder = start_agent(machine, "b1")
    assert make_round(recorder, machine, SECOND).is_ready
    with pytest.raises(HostError):
        timeline.read(machine.files)


def test_a_wall_clock_that_jumps_moves_the_date_alone(machine: Machine) -> None:
    class Jumping(FakeClock):
        ahead_s = 0.0

        def now(self) -> float:
            return super().now() + self.ahead_s

    straight = booted(machine)
    machine.files.remove(paths.TIMELINE)
    machine.clock = clock = Jumping()
    machine.host = replace(machine.host, clock=clock)
    recorder = start_agent(machine, "b1")
    clock.ahead_s = -7200.0
    make_round(recorder, machine, FIRST)
    clock.t += 3
    clock.ahead_s = 3600.0
    make_round(recorder, machine, SECOND)
    (boot,) = timeline.read(machine.files)
    assert boot == replace(straight, began=straight.began + 3600)


def test_a_timeline_that_goes_back_and_forth_for_days_stays_small(machine: Machine) -> None:
    recorder = start_agent(machine, "b1")
    for number in range(MAX_PHASES + 5):
        failure = f"could not {number} " + "x" * 500
        make_round(recorder, machine, {"consul": [(60, "failing", failure)]})
        make_round(recorder, machine, {"consul": [(60, "waiting", f"server {number}")]})
    (boot,) = timeline.read(machine.files)
    phases = boot.steps["consul"]
    assert len(phases) == MAX_PHASES
    assert max(len(phase.message) for phase in phases) == MAX_MESSAGE_LENGTH
    assert phases[-1].message == f"server {MAX_PHASES + 4}"
    assert phases[-1].began_s == phases[-2].ended_s


def test_a_boot_begins_with_the_kernel_or_with_the_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def uptime(marker: Path) -> float:
        monkeypatch.setattr(paths, "IN_CONTAINER", marker)
        clock._machine_start_s.cache_clear()
        return clock.SystemClock().uptime()

    kernel_s = float(Path("/proc/uptime").read_text().split()[0])
    assert kernel_s <= uptime(tmp_path / "none") < kernel_s + 60
    first_s = time.time() - psutil.Process(1).create_time()
    assert first_s - 2 < uptime(tmp_path) < first_s + 60  # the kernel's start is known to 1 s


# -- what it costs


class Counting(FakeFiles):
    writes = 0

    def write(self, path: Path, text: str, mode: int | None) -> None:
        self.writes += path == paths.TIMELINE
        super().write(path, text, mode)


def test_a_node_that_waits_or_is_ready_writes_nothing(machine: Machine) -> None:
    files = Counting()
    machine.host = replace(machine.host, files=files)
    machine.files = files
    recorder = start_agent(machine, "b1")
    for _ in range(50):
        make_round(recorder, machine, {"quorum": [(1, "waiting", QUORUM)]})
    assert files.writes == 1
    for _ in range(50):
        make_round(recorder, machine, SECOND)
    assert files.writes == 2


def test_the_summary_is_published_once(machine: Machine) -> None:
    """Until Consul takes it; an agent that is started again publishes the same text."""
    world, recorder = machine.world, start_agent(machine, "b1")
    make_round(recorder, machine, SECOND)
    assert KEY not in world.kv, "Consul does not run yet"
    cycle = Cycle((StepResult("consul", "done", "Consul"),))
    while not run_cycle(machine.spec, machine.host, STEPS, lambda _: None).is_ready:
        pass
    recorder.end_round(cycle)
    entry = world.kv.pop(KEY)
    recorder.end_round(cycle)
    assert KEY not in world.kv
    start_agent(machine, "b1", agent_s=90.0).end_round(cycle)
    assert world.kv[KEY].value == entry.value


def test_every_node_may_publish_its_summary_by_its_own_token() -> None:
    """A worker of a secured cluster can write below its own name alone; a server reads them all."""
    world = World()
    machines = [world.machine(make_spec(servers=1, join="[]"), "10.10.0.11")]
    machines.append(
        world.machine(make_spec("worker", servers=1, join="[10.10.0.11]"), "10.10.0.21")
    )
    for _ in range(9):
        for machine in machines:
            cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
    assert cycle.is_ready
    prefix = make_spec().key_prefix
    for machine in machines:
        Timeline(machine.host, KvKeys(prefix).timeline(machine.name)).end_round(cycle)
    entries = machines[0].consul.get(f"{prefix}nodes/")
    assert {f"{prefix}nodes/{machine.name}/timeline" for machine in machines} <= set(entries)


# -- how it is shown


def cluster(machine: Machine) -> list[Boot]:
    boot = booted(machine)
    late = replace(boot.summary, node="worker1", began=boot.began + 2.5)
    return [late, replace(boot.summary, node="server1")]


def stuck(machine: Machine) -> list[Boot]:
    """A node that never became ready."""
    recorder = start_agent(machine, "b1")
    make_round(recorder, machine, FIRST)
    error = "could not ask Consul: no answer within 10 s"
    held: Round = {**SECOND, "swarm": [(0.0, "held", "after quorum")]}
    make_round(recorder, machine, {**held, "quorum": [(40, "failing", error)]})
    make_round(
        recorder, machine, {**held, "quorum": [(20, "blocked", "Consul's data is another's")]}
    )
    return timeline.read(machine.files)


SCENARIOS: dict[str, Callable[[Machine], list[Boot]]] = {
    "ready": lambda machine: [booted(machine)],
    "stuck": stuck,
    "cluster": cluster,
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_bars_fit_into_80_columns(machine: Machine, scenario: str) -> None:
    drawn = text_chart(SCENARIOS[scenario](machine), 80, PLAIN)
    assert_golden(f"timeline.{scenario}.txt", drawn)
    assert max(map(len, drawn.splitlines())) <= 80


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_svg_is_valid_and_equals_the_golden_file(machine: Machine, scenario: str) -> None:
    drawn = svg_chart(SCENARIOS[scenario](machine))
    assert_golden(f"timeline.{scenario}.svg", drawn)
    ElementTree.fromstring(drawn)


def test_colours_do_not_change_the_text(machine: Machine) -> None:
    boots = cluster(machine)
    painted = sanitize(text_chart(boots, 80, Paint(is_on=True)))
    assert painted != text_chart(boots, 80, PLAIN)
    assert re.sub(r"\x1b\[[0-9;]*m", "", painted) == text_chart(boots, 80, PLAIN)


def test_boots_of_other_days_have_an_axis_of_their_own(machine: Machine) -> None:
    boot = booted(machine)
    later = replace(boot, node="server2", began=boot.began + 86400)
    assert text_chart([later, boot], 80, PLAIN) == text_chart([boot], 80, PLAIN) + text_chart(
        [later], 80, PLAIN
    )


def test_names_and_messages_are_text_and_nothing_else(machine: Machine) -> None:
    """Terminals and browsers must treat another node's messages as plain text."""
    bad = "</text><script>alert(1)</script>&\x1b[2J"
    data = timeline.as_json([replace(booted(machine), node=bad)])
    (phase,) = data["boots"][0]["steps"]["quorum"]
    phase["sentence"] = phase["state"] = bad
    boots = timeline.parse(json.dumps(data))
    assert "\x1b" not in text_chart(boots, 80, PLAIN)
    root = ElementTree.fromstring(svg_chart(boots))
    assert {element.tag.rpartition("}")[2] for element in root.iter()} == {
        *("svg", "style", "rect", "path", "text", "tspan", "title")
    }


def test_a_wait_for_days_fits_into_80_columns(machine: Machine) -> None:
    recorder = start_agent(machine, "b1")
    make_round(recorder, machine, {"quorum": [(1e6, "waiting", QUORUM)]})
    drawn = text_chart(timeline.read(machine.files), 80, PLAIN)
    assert max(map(len, drawn.splitlines())) <= 80
    assert "quorum" in text_chart(timeline.read(machine.files), 10, PLAIN), "on whatever terminal"


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param({"surprise": 1}, id="unknown-key"),
        pytest.param({"ready_s": "soon"}, id="wrong-type"),
        pytest.param({"steps": {"consul": [{"state": "fine"}]}}, id="phase-of-another-shape"),
    ],
)
def test_the_schema_refuses_an_invalid_timeline(machine: Machine, spoil: dict[str, object]) -> None:
    data = timeline.as_json([booted(machine)])
    data["boots"][0] |= spoil
    with pytest.raises(jsonschema.ValidationError):
        assert_fits(data, "timeline.schema.json")


# -- the verb


@pytest.fixture
def local_paths(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """What this machine's own files are for the verb."""
    for name in ("TIMELINE", "BOOT_ID", "SPEC"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    paths.SPEC.touch()
    return tmp_path


def test_the_verb_shows_the_last_boot_or_one_before(
    machine: Machine, local_paths: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    first, last = booted(machine, "b1"), booted(machine, "b2", wait_s=9)
    paths.TIMELINE.write_text(machine.files.texts[paths.TIMELINE])
    for arguments, boot in (([], last), (["--boot", "1"], first), (["--boot", "-1"], first)):
        assert main(["timeline", *arguments]) == Exit.OK
        assert capfd.readouterr().out == text_chart([boot], 80, PLAIN)
        assert main(["timeline", *arguments, "--json"]) == Exit.OK
        assert json.loads(capfd.readouterr().out) == {
            **timeline.as_json([boot]),
            "updates": [],
        }
    svg_file = local_paths / "boot.svg"
    assert main(["timeline", "--svg", str(svg_file)]) == Exit.OK
    assert svg_file.read_text() == svg_chart([last])
    assert main(["timeline", "--svg", "-"]) == Exit.OK
    assert capfd.readouterr().out == svg_chart([last])
    assert main(["timeline", "--json", "--svg", "-"]) == Exit.USAGE
    assert "give --svg a file" in capfd.readouterr().err
    assert main(["timeline", "--boot", "2"]) == Exit.USAGE
    assert "--boot 2: only 2 boots of this node are known" in capfd.readouterr().err


@pytest.mark.usefixtures("local_paths")
def test_a_node_that_still_waits_has_waited_until_now(
    machine: Machine, capfd: pytest.CaptureFixture[str]
) -> None:
    recorder = start_agent(machine, "b1", agent_s=0.1)
    make_round(recorder, machine, {"quorum": [(0.1, "waiting", QUORUM)]})
    paths.TIMELINE.write_text(machine.files.texts[paths.TIMELINE])
    last_s = {}
    for boot_id in ("b0", "b1"):
        paths.BOOT_ID.write_text(f"{boot_id}\n")
        assert main(["timeline", "--json"]) == Exit.OK
        last_s[boot_id] = json.loads(capfd.readouterr().out)["boots"][0]["last_s"]
    assert last_s["b0"] == 0.2 < last_s["b1"]


@pytest.mark.usefixtures("local_paths")
def test_a_node_without_any_timeline_exits_with_6(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["timeline"]) == Exit.WAITING
    assert capfd.readouterr().out == ""


def test_the_verb_asks_consul_for_the_cluster(
    machine: Machine, spec: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(paths, "SPEC", spec)
    assert main(["timeline", "--cluster"]) == Exit.WAITING, "Consul does not run"
    while not run_cycle(machine.spec, machine.host, STEPS, lambda _: None).is_ready:
        pass
    boot = booted(machine)
    other = json.dumps(timeline.as_json([replace(boot, node="who I am not")]))
    for name, value in {"worker1": other, "worker2": "{"}.items():
        machine.world.kv[f"nodeagent/demo/nodes/{name}/timeline"] = Entry(value, 1)
    capfd.readouterr()
    assert main(["timeline", "--cluster", "--json"]) == Exit.OK
    data = json.loads(capfd.readouterr().out)
    assert_fits(data, "timeline.schema.json")
    assert [drawn_boot["node"] for drawn_boot in data["boots"]] == ["server11", "worker1"]
    spec.write_text(
        SPEC.replace("server\n", "worker\n").replace("[]\nsecurity: off", "[10.10.0.11]")
    )
    assert main(["timeline", "--cluster"]) == Exit.USAGE
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["timeline", "--cluster"]) == Exit.NOT_ROOT
