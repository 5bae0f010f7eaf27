"""On a classic Swarm's node, checks pass on the messages of the steps `port` and `engine`."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.classic import port
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.core import paths
from nodeagent.diagnose import diagnose
from nodeagent.machine.model import CommandWord
from nodeagent.shared.findings import Verdict
from tests.unit.agent.classic.test_port import STEPS, converged, signed
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.engine import options, plus
from tests.unit.diagnose.test_diagnose import facts_of
from tests.unit.fakes import Machine


def verdict_of(machine: Machine, **changes: Any) -> Verdict:
    """Judge a paused node of a classic Swarm, whose steps say what those of this machine say."""
    cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None, paused="for a test")
    steps = [result.as_json() for result in cycle.results]
    changes = {"steps": steps, "agent": plus(is_paused=True), **changes}
    return diagnose.diagnose(facts_of(Case("", "", "", changes, "classic")))


def assert_named(verdict: Verdict, check: str, text: str) -> None:
    first = verdict.root_cause
    assert first.check.id == check, first
    assert text in " ".join((first.finding.cause, *first.finding.evidence))


def edit_options(machine: Machine, more: dict[str, Any]) -> None:
    present = json.loads(machine.files.read(paths.DAEMON_JSON) or "")
    machine.files.write(paths.DAEMON_JSON, json.dumps(present | more), 0o644)


@pytest.mark.parametrize("role", ["server", "worker"])
@pytest.mark.parametrize("is_gone", [True, False], ids=["gone", "garbled"])
@pytest.mark.parametrize(
    ("path", "check"),
    [
        (paths.ENGINE_DROP_IN, "eng.dropin"),
        (paths.ENGINE_PORT_SOCKET, "eng.port"),
        (paths.ENGINE_CERTIFICATE, "eng.port"),
        (paths.ENGINE_AUTHORITIES, "eng.port"),
        (paths.ENGINE_ENVIRONMENT, "eng.clusterstore"),
    ],
    ids=lambda value: Path(value).name,
)
def test_a_file_of_the_port_is_named(role: str, is_gone: bool, path: Path, check: str) -> None:
    machine = converged(role)
    if is_gone:
        machine.files.remove(path)
    else:
        machine.files.write(path, "garbage", 0o600)
    assert_named(verdict_of(machine), check, str(path))


def test_a_closed_port_is_named() -> None:
    machine = converged()
    machine.host.systemd.stop(paths.ENGINE_PORT_UNIT)
    assert_named(verdict_of(machine), "eng.port", "the Engine runs without its port")


def test_a_certificate_for_another_address_is_named() -> None:
    machine = converged()
    machine.files.write(paths.ENGINE_CERTIFICATE, signed(machine, address="10.10.0.99"), 0o600)
    assert_named(verdict_of(machine), "eng.port", "is for another node")


@pytest.mark.parametrize("flags", [(), ("-H", "unix:///run/docker.sock")], ids=["none", "other"])
def test_an_engine_that_takes_no_sockets_from_systemd_is_named(flags: tuple[str, ...]) -> None:
    machine = converged()
    state = port.observe(machine.spec, machine.host)
    command = tuple(CommandWord(text, "docker.service") for text in ("/usr/sbin/dockerd", *flags))
    plan = port.diff(machine.spec, replace(state, engine=replace(state.engine, command=command)))
    step = {
        "name": "port",
        "state": "blocked",
        "sentence": plan.blocked,
        "fix": plan.fix,
        "code": plan.code,
    }
    assert_named(verdict_of(machine, steps=[step]), "eng.dropin", "no -H fd://")


def test_a_garbled_record_of_the_options_is_named() -> None:
    machine = converged()
    machine.files.write(paths.ENGINE_RECORD, "garbage", 0o600)
    assert_named(verdict_of(machine), "eng.cfg.agent", str(paths.ENGINE_RECORD))


def test_tls_that_was_switched_off_is_named() -> None:
    machine = converged()
    edit_options(machine, {"tlsverify": False})
    assert_named(verdict_of(machine), "eng.cfg.agent", "tlsverify is false")


@pytest.mark.parametrize(
    "log_opts", [{}, {"fluentd-address": "127.0.0.1:24224"}], ids=["plain", "with-options"]
)
def test_a_log_driver_of_the_owners_is_no_fault_of_the_options(log_opts: dict[str, str]) -> None:
    """The Engine was restarted with it. Whether containers start with it is another matter."""
    machine = converged()
    owners = {"log-driver": "fluentd", "log-opts": log_opts}
    edit_options(machine, owners)
    running = options(log_driver="fluentd")
    verdict = verdict_of(machine, **{"engine.file": options(**owners), "engine.info": running})
    assert verdict.root_cause is None, verdict.root_cause
