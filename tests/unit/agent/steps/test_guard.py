"""Containers cannot reach the metadata service: facts in, plan out."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.steps import guard
from nodeagent.agent.steps.guard import ROUTING_RULES, MetadataBlockState
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Rule, Unit
from tests.unit.expect import plan_lines
from tests.unit.fakes import FakeNetwork, Machine, World, make_spec

SPEC = make_spec()
FOR_THE_HOST, FOR_CONTAINERS, *ELSEWHERE = ROUTING_RULES
LOCAL = Rule(0, frozenset(), "lookup local")
MAIN = Rule(32766, frozenset(), "lookup main")

UP = Unit("loaded", "active", "run-1", "enabled", "success")
BASE = MetadataBlockState(unit=UP, rules=(LOCAL, *ROUTING_RULES, MAIN))
DONE = ["done containers cannot reach the metadata service"]
RESTART = ["do restart nodeagent-guard.service: one of its rules is gone"]
WHY = ("RTNETLINK answers: Operation not supported",)
FAILS = [
    "block nodeagent-guard.service fails: RTNETLINK answers: Operation not supported",
    "fix journalctl -u nodeagent-guard.service",
]


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(BASE, DONE, id="up"),
        pytest.param(
            replace(
                BASE, rules=(LOCAL, *ROUTING_RULES, Rule(5210, frozenset(), "lookup 52"), MAIN)
            ),
            DONE,
            id="rules-of-others-as-well",
        ),
        pytest.param(
            replace(BASE, unit=Unit("not-found", "inactive")),
            ["block nodeagent-guard.service is not installed", "fix nodeagent install"],
            id="installed-by-an-older-version",
        ),
        pytest.param(
            replace(BASE, unit=Unit("masked", "inactive", "", "masked")),
            [
                "block nodeagent-guard.service is masked",
                "fix systemctl unmask nodeagent-guard.service",
            ],
            id="masked",
        ),
        pytest.param(
            MetadataBlockState(
                unit=Unit("loaded", "inactive", "", "disabled"), rules=(LOCAL, MAIN)
            ),
            ["do enable nodeagent-guard.service"],
            id="first-boot",
        ),
        pytest.param(
            MetadataBlockState(unit=Unit("loaded", "inactive", "", "enabled"), rules=(LOCAL, MAIN)),
            ["do start nodeagent-guard.service"],
            id="killed-before-start",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, active="inactive")),
            ["do start nodeagent-guard.service"],
            id="rules-without-the-unit",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, enabled="disabled")),
            ["do enable nodeagent-guard.service"],
            id="up-but-not-after-a-reboot",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, active="activating")),
            ["wait nodeagent-guard.service to start"],
            id="starting",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, active="failed", result="exit-code"), journal=WHY),
            FAILS,
            id="kernel-without-routing-rules",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, active="activating", result="exit-code"), journal=WHY),
            FAILS,
            id="between-two-failing-starts",
        ),
        pytest.param(
            replace(BASE, unit=replace(UP, active="failed")),
            ["block nodeagent-guard.service fails", "fix journalctl -u nodeagent-guard.service"],
            id="failed-without-a-log-line",
        ),
        pytest.param(replace(BASE, rules=(LOCAL, MAIN)), RESTART, id="both-rules-removed"),
        pytest.param(
            replace(BASE, rules=(LOCAL, FOR_THE_HOST, FOR_CONTAINERS, MAIN)),
            RESTART,
            id="of-a-release-that-knew-one-address",
        ),
        pytest.param(
            replace(BASE, rules=(LOCAL, FOR_THE_HOST, *ELSEWHERE, MAIN)), RESTART, id="open-again"
        ),
        pytest.param(
            replace(BASE, rules=(LOCAL, FOR_CONTAINERS, *ELSEWHERE, MAIN)),
            RESTART,
            id="host-shut-out-too",
        ),
        pytest.param(
            replace(
                BASE,
                rules=(LOCAL, FOR_THE_HOST, replace(FOR_CONTAINERS, priority=99), *ELSEWHERE, MAIN),
            ),
            RESTART,
            id="in-the-wrong-order",
        ),
        pytest.param(
            replace(
                BASE,
                rules=(
                    FOR_THE_HOST,
                    replace(FOR_CONTAINERS, selectors=FOR_CONTAINERS.selectors | {"src 10.0.0.1"}),
                    *ELSEWHERE,
                ),
            ),
            RESTART,
            id="narrowed-to-one-container",
        ),
    ],
)
def test_each_state_of_the_metadata_block_has_its_plan(
    state: MetadataBlockState, plan: list[str]
) -> None:
    assert plan_lines(guard.diff(SPEC, state)) == plan


def converge(machine: Machine) -> list[str]:
    """Do what is planned until nothing is; return all that was said."""
    lines: list[str] = []
    while True:
        plan = guard.diff(SPEC, guard.observe(SPEC, machine.host))
        lines += plan_lines(plan)
        if not plan.changes:
            return lines
        for change in plan.changes:
            change.apply(machine.host)


ENABLED, STARTED = (f"do {verb} nodeagent-guard.service" for verb in ("enable", "start"))


def test_a_fresh_machine_blocks_the_metadata_service_for_good() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    assert converge(machine) == [ENABLED, STARTED, *DONE]
    machine.lose_power()
    assert machine.network.rules() == ()
    machine.boot()
    assert converge(machine) == DONE


@pytest.mark.parametrize("left", [(), (FOR_THE_HOST,), (FOR_CONTAINERS,)])
def test_a_rule_that_somebody_removed_is_restored(left: tuple[Rule, ...]) -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    converge(machine)
    machine.network.guard_rules = left
    assert converge(machine) == [*RESTART, *DONE]
    assert set(ROUTING_RULES) <= set(machine.network.rules())


def test_a_unit_that_fails_says_why() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.systemd.failing_units[paths.METADATA_BLOCK_UNIT] = WHY
    with pytest.raises(HostError, match=r"nodeagent-guard\.service"):
        converge(machine)
    assert converge(machine) == FAILS


class NoNetwork(FakeNetwork):
    def rules(self) -> tuple[Rule, ...]:
        raise AssertionError("nobody asked for the metadata block")


def test_without_security_nothing_is_even_observed() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    host = replace(machine.host, network=NoNetwork(machine))
    spec = make_spec(security="off")
    assert plan_lines(guard.diff(spec, guard.observe(spec, host))) == [
        "done security is off: containers can reach the metadata service"
    ]
