"""Checks that show what a step says, and what the real steps say of machines in memory."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from nodeagent.agent.converge.changes import RemoveContainer
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.step_order import STEPS
from nodeagent.core import paths
from nodeagent.core.json_records import to_json
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.judge import judge
from nodeagent.diagnose.steps import StepFilter, step_findings
from nodeagent.shared.findings import Check, Facts
from nodeagent.shared.fixes import Fix, Fixes, read_only, restarts_engine
from tests.unit.clusters.classic import ready_classic_cluster
from tests.unit.clusters.native import ready_cluster
from tests.unit.clusters.test_lost_consul import lose_consuls_data, small_cluster
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import with_
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.fakes import Machine

STEP_FILTER: StepFilter = (Path("/a"), "other-consul-running")
CHECK = Check("a.file", "consul", "", lambda facts: step_findings(facts, "consul", STEP_FILTER))
OTHER = {"code": "other-consul-running"}
FILE = {"subject": "/a/a.json"}
RESTART = f"systemctl restart {paths.AGENT_UNIT}"


@pytest.mark.parametrize(
    ("state", "about", "agent", "status", "fix"),
    [
        ("done", OTHER, "active", "ok", ()),
        ("blocked", OTHER, "active", "fail", ("edit it",)),
        ("blocked", {"code": "swarm-locked"}, "active", "ok", ()),
        ("blocked", {}, "active", "ok", ()),
        ("due", FILE, "active", "converging", (RESTART,)),
        ("due", {"subject": "/another.json"}, "active", "ok", ()),
        ("due", FILE, "paused", "warn", ("nodeagent resume",)),
        ("due", FILE, "inactive", "warn", (RESTART,)),
        ("waiting", OTHER, "active", "ok", ()),
        ("held", {}, "active", "info", ()),
    ],
)
def test_a_steps_message_is_the_finding_whatever_its_wording(
    state: str, about: dict[str, str], agent: str, status: str, fix: tuple[str, ...]
) -> None:
    message = "any wording"
    step = {"name": "consul", "state": state, "sentence": message, "fix": "edit it", **about}
    sources = {
        "steps": [step],
        "units": {paths.AGENT_UNIT: {"ActiveState": "active" if agent == "paused" else agent}},
        "agent": {"is_paused": agent == "paused"},
    }
    [result] = judge([CHECK], Facts(sources, {})).results
    assert result.status == status
    if result.finding is not None:
        assert message in result.finding.cause
        assert tuple(map(str, result.finding.fix)) == fix


@pytest.mark.parametrize(
    ("more", "fix", "look"),
    [
        ({"commands": [to_json(read_only("advice"))]}, (), ("advice",)),
        ({"commands": [to_json(restarts_engine("advice"))]}, (restarts_engine("advice"),), ()),
        ({}, (Fix("advice", "unknown", form="verbatim"),), ()),
        (
            {"fix_effect": "restarts-engine"},
            (Fix("advice", stops_engine=True, form="verbatim"),),
            (),
        ),
    ],
    ids=["shows-log", "restarts-engine", "last-status", "agent-of-0.7.0"],
)
def test_a_step_says_what_its_advice_does(more: dict, fix: Fixes, look: tuple[str, ...]) -> None:
    step = {"name": "consul", "state": "blocked", "sentence": "fails", "fix": "advice", **OTHER}
    [result] = judge([CHECK], Facts({"steps": [step | more]}, {})).results
    assert (result.finding.fix, result.finding.look) == (fix, look)


def first_finding(machine: Machine, role: str = "server") -> tuple[str, str]:
    """Return check and text for a paused node whose other facts are a healthy one's."""
    cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None, paused="for a test")
    changes = {
        "steps": [result.as_json() for result in cycle.results],
        "agent": with_(is_paused=True),
    }
    first = diagnose.diagnose(facts_of(Case("", "", "", changes, role))).root_cause
    return first.check.id, " ".join((first.finding.cause, *first.finding.evidence))


DAMAGES: dict[str, Callable[[Machine, Path], None]] = {
    "gone": lambda machine, file: machine.files.remove(file),
    "emptied": lambda machine, file: machine.files.write(file, "", 0o600),
    "another": lambda machine, file: machine.files.write(file, '{"other": 1}', 0o600),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", ["server11", "worker21"])
@pytest.mark.parametrize(
    ("file", "check"),
    [
        (paths.CONSUL_CONFIG, "consul.config"),
        (paths.CONSUL_KEYS, "consul.config"),
        (paths.CONSUL_TOKENS, "consul.acl"),
        (paths.CONSUL_AUTHORITIES, "consul.tls"),
        (paths.CONSUL_CERTIFICATE, "consul.tls"),
    ],
    ids=lambda value: Path(value).name,
)
def test_a_damaged_file_of_consuls_is_named(file: Path, check: str, name: str, damage: str) -> None:
    machine = ready_cluster().machines[name]
    DAMAGES[damage](machine, file)
    found, text = first_finding(machine)
    assert found == check
    assert file.name in text


def test_a_keyring_with_other_keys_is_named() -> None:
    machine = ready_cluster().machines["server11"]
    machine.files.write(paths.CONSUL_KEYRING, '["other"]', 0o600)
    found, text = first_finding(machine)
    assert found == "consul.gossip"
    assert paths.CONSUL_KEYRING.name in text


def test_a_service_that_consul_lacks_is_named() -> None:
    machine = ready_cluster().machines["worker21"]
    machine.host.consul.deregister("nodeagent:docker-engine")
    found, text = first_finding(machine)
    assert found == "consul.services"
    assert "docker-engine" in text


def test_workers_that_consul_has_forgotten_are_named() -> None:
    world = small_cluster(1)
    lose_consuls_data(world)
    found, text = first_finding(world.machines["server11"])
    assert found == "consul.acl"
    assert "worker21" in text


@pytest.mark.parametrize("name", ["swarm-join", "swarm-manager"])
def test_a_classic_swarms_container_that_is_gone_is_named(name: str) -> None:
    machine = ready_classic_cluster().machines["server11"]
    RemoveContainer(name).apply(machine.host)
    found, text = first_finding(machine, "classic")
    assert found == "swarm.containers"
    assert name in text
