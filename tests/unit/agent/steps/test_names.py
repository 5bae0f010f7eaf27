"""A node is ready only once a name of the cluster has resolved on it, and then stays ready."""

from __future__ import annotations

from nodeagent.agent.steps import dns, names
from nodeagent.core import paths
from tests.unit.clusters.native import converge, cycle, ready_cluster
from tests.unit.expect import plan_lines
from tests.unit.fakes import make_spec


def test_a_lookup_that_fails_keeps_the_node_from_being_ready_and_holds_no_other_step() -> None:
    world = ready_cluster()
    machine = world.machines["worker21"]
    machine.files.remove(paths.NAME_RESOLVED)  # as a boot does
    machine.resolver.asks_dns = False
    result = cycle(machine)
    assert [each.name for each in result.results if each.state != "done"] == ["names"]
    assert result.message.startswith("waiting at names for consul.service.consul to resolve")
    machine.resolver.asks_dns = True
    assert cycle(machine).is_ready


def test_a_ready_node_stays_ready_until_names_are_set_up_differently() -> None:
    world = ready_cluster()
    machine = world.machines["worker21"]
    machine.resolver.asks_dns = False
    assert cycle(machine).is_ready
    machine.files.write(dns.RESOLV_CONF, "nameserver 10.10.0.1\n", 0o644)
    assert not any(cycle(machine).is_ready for _ in range(10))
    assert cycle(machine).message.startswith("waiting at names")
    machine.resolver.asks_dns = True
    converge(world)


def test_an_adopted_node_whose_dns_is_as_found_needs_no_name_to_resolve() -> None:
    def plan(resolved_with: str | None) -> list[str]:
        state = names.LookupState(None, resolved_with)
        return plan_lines(names.diff(make_spec(), state))

    assert plan(None) == ["done not looked up until `nodeagent adopt --options`"]
    assert plan("DOMAIN=consul") == [f"do remove {paths.NAME_RESOLVED}"], "after `adopt --back`"
