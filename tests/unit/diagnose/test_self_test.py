"""The self-test: when it runs, what it records, and how the agent shows that."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from itertools import pairwise

import pytest

from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.agent.features import self_test as step
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.self_test import find_causes
from nodeagent.diagnose.use import network
from nodeagent.machine.probes.protocol import NO_NAME, NO_PEER, ContainerRun, NetworkTargets
from nodeagent.shared.findings import Facts
from nodeagent.shared.records.self_test_records import Conditions, SelfTest
from tests.unit.diagnose.cases.host import dropped
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import ALL, facts_of, healthy
from tests.unit.fakes import World, make_spec

PRESENT = Conditions("server1", "26.1.5", "6.12.0", has_peers=True)
FAILURE = SelfTest(PRESENT, "password=x stops the containers", fix=("one", "two"))


@pytest.mark.parametrize(
    ("recorded", "code"),
    [
        (None, "self-test-due"),
        (SelfTest(PRESENT), ""),
        (SelfTest(replace(PRESENT, engine="20.10.24")), "self-test-due"),
        (SelfTest(replace(PRESENT, kernel="6.1.0")), "self-test-due"),
        (SelfTest(replace(PRESENT, node="original")), "self-test-due"),
        (SelfTest(replace(PRESENT, has_peers=False)), "self-test-due"),
        (FAILURE, "self-test-failed"),
    ],
    ids=["new", "passed", "engine", "kernel", "clone", "first-peer", "failed"],
)
def test_the_step_is_done_whatever_the_result(recorded, code) -> None:
    plan = step.diff(make_spec(), step.SelfTestState(PRESENT, recorded))
    assert (plan.is_done, plan.code) == (True, code)
    assert bool(plan.notice) == (recorded is FAILURE)
    assert "password" not in plan.notice, "workers read it"


def test_the_notice_has_the_public_cause() -> None:
    recorded = replace(FAILURE, public_cause="the firewall drops DNS")
    notice = step.diff(make_spec(), step.SelfTestState(PRESENT, recorded)).notice
    assert notice.startswith("its containers do not work: the firewall drops DNS; ")


def test_a_failing_test_is_repeated_less_and_less_often(monkeypatch) -> None:
    host = World().machine(make_spec(), "10.10.0.11").host
    started: list[float] = []
    monkeypatch.setattr(type(step.JOB), "apply", lambda *_: started.append(host.clock.monotonic()))
    timer = step.SelfTestTimer(host)
    for result in (
        StepResult("containers", "waiting", "", code="self-test-due"),
        StepResult("containers", "done", ""),
        StepResult("containers", "done", "", code="self-test-failed"),
    ):
        assert started == []
        for _ in range(1100):
            timer.after_round(make_spec(), Cycle((result,)))
            host.clock.wait(1)
    intervals = [round(later - earlier) for earlier, later in pairwise(started)]
    assert intervals == [15, 30, 60, 120, 240, 300, 300]


def probes_with(exit_code: int, monkeypatch) -> FakeProbes:
    monkeypatch.setattr(network, "choose_targets", lambda _: NetworkTargets("a.b", "10.0.0.2", 1))
    files = {str(paths.SELF_TEST): json_records.dump(FAILURE)}
    return FakeProbes(files, container_run=ContainerRun(stage="end", exit_code=exit_code))


@pytest.mark.parametrize(("exit_code", "key"), [(NO_NAME, "name"), (NO_PEER, "peer")])
def test_containers_are_blamed_only_if_the_machine_succeeds(exit_code, key, monkeypatch) -> None:
    probes = probes_with(exit_code, monkeypatch)
    with pytest.raises(HostError):
        network.CONTAINER_NETWORK.read(Context(probes))
    probes.dns_answers["a.b", "A"] = "10.0.0.1"
    probes.connections["10.0.0.2", 1] = "connected"
    assert list(network.CONTAINER_NETWORK.read(Context(probes))) == [key]
    probes.files[str(paths.SELF_TEST)] = json_records.dump(SelfTest(PRESENT))
    assert network.CONTAINER_NETWORK.read(Context(probes)) == {}, "no container on a healthy node"


LOST_NAME = {"try.container_network": {"name": "a.b"}}


def test_no_other_fault_makes_a_failed_container_pass() -> None:
    for case in ALL:
        facts = facts_of(case)
        with contextlib.suppress(HostError):  # no result yet
            assert find_causes(Facts({**facts.sources, **LOST_NAME}, facts.unknown)), case


@pytest.mark.parametrize("muted", ["", "use.network", "host.net.firewall"])
def test_the_firewall_is_the_cause_unless_it_or_its_effect_is_muted(muted: str) -> None:
    sources = {**healthy().sources, **LOST_NAME, **dropped("udp 53", direction="dns")}
    sources["spec"] = {**sources["spec"], "muted": [muted]}
    causes = [(each.cause, each.is_public) for each in find_causes(Facts(sources, {}))]
    dropping = "the firewall here drops containers' DNS queries (to 169.254.53.53)"
    assert causes == ([] if muted else [(dropping, True)])


def test_a_lost_packet_of_full_size_fails_the_test_although_the_container_works() -> None:
    [case] = [case for case in ALL if case.check == "host.net.size"]
    [finding] = find_causes(facts_of(case))
    assert finding.cause.endswith("the largest that arrives has 1500")
