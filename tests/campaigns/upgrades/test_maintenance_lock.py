"""The maintenance lock on real machines: with agents of the last release, and then of this one."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from tests.campaigns.recover.conftest import Owner, new_owner
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig import releases
from tests.lab.scenarios import backups

pytestmark = pytest.mark.in_order

DRAIN = "request this node's drain"


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with new_owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.use(releases.of(releases.LAST))
        made.create(1)
        made.use(cluster.release())
        yield made


def availability(owner: Owner, name: str) -> str:
    return cluster.swarm_nodes(owner["server1"])[name]["Availability"]


def test_a_push_restarts_the_engines_of_earlier_agents_under_its_lock(owner: Owner):
    before = [engine_pid(machine) for machine in owner.all]
    owner.laptop.must("echo 'engine: {log: {max_size: 7m}}' >>demo/cluster.yaml")
    owner.laptop.must("nodeagent push demo")
    for machine, pid in zip(owner.all, before, strict=True):
        assert engine_pid(machine) != pid
        assert "7m" in machine.read(str(paths.DAEMON_JSON))


def test_a_closed_pipe_interrupts_a_reboot(owner: Owner):
    said = owner.laptop.type("set -o pipefail; nodeagent reboot demo worker1 --yes | head -2")
    assert said.endswith("To continue, run: nodeagent reboot demo worker1 --yes\nexit 130")
    assert availability(owner, "worker1") == "Active"
    owner.laptop.must("nodeagent reboot demo worker1 --yes")


@pytest.mark.parametrize("agents", ["earlier", "current"])
def test_an_agent_waits_while_a_reboot_has_left_another_node_out(owner: Owner, agents: str):
    laptop, server, worker = owner.laptop, owner["server1"], owner["worker1"]
    if agents == "current":
        laptop.must("nodeagent push demo --upgrade")
    assert "keeps the maintenance lock" in laptop.type("nodeagent reboot demo server1 --timeout 1")
    cluster.wait_ready(owner.all)  # the lock has outlasted the reboot of the only server
    assert "server1 is out of service for `reboot`" in laptop.must("nodeagent status demo")
    pid = engine_pid(worker)
    drains_before = worker.sh("journalctl -u nodeagent").count(DRAIN)
    cluster.edit_spec(
        worker, engine={"log": {"max_size": f"{len(agents)}{agents == 'current':d}m"}}
    )
    cluster.wait_state(worker, "waiting", "the maintenance lock")
    assert engine_pid(worker) == pid

    boot_id = server.read(str(paths.BOOT_ID))
    laptop.must("nodeagent reboot demo server1")
    assert server.read(str(paths.BOOT_ID)) == boot_id
    cluster.wait_ready(owner.all)
    assert engine_pid(worker) != pid
    drains = worker.sh("journalctl -u nodeagent").count(DRAIN)
    assert drains > drains_before
    backups.wait_stack(owner.all, "worker1")
    assert availability(owner, "worker1") == "Active"
