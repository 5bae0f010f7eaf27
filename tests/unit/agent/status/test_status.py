"""What people and programs read: golden files, at 80 columns, and schemas that they fit."""

from __future__ import annotations

import io
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from nodeagent import __version__
from nodeagent.agent.converge.cycle import Cycle, StepResult, preview, run_cycle
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, block, change, done, wait
from nodeagent.agent.operations.progress import ProgressPrinter
from nodeagent.agent.status import StatusFile, catalogue_status_line
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.step_states import plan_row
from nodeagent.commands.plan import plan_json, plan_text
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.laptop.ssh.readiness import NodeStatus
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import in_words
from nodeagent.shared.reports.node_status import read_status, status_line, status_text
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import assert_golden
from tests.unit.fakes import FakeClock, FakeFiles, Machine, World, make_spec

DOCS = Path(__file__).parents[4] / "docs"
NAMES = [step.name for step in STEPS]
ABOUT = {"cluster": "demo", "role": "server", "security": "off"}
READY = [
    StepResult("identity", "done", "server11 at 10.10.0.11"),
    StepResult("consul", "done", "Consul 1.21.0 at 10.10.0.11"),
    StepResult("port", "done", "not needed: only a classic Swarm reaches its Engines over TCP"),
    StepResult("engine", "done", "Docker Engine 26.1.5, logs json-file"),
    StepResult("quorum", "done", "3 of 3 servers, leader 10.10.0.12", is_in_status_line=True),
    StepResult(
        "signing", "done", "not needed: only a classic Swarm needs certificates for its Engines"
    ),
    StepResult(
        "swarm", "done", "manager in Swarm 1x2y3z4a5b6c7d8e9f0g1h2i3", is_in_status_line=True
    ),
    StepResult("services", "done", "registered: swarm-manager, nodeagent, docker-engine"),
]
LONG = StepResult(
    "engine",
    "blocked",
    'log-opts max-size is "a-very-long-value-that-nobody-would-write" in /etc/docker/daemon.json '
    'and "10m" by /etc/nodeagent/node.yaml; https://docs.example.com/' + "very-long-path/" * 8,
    (
        in_words(
            "remove one of the two, in /etc/docker/daemon.json or /etc/nodeagent/node.yaml, and "
            "then docker -H unix:///run/nodeagent-engine/docker.sock logs consul",
        ),
    ),
)
SPEC_WRONG = StepResult(
    "spec",
    "blocked",
    "/etc/nodeagent/node.yaml:2: role: found 'boss'; allowed: server or worker (and 1 more: "
    "nodeagent validate)",
)


def held(*names: str) -> list[StepResult]:
    return [StepResult(name, "held", "after engine") for name in names]


SCENARIOS: dict[str, list[StepResult]] = {
    "ready": READY,
    "waiting": [
        *READY[:4],
        StepResult(
            "quorum",
            "waiting",
            "Consul's quorum: 1 of 3 servers are alive; not seen: 10.10.0.12, 10.10.0.13",
        ),
        *held("signing", "swarm", "services"),
    ],
    "blocked": [*READY[:3], LONG, READY[4], *held("signing", "swarm", "services")],
    "failing": [
        READY[0],
        StepResult(
            "consul",
            "failing",
            "could not pull hashicorp/consul:1.21 into the System Engine: Get "
            '"https://registry.example/v2/": dial tcp: lookup registry.example: no such host',
        ),
        *READY[2:4],
        *held("quorum", "signing", "swarm", "services"),
    ],
    "spec-wrong": [SPEC_WRONG],
    "locked": [
        StepResult("lock", "waiting", "another nodeagent to finish its round on this machine")
    ],
}


