"""When a node gets a rehearsal's rules. The campaign `restore` tests them on a real kernel."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.features import isolation, ports
from nodeagent.core import paths
from nodeagent.machine.model import Unit
from nodeagent.spec.keys import Ports
from tests.unit.clusters.native import converge, ready_cluster


@pytest.mark.parametrize("is_isolated", [True, False])
def test_the_rules_list_the_nodes_and_the_engine_needs_them(is_isolated: bool) -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    worker.spec = replace(
        worker.spec, rehearsal=True, rehearsal_isolation=is_isolated, ports=Ports(cluster="open")
    )
    worker.systemd.units[paths.PORTS_UNIT] = Unit("loaded", "inactive", "", "disabled")
    worker.files.write(paths.NFT, "", 0o755)
    converge(world)
    nodes = "ip daddr { 10.10.0.11, 10.10.0.12, 10.10.0.13, 10.10.0.21 } accept"
    assert (nodes in (worker.files.read(ports.RULES) or "")) == is_isolated
    drop_in = worker.files.read(paths.ENGINE_DROP_IN.with_name("nodeagent-ports.conf")) or ""
    assert drop_in.endswith(isolation.ENGINE_CONDITION) == is_isolated
