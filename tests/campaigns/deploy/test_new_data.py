"""A stack's data goes onto one node, unless a port or a full disk there prevents that."""

from __future__ import annotations

import re

from tests.campaigns.deploy.planned import Planned, service

PORT = "ports: [{target: 80, published: 8088, mode: host}]"
FILL = "mkdir /srv/small; mount -t tmpfs -o size=1m none /srv/small; fallocate -l 1m /srv/small/all"


def deploy(site, stack, services):
    """Return the node that the plan names for each volume, and all that was printed."""
    site.write(stack, services, "volumes: {one: {}, two: {}, three: {}}")
    said = site.laptop.must(site.command(stack))
    return dict(re.findall(r"The new \w+ (\S+) will be on (\w+)", said)), " ".join(said.split())


def keeper(source, *more):
    return service(f"volumes: ['{source}:/data']", *more)


def test_a_stack_is_on_one_node_unless_that_has_no_room(owner):
    site = Planned(owner)
    services = {"a": keeper("one", PORT), "b": keeper("two"), "c": keeper("/srv/together")}
    nodes, _ = deploy(site, "together", services)
    [home] = set(nodes.values())
    assert len(nodes) == len(owner[home].sh("docker ps -qf name=^together_").split()) == 3

    nodes, _ = deploy(site, "another", {"a": keeper("one"), "b": keeper("two")})
    [other] = set(nodes.values())
    assert other != home

    owner[home].sh(FILL)
    services |= {"d": keeper("three", PORT), "e": keeper("/srv/small/data")}
    nodes, said = deploy(site, "together", services)
    [second] = set(nodes.values())
    assert second != home
    assert "because together_a has the port 8088/tcp there." in said
    assert "because that node's disk is nearly full." in said
    site.remove_stacks()