def status_after(*rounds: Iterable[StepResult], running: bool = True) -> dict[str, Any]:
    """The status file after these rounds, as `nodeagent status` reads it."""
    files, clock = FakeFiles(), FakeClock()
    status = StatusFile(files, clock, 4711, "server11", NAMES, ABOUT)
    for results in rounds:
        cycle = Cycle(tuple(results))
        for result in cycle.results:
            clock.t += 1.25
            if result.name in NAMES:
                status.update_step(result)
        status.update_node(cycle)
    if running:
        files.held.add(paths.AGENT_LOCK)
        files.texts[Path("/proc/4711")] = ""
    written = read_status(files)
    assert written is not None
    return written


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_status_for_people_equals_the_golden_text(scenario: str) -> None:
    before = [READY] if scenario in ("spec-wrong", "locked", "blocked") else []
    assert_golden(
        f"status.{scenario}.txt", status_text(status_after(*before, SCENARIOS[scenario]), 80)
    )


def test_all_steps_are_listed_on_request() -> None:
    text = status_text(status_after(SCENARIOS["waiting"]), 80, with_all_steps=True)
    assert_golden("status.steps.txt", text)


def test_a_ready_node_shows_its_notices_and_the_steps_that_have_a_reason_code() -> None:
    notice = StepResult("labels", "done", "no labels", notice="a is refused; b is refused")
    failed = StepResult("room", "done", "could not list images", code="step-retried")
    lines = status_text(status_after([*READY, notice, failed]), 80).splitlines()
    assert "note: a is refused; b is refused" in lines
    assert "  !!  room    could not list images" in lines


def test_the_message_of_0_7_0_is_shown_whole_because_it_has_the_notices():
    status = status_after([*READY, StepResult("labels", "done", "none", notice="a is refused")])
    del status["notices"]
    assert status_text(status, 400).startswith(f"server11: {status['sentence']}\n")


def test_a_push_quotes_a_blocked_step_without_its_fix():
    status = NodeStatus.parse(json.dumps(status_after(SCENARIOS["blocked"])))
    assert status.message_without_fix == f"blocked at engine: {LONG.message}"


@pytest.mark.parametrize("private", [": hunter2", " (hunter2)", ", after hunter2"])
def test_other_nodes_read_no_private_part_of_a_wait_however_it_is_worded(private: str) -> None:
    plan = wait("the Engine", private=private)
    step: AnyStep = Step("engine", (), lambda _spec, _host: None, lambda _spec, _state: plan)
    host = World().machine(make_spec(), "10.10.0.11").host
    cycle = run_cycle(make_spec(), host, [step], lambda _result: None)
    assert cycle.message == f"waiting at engine for the Engine{private}"
    assert catalogue_status_line(cycle) == "waiting at engine for the Engine"


def test_status_says_that_the_agent_is_not_running() -> None:
    status = status_after(SCENARIOS["waiting"], running=False)
    assert_golden("status.not-running.txt", status_text(status, 80))
    assert status_line(status) == "nodeagent is not running"


def test_status_says_that_the_agent_never_ran() -> None:
    assert read_status(FakeFiles()) is None
    assert_golden("status.never-ran.txt", status_text(None, 80))
    assert status_line(None) == "nodeagent has not run since this machine booted"


def test_status_names_the_first_change_while_it_is_made() -> None:
    files = FakeFiles({Path("/proc/4711"): ""})
    files.held.add(paths.AGENT_LOCK)
    status = StatusFile(files, FakeClock(), 4711, "server11", NAMES, ABOUT)
    status.update_step(READY[0])
    status.update_step(StepResult("consul", "changing", "pull image hashicorp/consul:1.21"))
    assert_golden("status.starting.txt", status_text(read_status(files), 80))


@pytest.mark.parametrize("columns", [50, 60, 80, 100, 132])
@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_no_line_is_wider_than_the_terminal(scenario: str, running: bool, columns: int) -> None:
    text = status_text(status_after(READY, SCENARIOS[scenario], running=running), columns)
    assert max(map(len, text.splitlines())) <= columns
    assert text.endswith("\n")


def test_a_command_to_be_copied_is_not_broken_at_its_hyphens() -> None:
    text = status_text(status_after(SCENARIOS["blocked"]), 80)
    assert "unix:///run/nodeagent-engine/docker.sock" in text


def test_the_fix_stands_on_lines_of_its_own() -> None:
    lines = status_text(status_after(SCENARIOS["blocked"]), 80).splitlines()
    assert lines[0] == "server11: blocked at engine"
    assert any(line.strip().startswith("fix: remove one of the two") for line in lines)


