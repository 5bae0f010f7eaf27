"""Who can reach a published port. The filter is read from the rules that the agent writes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.features.ports import published_port_rules
from nodeagent.core.errors import SpecError
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.stack import translate
from nodeagent.shared.port_filter import LOOPBACK_LABEL, PortFilter, loopback_ports, parse_ports
from nodeagent.spec.keys import Ports
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm, refusal

SHOP = """
services:
  web: {image: 'shop:1', ports: ['80:80', '8080:81']}
  db: {image: 'db:1', ports: ['15432:5432']}
"""
ON_LOOPBACK = f"""
services:
  db: {{image: 'db:1', ports: ['80:5432'], deploy: {{labels: [{LOOPBACK_LABEL}=80/tcp]}}}}
"""


def filtered(*public, networks=()) -> SimulatedSwarm:
    swarm = SimulatedSwarm()
    rules = published_port_rules(Ports(public=public, networks=networks), "eth0", ["10.0.0.1"], ())
    swarm.port_filter = PortFilter.parse(rules)
    return swarm


def test_the_plan_says_who_can_reach_each_port_and_how_to_open_it():
    swarm = filtered("80", "8000-8100/udp", networks=("192.0.2.0/24",))
    closed = "is open only to the cluster and ports.networks. To make it public: nodeagent push"
    assert list(map(str, swarm.plan(SHOP).port_notices)) == [
        "Port 80 of shop_web is open to everyone.",
        f"Port 8080 of shop_web {closed} demo --public 8080",
        f"Port 15432 of shop_db {closed} demo --public 15432",
    ]


def test_without_the_filter_a_database_is_not_newly_opened():
    swarm = SimulatedSwarm()
    assert refusal(swarm, SHOP).endswith("nodeagent push demo --public 80 --public 8080")
    swarm.put_with_dockers_client(SHOP)
    swarm.deploy(SHOP.replace("db:1", "db:2"))


def test_a_database_that_its_owner_has_listed_is_public():
    assert "Port 15432 of shop_db is open to everyone." in filtered("15432").plan(SHOP).port_notices


def test_a_port_on_loopback_needs_a_filter_that_keeps_it_there():
    old_agent = filtered("443")
    old_agent.port_filter = replace(old_agent.port_filter, loopback=None)
    assert "do not filter ports" in refusal(SimulatedSwarm(), ON_LOOPBACK)
    assert "--upgrade" in refusal(old_agent, ON_LOOPBACK)
    assert "is in ports.public" in refusal(filtered("80"), ON_LOOPBACK)
    [notice] = filtered("443").plan(ON_LOOPBACK).port_notices
    assert notice == "Port 80 of shop_db is open only on 127.0.0.1 of the nodes."


def translated(tmp_path, keys, *, has_filter=True):
    file = tmp_path / "compose.yaml"
    file.write_text(
        f"services: {{db: {{image: db, {keys}}}}}\nnetworks: {{in: {{internal: true}}}}"
    )
    project = replace(read_project([file], {}, name="shop"), has_port_filter=has_filter)
    return [each.service for each in translate(project).services]


def test_the_ports_that_a_file_binds_to_loopback_are_listed_for_the_nodes(tmp_path):
    ports = "ports: ['127.0.0.1:5432:5432', '127.0.0.1:69:69/udp', '80:80']"
    assert loopback_ports(translated(tmp_path, ports)) == ("5432/tcp", "69/udp")
    with pytest.raises(SpecError, match=r"only in a cluster with ports\.public"):
        translated(tmp_path, ports, has_filter=False)


@pytest.mark.parametrize(
    "keys",
    [
        "ports: ['127.0.0.1::5432']",
        "ports: ['10.0.0.1:5432:5432']",
        "ports: ['127.0.0.1:5432:5432'], networks: [in]",
    ],
)
def test_other_bound_ports_are_still_refused(tmp_path, keys):
    with pytest.raises(SpecError, match="cannot bind a port"):
        translated(tmp_path, keys)


def test_loopback_ports_are_dropped_before_anybody_is_trusted_even_without_the_filter():
    rules = published_port_rules(Ports(), "eth0", ["10.0.0.1"], (), ["5432/tcp"])
    assert "chain published {\n    meta l4proto tcp ct original proto-dst 5432 drop\n" in rules
    assert PortFilter.parse(rules).loopback == ("5432/tcp",)


def test_only_ports_are_taken_from_a_label():
    assert parse_ports("80/tcp; flush ruleset\n0/tcp 69999/tcp 53/udp") == ("53/udp", "80/tcp")
