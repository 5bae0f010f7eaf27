"""The first finding of `diagnose` is the cause, on machines that are really broken."""

from __future__ import annotations

import pytest

from tests.campaigns.diagnose_nodes.nodes import Nodes
from tests.lab.faults.fault_table import FAULTS, IN_THE_GATE, assert_named_and_repair
from tests.lab.faults.named import Fault
from tests.lab.rig.host import wait_until


@pytest.mark.parametrize(
    "fault",
    [fault for fault in FAULTS if fault.name not in IN_THE_GATE],
    ids=lambda fault: fault.name,
)
def test_the_first_finding_is_the_cause(nodes: Nodes, fault: Fault) -> None:
    machine = nodes.healthy(fault.on)
    assert_named_and_repair(machine, fault)
    if fault.on == "worker":  # one that has joined again is listed twice for a while
        server, _ = nodes.all("pair")
        wait_until(lambda: len(server.sh("docker node ls -q").split()) == 2, 180, "two entries")
    nodes.leave_healthy(machine)