def test_security_off_is_said_where_everybody_sees_it() -> None:
    text = status_text(status_after(READY), 80)
    assert "SECURITY IS OFF" in text
    secured = {**status_after(READY), "about": {"security": "on"}}
    assert "SECURITY" not in status_text(secured, 80)


def test_the_time_of_a_step_is_shown_only_while_it_is_done() -> None:
    text = status_text(status_after(READY, SCENARIOS["blocked"]), 80, with_all_steps=True)
    engine = next(line for line in text.splitlines() if "engine " in line)
    assert engine.startswith("  XX  engine")
    assert not engine.rstrip().endswith(" s")


@pytest.mark.parametrize("is_there", [True, False], ids=["runs", "another-one-has-begun"])
@pytest.mark.parametrize("may_read_lock", [True, False], ids=["root", "not-root"])
def test_a_status_is_valid_only_while_its_writer_runs(may_read_lock: bool, is_there: bool) -> None:
    class LockedFiles(FakeFiles):
        def is_locked(self, path: Path) -> bool:
            if not may_read_lock:
                raise HostError("look at", path, "Permission denied")
            return True

    files = LockedFiles()
    StatusFile(files, FakeClock(), 4711, "server11", NAMES).update_node(Cycle(tuple(READY)))
    if is_there:
        files.texts[Path("/proc/4711")] = ""
    status = read_status(files)
    assert status["is_running"] == is_there


@pytest.mark.parametrize("text", ["", "{", "{}", "[]", "7", "null", '"x"'])
def test_a_torn_status_file_is_none(text: str) -> None:
    assert read_status(FakeFiles({paths.STATUS: text})) is None


def schema(name: str) -> dict[str, Any]:
    content = json.loads((DOCS / name).read_text())
    jsonschema.Draft202012Validator.check_schema(content)
    return dict(content)


def assert_fits(value: object, name: str) -> None:
    jsonschema.Draft202012Validator(schema(name)).validate(value)


@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_status_fits_its_schema(scenario: str, running: bool) -> None:
    assert_fits(status_after(SCENARIOS[scenario], running=running), "status.schema.json")
    assert_fits(status_after(READY, SCENARIOS[scenario], running=running), "status.schema.json")


def test_a_status_that_never_was_fits_its_schema() -> None:
    assert_fits(None, "status.schema.json")


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param({"state": "fine"}, id="unknown-state"),
        pytest.param({"surprise": 1}, id="unknown-key"),
        pytest.param({"ready_s": "soon"}, id="wrong-type"),
        pytest.param({"steps": {"consul": {"state": "done"}}}, id="step-without-its-keys"),
        pytest.param({"schema_version": 2}, id="another-version"),
    ],
)
def test_the_schema_of_the_status_refuses_an_invalid_status(spoil: dict[str, object]) -> None:
    with pytest.raises(jsonschema.ValidationError):
        assert_fits({**status_after(READY), **spoil}, "status.schema.json")


def test_status_as_json_equals_the_golden_file() -> None:
    status = {**status_after(READY, SCENARIOS["blocked"]), "agent_version": "(the version)"}
    assert_golden("status.blocked.json", json.dumps(status, indent=2) + "\n")


def plans() -> dict[str, Machine]:
    fresh = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    blocked = World().machine(make_spec(servers=1, join="[]"), "10.10.0.11")
    blocked.files.texts[paths.DAEMON_JSON] = '{"live-restore": true}'
    for machine in (fresh, blocked):
        prepare(machine)
    return {"fresh": fresh, "blocked": blocked}


def prepare(machine: Machine) -> None:
    """A machine whose identity is recorded, so that a plan can look further."""
    identity = STEPS[0]
    spec = machine.spec
    for missing in identity.diff(spec, identity.observe(spec, machine.host)).changes:
        missing.apply(machine.host)


