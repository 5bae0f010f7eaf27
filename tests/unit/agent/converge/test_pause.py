"""A paused node watches and reports, and changes nothing."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.agent.converge import pause
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.loop import Loop
from nodeagent.agent.status import StatusFile
from nodeagent.agent.step_order import STEPS
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.machine.linux import files
from nodeagent.machine.model import service_id
from nodeagent.shared.reports import node_status
from tests.unit.agent.status.test_status import NAMES, assert_fits
from tests.unit.commands.test_cli import Out
from tests.unit.expect import assert_golden
from tests.unit.fakes import SPEC, FakeFiles, Machine, World, make_spec

WHY = "disks are slow"


def ready() -> Machine:
    machine = World().machine(make_spec(servers=1, join="[]", security="off"), "10.10.0.11")
    run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
    return machine


def rounds(machine: Machine, path: Path, count: int = 1) -> StatusFile:
    path.write_text(SPEC)
    left = iter(range(count - 1))
    status = StatusFile(machine.files, machine.clock, 1, machine.name, NAMES)
    loop = Loop(machine.host, STEPS, status, path, jitter=lambda _low, _high: 1.0)
    loop.run(lambda _cycle: next(left, None) is None)
    return status


def shown(machine: Machine) -> str:
    machine.files.held.add(paths.AGENT_LOCK)
    machine.files.texts[Path("/proc/1")] = ""
    written = node_status.read_status(machine.files)
    assert_fits(written, "status.schema.json")
    return node_status.status_text(written, 80)


def test_a_paused_node_that_is_right_says_so_and_is_left_alone(tmp_path: Path) -> None:
    machine = ready()
    rounds(machine, tmp_path / "node.yaml")
    pause.begin(machine.host, "alice", WHY)
    before = {key: text for key, text in machine.files.texts.items() if key != paths.STATUS}
    rounds(machine, tmp_path / "node.yaml", 3)
    del machine.files.texts[paths.STATUS]
    assert machine.files.texts == before
    rounds(machine, tmp_path / "node.yaml")
    assert_golden("status.paused.txt", shown(machine))
    [status] = [
        message["STATUS"] for message in machine.systemd.notifications if "STATUS" in message
    ][-1:]
    assert status.startswith("paused since 2023-11-14 22:30:00 UTC by alice (disks are slow); noth")
    assert machine.consul.ttl_checks == {
        service_id("nodeagent"): "warning",
        service_id("docker-engine"): "passing",
    }


def test_a_due_change_is_reported_and_not_made_while_paused(tmp_path: Path) -> None:
    machine = ready()
    pause.begin(machine.host, "alice", "")
    machine.files.texts[paths.DAEMON_JSON] = "{}"
    machine.systemd.stop(paths.CONSUL_UNIT)
    rounds(machine, tmp_path / "node.yaml")
    assert machine.files.texts[paths.DAEMON_JSON] == "{}"
    assert not machine.consul_is_up
    assert_golden("status.paused-due.txt", shown(machine))
    machine.files.remove(paths.PAUSED)
    rounds(machine, tmp_path / "node.yaml", 3)
    assert machine.consul_is_up
    assert "PAUSED" not in shown(machine).upper()


def test_a_fresh_machine_that_is_paused_gets_nothing(tmp_path: Path) -> None:
    machine = World().machine(make_spec(servers=1, join="[]", security="off"), "10.10.0.11")
    pause.begin(machine.host, "alice", WHY)
    before = set(machine.files.texts)
    rounds(machine, tmp_path / "node.yaml")
    assert set(machine.files.texts) - before == {paths.STATUS}


def test_a_wrong_spec_does_not_hide_the_pause(tmp_path: Path) -> None:
    machine = ready()
    status = StatusFile(machine.files, machine.clock, 1, machine.name, NAMES)
    path = tmp_path / "node.yaml"
    path.write_text(SPEC)
    loop = Loop(machine.host, STEPS, status, path)
    pause.begin(machine.host, "alice", WHY)

    def spoil() -> None:
        path.write_text("")

    machine.clock.on_wait = spoil
    remaining_rounds = iter(range(1))
    loop.run(lambda _cycle: next(remaining_rounds, None) is None)
    assert "blocked at spec" in shown(machine)
    assert "NO CHANGES ARE APPLIED" in shown(machine)


@pytest.mark.parametrize("text", ["", "{", "[]", "7", "null", '{"since": "soon"}'])
def test_a_file_that_says_nothing_pauses_all_the_same(text: str) -> None:
    paused = pause.read(FakeFiles({paths.PAUSED: text}))
    assert str(paused).endswith("(/var/lib/nodeagent/paused cannot be read)")


def test_the_first_pause_is_kept_when_another_follows() -> None:
    machine = ready()
    first = pause.begin(machine.host, "alice", WHY)
    machine.clock.t += 1000
    assert pause.begin(machine.host, "bob", "lunch") == first == pause.read(machine.files)


def test_a_pause_survives_a_power_cut(tmp_path: Path) -> None:
    machine = ready()
    pause.begin(machine.host, "alice", WHY)
    machine.lose_power()
    machine.boot()
    machine.files.texts[paths.DAEMON_JSON] = "{}"
    rounds(machine, tmp_path / "node.yaml")
    assert machine.files.texts[paths.DAEMON_JSON] == "{}"


def test_pause_waits_for_the_round_that_has_begun() -> None:
    machine = ready()
    machine.files.held.add(paths.LOCK)
    waits: list[float] = []

    def on_wait() -> None:
        waits.append(machine.clock.t)
        assert paths.PAUSED in machine.files.texts, "the next round is none any more"
        if len(waits) == 5:
            machine.files.held.discard(paths.LOCK)

    machine.clock.on_wait = on_wait
    pause.begin(machine.host, "alice", WHY)
    assert len(waits) == 5
    machine.files.held.add(paths.LOCK)
    machine.clock.on_wait = lambda: None
    with pytest.raises(HostError, match="its round has not ended in two minutes"):
        pause.begin(machine.host, "alice", WHY)


def test_apply_refuses_and_plan_says_why(
    machine: Machine,
    spec: Path,
    capfd: Out,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SUDO_USER", "alice")
    monkeypatch.setattr(paths, "SPEC", spec)
    assert main(["pause", "disks", "are", "slow"]) == Exit.OK
    paused = "paused since 2023-11-14 22:30:00 UTC by alice (disks are slow)"
    assert capfd.readouterr().out.startswith(paused)
    before = dict(machine.files.texts)
    assert main(["apply", "--spec", str(spec)]) == Exit.BLOCKED
    assert capfd.readouterr().err == f"nodeagent: this node is {paused}: sudo nodeagent resume\n"
    assert main(["recover", "--yes"]) == Exit.BLOCKED
    assert capfd.readouterr().err == f"nodeagent: this node is {paused}: sudo nodeagent resume\n"
    monkeypatch.setattr(files, "LocalFiles", lambda: machine.files)
    assert main(["plan", "--spec", str(spec)]) == Exit.OK
    on_one_line = " ".join(capfd.readouterr().out.split())
    assert on_one_line.startswith(f"NO CHANGES ARE APPLIED: {paused};")
    assert main(["plan", "--json", "--spec", str(spec)]) == Exit.OK
    plan = json.loads(capfd.readouterr().out)
    assert_fits(plan, "plan.schema.json")
    assert plan["paused"] == paused
    assert machine.files.texts == before
    assert main(["resume"]) == Exit.OK
    assert capfd.readouterr().out.startswith(f"this node was {paused}: the agent continues")
    assert main(["resume"]) == Exit.OK
    assert capfd.readouterr().out == "this node was not paused\n"
    assert main(["apply", "--spec", str(spec)]) == Exit.OK


def test_refusing_names_the_way_out() -> None:
    machine = ready()
    pause.refuse_if_paused(machine.files)
    pause.begin(machine.host, "alice", "")
    with pytest.raises(RefusedError, match="by alice: sudo nodeagent resume"):
        pause.refuse_if_paused(machine.files)


def test_before_an_engine_starts_its_options_stay_while_paused(machine: Machine) -> None:
    store = {"cluster-store": "consul://127.0.0.1:8500"}
    machine.files.texts[paths.DAEMON_JSON] = json.dumps(store)
    machine.files.texts[paths.ENGINE_RECORD] = json.dumps({"options": store})
    pause.begin(machine.host, "alice", "")
    assert cli.main(["before-engine"]) == Exit.OK
    assert json.loads(machine.files.texts[paths.DAEMON_JSON]) == store
