"""Where Consul reaches the provider's metadata service."""

from __future__ import annotations

import configparser
from pathlib import Path

import pytest

from nodeagent.agent.converge.changes import DaemonReload
from nodeagent.agent.steps import consul_config
from nodeagent.agent.steps.consul_config import DROP_IN, MetadataAccessState
from nodeagent.agent.steps.dns import RESOLV_CONF
from nodeagent.core import paths
from nodeagent.core.port_numbers import METADATA_ADDRESSES
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import plan_lines
from tests.unit.fakes import Machine, World, make_spec

UNIT = Path(__file__).parents[5] / "systemd" / "nodeagent-consul.service"
ALLOW = [
    "do write /run/nodeagent/consul-drop-in-unread",
    "do write /etc/systemd/system/nodeagent-consul.service.d/nodeagent.conf",
]


def machine(spec: NodeSpec, resolv_conf: str = "nameserver 1.1.1.1\n") -> Machine:
    made = World().machine(spec, "10.10.0.11")
    made.files.write(RESOLV_CONF, resolv_conf, 0o644)
    return made


def joining(entry: str) -> NodeSpec:
    return make_spec(join=f"['{entry}']")


def test_consuls_unit_denies_the_metadata_addresses() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.read_string(UNIT.read_text("utf-8").replace("\\\n", " "))
    denied = unit["Service"]["IPAddressDeny"].split()
    assert tuple(each for each in denied if ":" not in each) == METADATA_ADDRESSES


@pytest.mark.parametrize(
    ("spec", "resolv_conf", "is_allowed"),
    [
        pytest.param(make_spec(), "", False, id="addresses"),
        pytest.param(joining("provider=digitalocean tag_name=x api_token=y"), "", False, id="do"),
        pytest.param(joining("provider=aws tag_key=a tag_value=b"), "", True, id="aws"),
        pytest.param(joining('provider="gce" tag_value=b'), "", True, id="google"),
        pytest.param(joining("provider=scaleway aws=gce"), "", False, id="another-provider"),
        pytest.param(joining("provider= "), "", False, id="nobody"),
        pytest.param(make_spec(), "nameserver 169.254.169.254\n", True, id="names"),
        pytest.param(make_spec(), "#nameserver 169.254.169.254\n", False, id="no-names"),
    ],
)
def test_a_consul_that_needs_metadata_gets_access(
    spec: NodeSpec, resolv_conf: str, is_allowed: bool
) -> None:
    state = consul_config.observe_metadata_access(machine(spec, resolv_conf).host)
    plan = consul_config.update_drop_in(spec, state)
    assert (plan is not None and plan_lines(plan)) == (ALLOW if is_allowed else False)


def test_a_consul_that_no_longer_needs_metadata_loses_access() -> None:
    plan = consul_config.update_drop_in(make_spec(), MetadataAccessState(drop_in=DROP_IN))
    assert plan_lines(plan) == [ALLOW[0], ALLOW[1].replace("write", "remove")]


@pytest.mark.parametrize("kill_after", range(5))
def test_systemd_has_read_the_drop_in_whenever_the_agent_is_killed(kill_after: int) -> None:
    """Its first life makes so many changes."""
    spec = joining("provider=aws tag_key=a tag_value=b")
    node = machine(spec)
    read_by_systemd = None
    made_changes = 0
    is_killed = False
    while plan := consul_config.update_drop_in(
        spec, consul_config.observe_metadata_access(node.host)
    ):
        for each in plan.changes:
            if made_changes == kill_after and not is_killed:
                is_killed = True
                break
            each.apply(node.host)
            made_changes += 1
            if isinstance(each, DaemonReload):
                read_by_systemd = node.files.read(paths.CONSUL_DROP_IN)
    assert read_by_systemd == DROP_IN