@pytest.mark.parametrize("scenario", ["fresh", "blocked"])
def test_a_plan_is_shown_as_in_the_golden_file(scenario: str) -> None:
    machine = plans()[scenario]
    rows = [plan_row(step) for step in preview(machine.spec, machine.host, STEPS)]
    text = plan_text(rows, 80)
    assert_golden(f"plan.{scenario}.txt", text)
    assert max(map(len, text.splitlines())) <= 80
    assert_golden(f"plan.{scenario}.json", json.dumps(plan_json(rows), indent=2) + "\n")
    assert_fits(plan_json(rows), "plan.schema.json")


def test_a_plan_shows_steps_that_wait_fail_or_are_long() -> None:
    def fixed(name: str, plan: Plan) -> AnyStep:
        return Step(name, (), lambda _spec, _host: None, lambda _spec, _seen: plan)

    class Longwinded:
        def __str__(self) -> str:
            return "write /etc/nodeagent-has-a/very-long/path/" + "deep-" * 20

        def apply(self, _host: Host) -> None:
            raise AssertionError("a plan changes nothing")

    def observe(_spec: NodeSpec, host: Host) -> None:
        host.consul.get("x")

    steps = (
        fixed("identity", done("server11 at 10.10.0.11")),
        fixed("engine", block(LONG.message, fix=LONG.fix)),
        fixed("quorum", wait("Consul's quorum: 1 of 3 servers are alive")),
        fixed("consul", change(Longwinded())),
        Step("swarm", (), observe, lambda _spec, _seen: done("never")),
        Step("services", ("swarm",), lambda _spec, _host: None, lambda _s, _seen: done("never")),
    )
    previews = preview(make_spec(), World().machine(make_spec(), "10.10.0.11").host, steps)
    rows = [plan_row(step) for step in previews]
    text = plan_text(rows, 80)
    assert_golden("plan.mixed.txt", text)
    assert max(map(len, text.splitlines())) <= 80
    assert_fits(plan_json(rows), "plan.schema.json")


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param({"surprise": 1}, id="unknown-key"),
        pytest.param({"steps": {"consul": {"changes": "none"}}}, id="step-of-another-shape"),
        pytest.param({"schema_version": 2}, id="another-version"),
    ],
)
def test_the_schema_of_the_plan_refuses_an_invalid_plan(spoil: dict[str, object]) -> None:
    with pytest.raises(jsonschema.ValidationError):
        assert_fits({**plan_json([]), **spoil}, "plan.schema.json")


def test_live_progress_is_one_line_for_each_change() -> None:
    out = io.StringIO()
    files, clock = FakeFiles(), FakeClock()
    status = StatusFile(files, clock, 1, "server11", NAMES, listener=ProgressPrinter(out))
    status.update_step(READY[0])
    status.update_step(READY[0])
    clock.t += 12.34
    status.update_step(StepResult("consul", "changing", "pull image hashicorp/consul:1.21"))
    status.update_step(StepResult("quorum", "held", "after consul"))
    status.update_step(READY[1])
    assert out.getvalue().splitlines() == [
        "   0.0 s  ok  identity  server11 at 10.10.0.11",
        "  12.3 s  ..  consul    pull image hashicorp/consul:1.21",
        "  12.3 s  ok  consul    Consul 1.21.0 at 10.10.0.11",
    ]


def test_the_file_is_written_only_after_a_change() -> None:
    class Counting(FakeFiles):
        writes = 0

        def write(self, path: Path, text: str, mode: int | None) -> None:
            self.writes += 1
            assert mode == 0o644, "everybody may read how the node stands"
            super().write(path, text, mode)

    files, clock = Counting(), FakeClock()
    status = StatusFile(files, clock, 1, "server11", NAMES)
    for _ in range(10):
        clock.t += 30
        for result in READY:
            status.update_step(result)
        status.update_node(Cycle(tuple(READY)))
    assert files.writes == len(READY) + 1


def test_the_status_file_names_its_writer() -> None:
    status = status_after(READY)
    assert (status["node"], status["pid"]) == ("server11", 4711)
    assert status["agent_version"] == __version__
    assert status["ready_s"] == 10.0
    assert status["steps"]["identity"]["done_s"] == 1.25
