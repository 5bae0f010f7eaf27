"""Lost FDB entries of overlay networks come back, under a connection that lasts."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Iterator

import pytest

from nodeagent.agent.features.overlay_fdb import REPAIR_FDB
from nodeagent.core import paths
from nodeagent.core.quantities import version_numbers
from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.overlay_fdb import MAX_WAIT_S, Pair, connect, endpoint, inspect, start_in

pytestmark = pytest.mark.in_order

ADDRESSES = {"server1": "10.10.7.11", "worker1": "10.10.7.21"}


@pytest.fixture(scope="module")
def pair(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with owners_machines.site(lab, tmp_path_factory.mktemp("owner")) as site:
        site.begin(ADDRESSES)
        server, worker = site["server1"], site["worker1"]
        server.sh("docker swarm update --dispatcher-heartbeat 2m")  # tasks outlive a short failure
        yield connect(server, worker)


def test_a_process_runs_only_with_an_engine_that_loses_entries(pair: Pair) -> None:
    assert pair.is_repair_running() == pair.is_needed
    assert (REPAIR_FDB.purpose in pair.server.journal(paths.AGENT_UNIT)) == pair.is_needed
    pair.ensure_repair_runs()
    pid = pair.server.sh(f"systemctl show -P MainPID {REPAIR_FDB.unit}")
    assert f"pid={pid}," not in pair.server.sh("ss --listening --tcp --udp --unix --processes")
    assert "the FDB entry" not in pair.server.journal(REPAIR_FDB.unit), "nothing was lost"


def test_entries_that_were_deleted_are_back_within_seconds(pair: Pair) -> None:
    pair.ensure_repair_runs()
    entries, neighbours = pair.entries(), pair.inside("ip neighbour show nud permanent")
    assert len(entries) == 3, "the worker's db, web and load balancer"
    began = time.time()
    for mac in entries:
        pair.delete(mac)
    assert pair.longest_wait_s(began) < MAX_WAIT_S
    assert pair.entries() == entries
    assert pair.inside("ip neighbour show nud permanent") == neighbours


def test_an_entry_that_names_the_wrong_node_is_replaced(pair: Pair) -> None:
    """That is what an entry of ours is, once its address has moved and the Engine has found it."""
    pair.ensure_repair_runs()
    entries = pair.entries()
    pair.delete(pair.db_mac)
    pair.wait_entries(entries)
    pair.inside(f"bridge fdb replace {pair.db_mac} dev vxlan0 dst 10.10.7.99 self permanent")
    pair.wait_entries(entries)


def test_a_restored_entry_goes_with_its_task(pair: Pair) -> None:
    pair.ensure_repair_runs()
    entries = pair.entries()
    where = "--constraint node.hostname==worker1 --network shop_inner --endpoint-mode dnsrr"
    how = "--no-resolve-image --stop-signal SIGKILL"
    service = f"docker service create --name shop_more {where} {how} {cluster.BOX_IMAGE} sleep 999"
    pair.server.sh(service, timeout_s=60)
    mac = endpoint(pair.worker, "more")["MacAddress"]
    with_more = {**entries, mac: pair.worker.address}
    pair.wait_entries(with_more)
    pair.delete(mac)
    pair.wait_entries(with_more)
    pair.server.sh("docker service rm shop_more")
    pair.wait_entries(entries, 30)
    assert mac not in pair.inside("ip neighbour show nud permanent")


def test_a_restored_entry_that_the_engine_leaves_is_removed(pair: Pair) -> None:
    pair.ensure_repair_runs()
    entries = pair.entries()
    web = endpoint(pair.worker, "web")
    mac, neighbour = web["MacAddress"], f"{web['IPAddress']} dev vxlan0"
    pair.delete(mac)
    pair.wait_entries(entries)
    pair.inside(f"ip neighbour del {neighbour}")
    try:
        pair.wait_entries({other: node for other, node in entries.items() if other != mac})
    finally:
        pair.inside(f"ip neighbour add {neighbour} lladdr {mac} nud permanent")
    pair.wait_entries(entries)


def test_connections_resume_soon_when_a_node_fails_and_returns(pair: Pair) -> None:
    """Its packets are here before the Engine hears of it, so the kernel learns the entry first."""
    pair.ensure_repair_runs()
    entries = pair.entries()
    web = endpoint(pair.server, "web")["IPAddress"]
    start_in(pair.worker, "db", "talk", "ping", "-q", "-i", "0.02", web)
    pair.server.sh("touch /run/rest; sleep 1")  # or TCP's own pauses would be measured
    # Its Engine stands still. One that gives the server up, too, leaves no FDB entries.
    pair.worker.sh("systemctl kill --kill-whom=main -s STOP docker")
    pair.worker.cut()
    try:
        pair.wait_entries({}, 60)
    finally:
        pair.worker.heal()
        pair.worker.sh("sleep 1; systemctl kill --kill-whom=main -s CONT docker")

    def is_back() -> bool | Waiting:
        neighbours = pair.inside("ip neighbour show nud permanent")
        return len(neighbours.splitlines()) == len(entries) or Waiting(neighbours)

    returned = time.monotonic()
    wait_until(is_back, 120, "the Engine to hear of the worker")
    print(f"the Engine has heard of its return after {time.monotonic() - returned:.1f} s")
    pair.worker.sh("sleep 1; systemctl stop talk")
    if pair.is_needed:
        assert "could not add fdb entry" in pair.server.journal(paths.ENGINE_UNIT)
    for mac in pair.entries(is_permanent=False):  # as the kernel does after 5 quiet minutes
        pair.delete(mac)
    began = time.time()
    pair.server.sh("rm /run/rest")
    assert pair.longest_wait_s(began) < MAX_WAIT_S
    assert pair.entries() == entries


def test_on_a_paused_node_an_entry_stays_lost_and_the_client_waits(pair: Pair) -> None:
    pair.ensure_repair_runs()
    entries = pair.entries()
    pair.server.sh("nodeagent pause", timeout_s=130)
    try:
        began = time.time()
        pair.server.sh("touch /run/rest; sleep 1")  # an answer under way would teach the kernel
        pair.delete(pair.db_mac)
        pair.server.sh("rm /run/rest")
        assert pair.longest_wait_s(began) > 8
        assert not pair.is_repair_running()
    finally:
        pair.server.sh("nodeagent resume")
    pair.ensure_repair_runs()
    pair.wait_entries(entries)


def test_diagnose_names_the_command_that_restores_forgotten_names(pair: Pair) -> None:
    """The Engine forgets them too seldom for a test: its debugging port takes the entry away.

    This is the last test, for it replaces `db`.
    """
    server, worker = pair.server, pair.worker
    if not (29,) <= version_numbers(server.sh("docker version -f '{{.Server.Version}}'")) < (29, 8):
        pytest.skip("NODEAGENT_LAB_DOCKERD names no Engine from 29.0 to 29.7")
    db = endpoint(worker, "db")
    look_up = f"docker exec {inspect(server, 'web')['Id']} nslookup -type=a shop_db."
    diagnose = ("nodeagent", "diagnose", "--only", "swarm.names")
    server.run(*diagnose)
    options = worker.read("/etc/docker/daemon.json")
    entry = f"tname=endpoint_table&nid={db['NetworkID']}&key={db['EndpointID']}"
    worker.sh("systemctl stop nodeagent")
    with_port = {**json.loads(options), "network-diagnostic-port": 2000}
    worker.write("/etc/docker/daemon.json", json.dumps(with_port))
    worker.sh("systemctl reload docker; sleep 2")
    worker.sh(f"curl -sSf 'http://127.0.0.1:2000/deleteentry?{entry}'")
    worker.write("/etc/docker/daemon.json", options)
    worker.sh("systemctl reload docker; systemctl start nodeagent")
    cluster.wait_ready([worker])
    assert db["IPAddress"] not in server.sh(look_up, check=False)

    fix = "docker service update --force shop_db"
    backups.wait_said(server, shlex.join(diagnose), fix)
    server.sh(fix, timeout_s=120)
    backups.wait_stack((server, pair.worker), "worker1")
    assert endpoint(pair.worker, "db")["IPAddress"] in server.sh(look_up)
    server.run(*diagnose)
