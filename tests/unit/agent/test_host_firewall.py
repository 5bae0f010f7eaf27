"""Where ufw is on, the cluster's machines are let through, unless its owner has seen to that."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.agent import host_firewall
from nodeagent.core import paths
from nodeagent.machine.model import Interface
from nodeagent.machine.protocols import Host
from tests.unit.fakes import Machine, World, make_spec

ON = "# /etc/ufw/ufw.conf\nENABLED=yes\nLOGLEVEL=low\n"
# As the provider's Docker image has it (digitalocean/droplet-1-clicks).
DOCKER_IMAGE = """\
*filter
### tuple ### limit tcp 22 0.0.0.0/0 any 0.0.0.0/0 in
### tuple ### allow tcp 2375 0.0.0.0/0 any 0.0.0.0/0 in
### tuple ### allow tcp 2376 0.0.0.0/0 any 0.0.0.0/0 in
COMMIT
"""
OWNERS = "### tuple ### allow tcp 2377,7946,8300,8301 0.0.0.0/0 any 10.10.0.0/16 in\n"
RULES = [
    "ufw allow proto tcp from 10.10.0.0/16 to any port 2376,2377,4000,7946,8300,8301,8310",
    "ufw allow proto udp from 10.10.0.0/16 to any port 4789,7946,8301,8310",
    "ufw allow proto esp from 10.10.0.0/16",
    "ufw allow to 169.254.53.53 port 53",
]


def a_machine(switch: str = ON, rules: str = DOCKER_IMAGE) -> Machine:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.write(host_firewall.UFW_CONF, switch, 0o644)
    machine.files.write(host_firewall.UFW_USER_RULES, rules, 0o640)
    return machine


def opened(host: Host) -> list[str]:
    changes = host_firewall.changes_to_open(make_spec(), host)
    for change in changes:
        change.apply(host)
    return [str(change) for change in changes if "ufw " in str(change)]


def test_the_clusters_network_is_let_through_and_kept_out_again() -> None:
    machine = a_machine()
    assert opened(machine.host) == RULES
    assert [" ".join(each) for each in machine.systemd.executed] == RULES
    assert opened(machine.host) == RULES, "a run that was killed is made up for"
    closings = [str(change) for change in host_firewall.changes_to_close(machine.host)]
    assert closings == [rule.replace("ufw ", "ufw delete ") for rule in RULES]


def test_rules_for_the_swarm_alone_leave_consuls_ports_to_be_opened() -> None:
    machine = a_machine(rules=OWNERS.replace(",8300,8301", ""))
    assert opened(machine.host) == RULES


@pytest.mark.parametrize(
    ("switch", "rules", "is_node"),
    [
        pytest.param("ENABLED=no\n", DOCKER_IMAGE, False, id="off"),
        pytest.param(ON, DOCKER_IMAGE + OWNERS, False, id="its-owner-has-seen-to-it"),
        pytest.param(ON, DOCKER_IMAGE, True, id="a-node-that-works"),
    ],
)
def test_a_firewall_that_needs_no_rule_is_left_alone(
    switch: str, rules: str, is_node: bool
) -> None:
    machine = a_machine(switch, rules)
    if is_node:
        machine.files.write(paths.IDENTITY, "{}", 0o600)
    assert opened(machine.host) == []
    assert host_firewall.changes_to_close(machine.host) == []


@pytest.mark.parametrize(
    ("own", "keys", "sources"),
    [
        pytest.param("10.0.0.2/32", {"join": "[10.0.0.2]"}, ["10.0.0.0/8"], id="no-subnet"),
        pytest.param("10.0.1.2/24", {"join": "[10.0.2.2]"}, ["10.0.0.0/8"], id="another-subnet"),
        pytest.param(
            "10.0.1.2/24",
            {"join": "[10.0.1.2]", "address": "10.0.0.0/16"},
            ["10.0.0.0/16"],
            id="the-specs-network",
        ),
        pytest.param(
            "192.0.2.1/32",
            {"join": "[192.0.2.1, 203.0.113.3]"},
            ["203.0.113.3/32"],
            id="public-and-open",
        ),
        pytest.param(
            "192.0.2.1/32",
            {"join": "[192.0.2.1]", "ports": "{cluster: closed}"},
            ["0.0.0.0/0"],
            id="public-and-closed-by-nftables",
        ),
    ],
)
def test_nodes_outside_its_subnet_are_let_through(
    own: str, keys: dict[str, Any], sources: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = a_machine()
    monkeypatch.setattr(machine.network, "interfaces", lambda: (Interface("eth0", own),))
    changes = host_firewall.changes_to_open(make_spec(**{"address": "eth0", **keys}), machine.host)
    for protocol in ("tcp", "udp", "esp"):
        assert [str(each).split()[5] for each in changes if protocol in str(each)] == sources


def test_a_ufw_that_fails_keeps_no_node_from_starting(caplog: pytest.LogCaptureFixture) -> None:
    machine = a_machine()
    machine.systemd.failing_commands["ufw"] = "ERROR: problem running"
    assert opened(machine.host) == RULES
    assert "problem running" in caplog.text
