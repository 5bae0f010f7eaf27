"""An upgrade of Consul takes no larger a step than the servers can."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.steps import consul, consul_config
from nodeagent.agent.steps.consul_config import ConsulState
from nodeagent.machine.model import ConsulSelf, ContainerState, Member
from nodeagent.shared import consul_version
from nodeagent.spec.spec import NodeSpec
from tests.unit.agent.steps.consul.test_run_consul import ADDRESS, HAS, NAME, RIGHT
from tests.unit.expect import plan_lines
from tests.unit.fakes import make_spec

REFUSED = [
    "block the upgrade from Consul 1.8.7 to 1.20 is too large: servers that still run 1.8.7 would "
    "panic, so this node stays on 1.8.7",
    "fix upgrade every node to 1.10.12 first, then by at most 2 versions at a time",
]
WAITS = ["wait server12 to run Consul 1.10.12: older servers would panic in a cluster with 1.20"]
TAKEN = ["do pull image hashicorp/consul:1.20.0"]


def servers(*versions: str) -> tuple[Member, ...]:
    return tuple(
        Member(f"server{number}", f"10.10.0.{number}", alive=True, server=True, version=version)
        for number, version in enumerate(versions, start=11)
    )


def running(version: str, *other_versions: str, **changes: object) -> ConsulState:
    """This server with a Consul of this version, among others."""
    image = f"hashicorp/consul:{version}"
    spec = make_spec(consul=f"{{image: '{image}'}}")
    agent = ConsulSelf(NAME, "dc1", server=True, address=ADDRESS, version=version)
    definition = consul_config.container_definition(
        spec, consul_config.render(spec, ADDRESS, NAME)
    ).definition
    state = replace(
        RIGHT,
        agent=agent,
        container=ContainerState(definition, "running"),
        members=servers(version, *other_versions),
        has_image=False,
    )
    return replace(state, **changes)


def requesting(image: str, role: str = "server") -> NodeSpec:
    return make_spec(role, consul=f"{{image: '{image}'}}")


NEW = requesting("hashicorp/consul:1.20.0")


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(NEW, running("1.8.7", "1.8.7"), REFUSED, id="1.8-to-1.20"),
        pytest.param(
            NEW, running("1.8.7", "1.20.0", "1.20.0"), REFUSED, id="the-others-have-taken-it"
        ),
        pytest.param(NEW, running("1.8.7", agent=None), REFUSED, id="while-consul-is-down"),
        pytest.param(NEW, running("1.10.12", "1.8.7"), WAITS, id="one-is-still-to-take-the-first"),
        pytest.param(NEW, running("1.10.12", "1.20.0"), TAKEN, id="a-large-step-that-has-begun"),
        pytest.param(
            requesting("hashicorp/consul:1.10.12"),
            running("1.8.7", "1.8.7"),
            ["do pull image hashicorp/consul:1.10.12"],
            id="the-first-step",
        ),
        pytest.param(
            requesting("registry.example.com:5000/consul:prod"),
            running("1.8.7", "1.8.7"),
            ["do pull image registry.example.com:5000/consul:prod"],
            id="a-tag-that-says-nothing",
        ),
    ],
)
def test_a_server_takes_no_version_that_others_panic_of(
    spec: NodeSpec, state: ConsulState, plan: list[str]
) -> None:
    assert plan_lines(consul.diff(spec, state)) == plan


@pytest.mark.parametrize(
    ("own", "target", "first"),
    [
        ("1.8.7", "1.11", "1.10"),
        ("1.10.12", "1.22", "1.12"),
        ("1.18.2", "1.20", None),
        ("1.20.0", "2.0", "1.22"),
        ("1.21.5", "2.0", None),
        ("1.21.5", "2.1", "2.0"),
        ("1.22.7", "2.1", None),
        ("1.22.7", "3.0", "2.1"),
        ("2.0.4", "2.3", "2.2"),
        ("2.1.0", "3.0", None),
    ],
)
def test_a_server_takes_two_versions_at_most(own: str, target: str, first: str | None) -> None:
    """https://developer.hashicorp.com/consul/docs/upgrade/instructions"""
    state = running(own, own)
    plan = plan_lines(consul.diff(requesting(f"hashicorp/consul:{target}"), state))
    if first is not None:
        assert plan[0].startswith(f"block the upgrade from Consul {own} to {target} is too large")
        assert plan[1] == f"fix upgrade every node to {first} first"
        plan = plan_lines(consul.diff(requesting(f"hashicorp/consul:{first}"), state))
    assert plan == [f"do pull image hashicorp/consul:{first or target}"]


def test_a_server_waits_until_the_others_have_taken_the_step_before() -> None:
    plan = consul.diff(requesting("hashicorp/consul:2.1"), running("2.0.4", "1.22.7", "1.21.5"))
    (line,) = plan_lines(plan)
    assert line == "wait server13 to run Consul 2.0: 2.1 is more than 2 versions ahead"


def test_a_server_that_runs_its_image_is_not_blocked_by_a_tag_of_the_owners_own() -> None:
    agent = ConsulSelf(NAME, "dc1", server=True, address=ADDRESS, version="1.20.0")
    state = running("7.0", agent=agent, members=servers("1.20.0", "1.20.0"), has_image=True)
    assert not consul.diff(requesting("hashicorp/consul:7.0"), state).blocked


def test_the_same_version_rules_hold_for_a_consul_under_systemd() -> None:
    archive = "https://releases.example.com/consul_1.20.0_linux_amd64.zip"
    spec = make_spec(consul=f"{{runtime: binary, archive: '{archive}', sha256: {'cd' * 32}}}")
    old = ConsulSelf(NAME, "dc1", server=True, address=ADDRESS, version="1.8.7")
    state = replace(HAS, agent=old, members=servers("1.8.7", "1.8.7"), has_spec_archive=False)
    assert plan_lines(consul.diff(spec, state)) == REFUSED


@pytest.mark.parametrize(
    ("image", "version"),
    [
        ("hashicorp/consul:1.21", (1, 21)),
        ("hashicorp/consul:1.20.0-rc1", (1, 20)),
        ("localhost:5000/consul", None),
        ("hashicorp/consul:1.22.0@sha256:00", (1, 22)),
        ("consul:latest", None),
    ],
)
def test_consuls_version_is_read_from_the_images_tag(
    image: str, version: tuple[int, int] | None
) -> None:
    assert consul_version.requested_version(requesting(image).consul) == version


def test_docs_name_the_step_between() -> None:
    page = (Path(__file__).parents[5] / "docs" / "upgrade.md").read_text("utf-8")
    assert f"hashicorp/consul:{consul.INTERMEDIATE_VERSION}" in page
