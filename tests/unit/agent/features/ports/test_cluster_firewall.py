"""Whom closed ports let in. The lab tries the rules on a real kernel."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from nodeagent.agent.features import ports
from nodeagent.agent.features.ports import PortKnocker
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.laptop import user_data
from nodeagent.machine.model import Entry, Unit
from nodeagent.machine.network.firewall_knock import payload
from nodeagent.shared.records.backup_records import FormerNode, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Agent, Cluster, Ports, Restore
from nodeagent.spec.spec import Role
from tests.lab.rig.host import Waiting, wait_until
from tests.unit.clusters.native import converge, ready_cluster
from tests.unit.fakes import PKI, Machine, World, make_spec

CLOSED = Ports(cluster="closed")
ALL = {"10.10.0.11", "10.10.0.12", "10.10.0.13", "10.10.0.21"}


def closing(machine: Machine) -> Machine:
    machine.spec = replace(machine.spec, ports=CLOSED)
    machine.systemd.units[paths.PORTS_UNIT] = Unit("loaded", "inactive", "", "disabled")
    machine.files.write(paths.NFT, "", 0o755)
    return machine


def stop_consul(machine: Machine) -> None:
    machine.files.write(paths.CONSUL_NO_RESTART_DROP_IN, "", 0o644)
    machine.end_consul()
    assert not machine.consul_is_up


def knocked_at(machine: Machine) -> set[str]:
    knocks = PortKnocker(machine.host)
    knocks.update_targets(machine.spec)
    try:
        return wait_until(lambda: set(machine.network.knocked_at) or Waiting("none"), 10, "a knock")
    finally:
        knocks.update_targets(replace(machine.spec, ports=Ports()))


def test_an_upgrade_closes_nothing() -> None:
    worker = ready_cluster().machines["worker21"]
    assert ports.observe(worker.spec, worker.host) is None


def test_vxlan_to_another_address_is_dropped_before_any_member_is_admitted() -> None:
    worker = closing(ready_cluster().machines["worker21"])
    plan = ports.diff(worker.spec, ports.observe(worker.spec, worker.host))
    for change in plan.changes:
        change.apply(worker.host)
    rules = worker.files.read(ports.RULES) or ""
    assert rules.index("udp dport 4789 ip daddr != 10.10.0.21 drop") < rules.index("ip saddr {")


def test_all_members_pass_also_one_whose_consul_is_down_and_while_this_ones_is() -> None:
    world = ready_cluster()
    worker = closing(world.machines["worker21"])
    stop_consul(world.machines["server13"])
    converge(world, worker)
    assert ports.recorded_members(worker.host) == ALL
    assert "chain published" not in (worker.files.read(ports.RULES) or "")
    assert worker.files.is_private(ports.RULES)
    stop_consul(worker)
    assert ports.diff(worker.spec, ports.observe(worker.spec, worker.host)).is_done
    assert knocked_at(worker) == ALL


def test_a_node_that_runs_closes_nothing_before_it_knows_the_others() -> None:
    worker = closing(ready_cluster().machines["worker21"])
    stop_consul(worker)
    with pytest.raises(HostError, match="Consul has no leader"):
        ports.observe(worker.spec, worker.host)


def test_a_new_node_begins_with_the_servers_and_forgets_one_that_is_no_member() -> None:
    world = ready_cluster()
    new = closing(world.machine(make_spec("worker", join="[10.10.0.11, 10.10.0.99]"), "10.10.0.22"))
    members = ports.observe_senders(new.spec, new.host).members
    assert members == {"10.10.0.11", "10.10.0.22", "10.10.0.99"}
    converge(world, *world.machines.values())
    assert ports.recorded_members(new.host) == {*ALL, "10.10.0.22"}


def test_servers_are_knocked_at_by_their_names() -> None:
    new = closing(World().machine(make_spec("worker", join="[servers.example.com]"), "10.10.0.22"))
    new.resolver.names["servers.example.com"] = ("10.10.0.11",)
    assert knocked_at(new) == {"10.10.0.11"}


def test_a_restored_server_knocks_at_the_workers_that_it_looks_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = closing(ready_cluster().machines["server11"])
    server.spec = replace(server.spec, restore=Restore(sha256="a" * 64))
    former = FormerNode(name="worker9", address="10.10.0.29", is_server=False, consul_id="id")
    record = json_records.dump(
        RestoreRecord("a" * 64, 0, 0, "server11", "10.10.0.11", False, (former,))
    )
    entries = {KvKeys(server.spec.key_prefix).restored: Entry(record, 1)}
    monkeypatch.setattr(server.consul, "get", lambda _key: entries)
    assert "10.10.0.29" in knocked_at(server)


def test_a_knock_is_good_for_one_node_and_one_key() -> None:
    """The value must stay, or nodes of two releases would not let each other in."""
    assert payload("key", "192.0.2.1").hex() == "37c07954b7665512d8e73caabe4dff1b"
    assert len({payload(key, at) for key in "ab" for at in ("192.0.2.1", "192.0.2.2")}) == 4


@pytest.mark.parametrize("role", ["server", "worker"])
def test_user_data_knocks_with_the_gossip_key_which_only_root_reads(role: Role) -> None:
    keys = cluster_secrets.new(PKI, 0)
    cluster = replace(make_spec(), ports=CLOSED, agent=Agent(sha256="a" * 64))
    text = user_data.secrets_text(cluster, role, keys, PKI, 0)
    script = user_data.staged_files(cluster, role, text)[-1]
    assert f"\n{cluster_secrets.derive_keys(keys, PKI).gossip[0].reveal()}\n" in script.text
    assert script.mode == 0o700
    assert "firewall_knock" not in user_data.render(replace(cluster, ports=Ports()), role, text)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"security": "off"}, "needs security"),
        ({"join": ["provider=aws tag_key=a"]}, "add a server's address or DNS name"),
        ({"ports": {"cluster": "close"}}, "did you mean closed"),
    ],
)
def test_each_mistake_has_its_message(keys: dict[str, object], message: str) -> None:
    usual = {"cluster": "demo", "servers": 1, "address": "eth0", "ports": {"cluster": "closed"}}
    with pytest.raises(SpecError, match=message):
        spec.parse(json.dumps(usual | keys), "cluster.yaml", Cluster)
