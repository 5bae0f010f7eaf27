"""The step `ports`: what is there in, plan out. The lab tries the rules on a real kernel."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import run_cycle, undo_steps
from nodeagent.agent.features import ports
from nodeagent.core import paths
from nodeagent.core.errors import SpecError
from nodeagent.machine.model import Op, Unit
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster, Ports
from tests.unit.clusters.native import converge, cycle, ready_cluster
from tests.unit.fakes import Machine


def worker_with(section: Ports) -> Machine:
    worker = ready_cluster().machines["worker21"]
    worker.spec = replace(worker.spec, ports=section)
    worker.systemd.units[paths.PORTS_UNIT] = Unit("loaded", "inactive", "", "disabled")
    return worker


def test_without_nft_no_task_comes_to_the_node() -> None:
    results = {result.name: result for result in cycle(worker_with(Ports(public=()))).results}
    assert (results["ports"].fix, results["swarm"].state) == ("apt-get install nftables", "held")


@pytest.mark.parametrize("trigger", ["spec", "reset"])
def test_the_nodes_are_known_while_consul_is_away_and_all_is_reverted(trigger: str) -> None:
    worker = worker_with(Ports(public=("80",)))
    worker.files.write(paths.NFT, "", 0o755)
    before = set(worker.files.texts)
    converge(worker.world, worker)
    rules = worker.files.read(ports.RULES) or ""
    assert "ip saddr { 10.10.0.11, 10.10.0.12, 10.10.0.13, 10.10.0.21 } accept" in rules
    assert worker.systemd.unit(paths.PORTS_UNIT).enabled == "enabled"

    worker.files.write(paths.CONSUL_NO_RESTART_DROP_IN, "", 0o644)
    worker.end_consul()
    worker.files.remove(paths.CONSUL_NO_RESTART_DROP_IN)
    assert not worker.consul_is_up
    assert ports.diff(worker.spec, ports.observe(worker.spec, worker.host)).is_done

    if trigger == "reset":
        assert undo_steps(worker.spec, worker.host, [ports.STEP], lambda _: None).is_ready
    else:
        step = replace(ports.STEP, requires=())
        without = replace(worker.spec, ports=Ports())
        assert run_cycle(without, worker.host, [step], lambda _: None).is_ready
    assert set(worker.files.texts) == before


def test_an_uplink_that_is_called_like_a_bridge_of_the_engines_is_not_trusted() -> None:
    rules = ports.published_port_rules(Ports(public=()), "", (), other_bridges=("br-lan",))
    assert 'iifname "br-*" iifname != { "br-lan" } accept' in rules


def parsed(section: object) -> Ports:
    keys = {"cluster": "demo", "servers": 1, "address": "eth0", "ports": section}
    return spec.parse(json.dumps(keys), "cluster.yaml", Cluster).ports


def test_ports_are_read_as_people_write_them() -> None:
    assert parsed({"public": 80}) == Ports(public=("80",))
    assert parsed({"public": []}) == Ports(public=())
    section = parsed({"public": [443, "53/udp", "8000-8100/tcp"], "networks": "2001:db8::/32"})
    rules = ports.published_port_rules(section, "", (), ())
    assert [line.split()[2::4] for line in rules.splitlines() if "proto-dst" in line] == [
        *(["tcp", "443"], ["udp", "443"]),
        *(["udp", "53"], ["tcp", "8000-8100"]),
    ]
    assert "ip6 saddr 2001:db8::/32 accept" in rules


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"public": ["http"]}, "'http' is not a port"),
        ({"public": ["80:8080"]}, "is not a port"),
        ({"public": [True]}, "true is not a port"),
        ({"public": [70000]}, "70000 is not within 1-65535"),
        ({"public": ["90-80"]}, "the lower one first"),
        ({"public": [], "networks": ["1::2::3"]}, "is not a network"),
        ({"networks": ["10.0.0.0/8"]}, "needs ports.public"),
    ],
)
def test_each_mistake_has_its_message(section: object, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        parsed(section)


def test_a_port_on_loopback_stays_closed_when_the_filter_is_turned_off() -> None:
    worker = worker_with(Ports(public=("80",)))
    worker.files.write(paths.NFT, "", 0o755)
    key = KvKeys(worker.spec.key_prefix).loopback_ports
    server = worker.world.machines["server11"].host.consul
    server.transact(Op("set", key, "5432/tcp"))
    for section in (worker.spec.ports, Ports()):
        worker.spec = replace(worker.spec, ports=section)
        converge(worker.world, worker)
        assert "proto-dst 5432 drop" in (worker.files.read(ports.RULES) or "")
    server.transact(Op("set", key, ""))
    converge(worker.world, worker)
    assert worker.files.read(ports.RULES) is None
