"""The servers switch encryption in phases, and trust no worker's wish, key or address."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.agent.converge.markers import PendingReload
from nodeagent.agent.features import encryption, wireguard
from nodeagent.agent.features.encryption_coordinator import ClusterTunnels, next_change
from nodeagent.core import paths
from nodeagent.machine.model import ABSENT, Entry, Unit
from nodeagent.shared.records.encryption_records import PHASES, Peer, Phase, TunnelReport, Tunnels
from nodeagent.spec.keys import Network
from tests.unit.fakes import make_spec

ADDRESSES = {"server1": "10.0.0.1", "worker1": "10.0.0.2", "worker2": "10.0.0.3"}


def new_cluster() -> ClusterTunnels:
    reports = {
        name: TunnelReport(True, public_key=address[-1] * 64) for name, address in ADDRESSES.items()
    }
    return ClusterTunnels(
        "key", ABSENT, ADDRESSES, reports, frozenset(reports), frozenset({"server1"})
    )


def reporting(cluster: ClusterTunnels, node: str, **fields: Any) -> ClusterTunnels:
    return replace(
        cluster, reports={**cluster.reports, node: replace(cluster.report(node), **fields)}
    )


def after_server(cluster: ClusterTunnels) -> ClusterTunnels:
    write = next_change(cluster, 4789)
    if write is None:
        return cluster
    return replace(
        cluster, entry=Entry(write.value, 1) if isinstance(write, UpdateRecord) else ABSENT
    )


def after_node(cluster: ClusterTunnels, node: str) -> ClusterTunnels:
    peer_count = len(cluster.record.peers) if cluster.record else 0
    return reporting(cluster, node, phase=cluster.phase, peer_count=peer_count)


def settled(cluster: ClusterTunnels) -> ClusterTunnels:
    for _ in range(10):
        for node in cluster.alive:
            cluster = after_node(after_server(cluster), node)
    return cluster


@pytest.mark.parametrize("seed", range(20))
def test_no_node_sends_what_another_drops_however_often_the_owner_decides_again(seed: int) -> None:
    chance, cluster = random.Random(seed), new_cluster()
    for _ in range(300):
        if chance.random() < 0.05:
            cluster = reporting(cluster, "server1", is_wanted=cluster.goal == "off")
        actor = chance.choice([None, *ADDRESSES])
        cluster = after_node(cluster, actor) if actor else after_server(cluster)
        phases = [PHASES.index(report.phase) for report in cluster.reports.values()]
        assert max(phases) - min(phases) <= 1
    assert {report.phase for report in settled(cluster).reports.values()} == {cluster.goal}


def test_nothing_is_switched_without_a_handshake_unless_that_node_is_down() -> None:
    cluster = settled(reporting(new_cluster(), "worker1", silent_peers=("worker2",)))
    assert cluster.phase == "connecting"
    said = "worker1 and worker2 have no WireGuard handshake on UDP port 8310"
    assert cluster.obstacle()[0] == said
    assert settled(replace(cluster, alive=cluster.alive - {"worker2"})).phase == "on"


def test_nothing_is_switched_until_the_probes_pass() -> None:
    cluster = reporting(new_cluster(), "worker1", unheard_peers=("worker2",))
    assert settled(cluster).phase == "connecting"


def test_a_worker_can_neither_turn_it_off_nor_take_the_key_or_address_of_another() -> None:
    cluster = settled(new_cluster())
    assert settled(reporting(cluster, "worker1", is_wanted=False)).phase == "on"
    with_its_key = reporting(cluster, "worker1", public_key="3" * 64)
    with_its_address = replace(cluster, addresses={**ADDRESSES, "worker1": "10.0.0.3"})
    with_more_lines = reporting(
        cluster, "worker1", public_key="2" * 64 + "\nAllowedIPs = 0.0.0.0/0"
    )
    for lie in (with_its_key, with_its_address, with_more_lines):
        record = settled(lie).record
        assert record.peers.keys() == {"server1", "worker2"}


def test_a_peer_is_silent_once_wireguard_has_dropped_its_session() -> None:
    peers = {name: Peer(address, address[-1] * 64) for name, address in ADDRESSES.items()}
    text = wireguard.peers_file(peers)
    keys = [line.split()[-1] for line in text.splitlines() if line.startswith("PublicKey")]
    printed = f"{keys[0]}\t900\n{keys[1]}\t700\n{keys[2]}\t0\n"
    assert wireguard.silent_peers(text, printed, now=1000) == ["worker1", "worker2"]


@pytest.mark.parametrize(("alive", "is_done"), [({"server1"}, True), (set(ADDRESSES), False)])
def test_a_new_server_waits_for_a_handshake_only_if_another_node_is_alive(
    alive: set[str], is_done: bool
) -> None:
    cluster = replace(settled(new_cluster()), alive=frozenset(alive))
    assert may_join("server1", cluster, silent_peers=("worker1", "worker2")) == is_done


def test_a_new_node_waits_for_a_probe_only_if_a_server_will_send_one() -> None:
    older = settled(new_cluster())
    assert may_join("worker1", older)
    cluster = settled(reporting(older, "server1", sends_probes=True))
    assert not may_join("worker1", cluster)
    assert may_join("worker1", cluster, heard=frozenset({"10.0.0.1"}))
    assert may_join("server1", settled(reporting(cluster, "server1", awaits_probe=True)))


@pytest.mark.parametrize(
    ("role", "phase", "fields", "waits"),
    [
        pytest.param("worker", None, {}, True, id="a-worker-before-the-record"),
        pytest.param("worker", "connecting", {}, True, id="a-worker-while-connecting"),
        pytest.param("server", "connecting", {}, True, id="a-further-server"),
        pytest.param("server", None, {}, False, id="the-first-server"),
        pytest.param("server", "connecting", {"vxlan_port": 4789}, False, id="the-manager"),
        pytest.param("worker", "connecting", {"is_new": False}, False, id="a-running-node"),
        pytest.param("worker", "connecting", {"address": "10.0.0.2"}, False, id="a-private-one"),
        pytest.param("worker", "sending", {}, False, id="the-tunnel-is-in-use"),
    ],
)
def test_a_new_node_on_a_public_address_joins_only_through_the_tunnel(
    role: str, phase: Phase | None, fields: dict[str, Any], waits: bool
) -> None:
    spec = replace(make_spec(role=role), network=Network(encryption="wireguard"))
    state = encryption.EncryptionState("node", {}, {}, address="192.0.2.2", is_new=True)
    record = Tunnels(phase, 4789, 0, {}) if phase else None
    assert encryption.would_join_unencrypted(spec, replace(state, **fields), record) == waits


def may_join(node: str, cluster: ClusterTunnels, **fields: Any) -> bool:
    unit, pending = Unit("loaded", "active"), PendingReload(paths.WIREGUARD_PENDING)
    kernel = replace(encryption.TunnelState(unit, (), pending, True, ()), **fields)
    state = encryption.EncryptionState(
        node, {}, {}, cluster=cluster if node in cluster.servers else None
    )
    assert cluster.record is not None
    return encryption.wait_before_joining(state, kernel, cluster.record).is_done
