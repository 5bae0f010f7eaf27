"""Nodes have the labels of their specs, as far as the servers allow."""

from __future__ import annotations

import re

import pytest

from nodeagent.agent.converge.cluster_changes import SetSwarmNode
from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.steps.labels import MANAGED_LABELS_LABEL
from nodeagent.core.errors import SpecError
from nodeagent.machine.model import Op
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec import address, spec, value_types
from nodeagent.spec.keys import Cluster
from tests.unit.clusters.shop import STEPS, Shop
from tests.unit.fakes import make_spec

CLUSTER = "cluster: demo\nservers: 3\naddress: eth1\njoin: [10.10.0.11]\n"


def labels_of(shop: Shop, name: str) -> dict[str, str]:
    shop.rounds(3)
    return {
        key: value for key, value in shop.nodes[name].labels.items() if key != MANAGED_LABELS_LABEL
    }


def notice_of(shop: Shop, name: str) -> str:
    cycle = run_cycle(shop[name].spec, shop[name].host, STEPS, lambda _: None)
    return "".join(result.notice for result in cycle.results)


@pytest.mark.parametrize(
    ("allowed", "has"),
    [((), False), (("disk",), True), (("disk=ssd",), True), (("disk=hdd", "zone"), False)],
)
def test_servers_decide_what_a_worker_may_call_itself(allowed: tuple[str, ...], has: bool) -> None:
    shop = Shop()
    shop.configure(labels={"disk": "ssd"}, worker_labels=allowed)
    shop.configure("worker21", worker_labels=("disk",))  # its own word counts for nothing
    assert labels_of(shop, "server12") == {"disk": "ssd"}
    assert labels_of(shop, "worker21") == ({"disk": "ssd"} if has else {})
    refusal = "the label disk=ssd is not among the servers' worker_labels"
    assert notice_of(shop, "worker21") == ("" if has else refusal)


@pytest.mark.parametrize("for_old_servers", [(), ("database=true",)])
def test_a_label_for_one_worker_is_refused_to_another(for_old_servers: tuple[str, ...]) -> None:
    shop = Shop()
    shop.configure(worker_labels=(*for_old_servers, "database=true:on:worker21"))
    for name in ("worker21", "worker22"):
        shop.configure(name, labels={"database": "true"})
    assert labels_of(shop, "worker21") == {"database": "true"}
    assert labels_of(shop, "worker22") == {}


@pytest.mark.parametrize("entry", ["zone", "disk=" + "x" * 100])
def test_an_entry_for_one_worker_has_the_form_that_all_releases_accept(entry: str) -> None:
    node = "w" * 63
    entries = (entry, value_types.label_only_on(entry, node))
    assert re.fullmatch(r"[a-z]+=[A-Za-z0-9_.:/+-]{1,100}", entries[1])
    name = entry.partition("=")[0]
    assert value_types.allows_label(entries, node, name, "x" * 100)
    assert not value_types.allows_label(entries, "other", name, "x" * 100)


def test_a_server_reports_a_label_that_is_no_longer_allowed_and_its_advice_removes_it() -> None:
    shop = Shop()
    shop.configure(worker_labels=("database",))
    shop.configure("worker21", labels={"database": "true"})
    shop.rounds(3)
    shop.configure(worker_labels=())
    assert labels_of(shop, "worker21") == {"database": "true"}
    entry = shop.nodes["worker21"]
    servers = ("server11", "server12", "server13")
    notices = "".join(notice_of(shop, name) for name in servers)
    assert notices.startswith("worker21 has the label database=true, which worker_labels does not")
    assert notices.endswith(f"docker node update --label-rm database {entry.id}")

    remaining = {name: value for name, value in entry.labels.items() if name != "database"}
    SetSwarmNode(entry, entry.availability, remaining, "").apply(shop["server11"].host)
    assert labels_of(shop, "worker21") == {}
    assert not any(notice_of(shop, name) for name in servers)


def test_labels_follow_the_spec_and_those_set_by_hand_stay() -> None:
    shop = Shop()
    by_hand = {"rack": "7", "zone": "mine"}
    shop["server11"].engine.swarm_update_node(shop.nodes["worker21"].id, labels=by_hand)
    shop.configure(worker_labels=("disk", "zone"))
    shop.configure("worker21", labels={"disk": "ssd", "zone": "a"})
    assert labels_of(shop, "worker21") == {**by_hand, "disk": "ssd"}
    assert notice_of(shop, "worker21") == "the label zone stays as somebody has set it, not a"
    shop.configure("worker21", labels={"disk": "hdd"})
    assert labels_of(shop, "worker21") == {**by_hand, "disk": "hdd"}
    shop.configure("worker21", labels=None)
    shop.rounds(3)
    assert (shop.nodes["worker21"].labels, notice_of(shop, "worker21")) == (by_hand, "")


@pytest.mark.parametrize(
    "told",
    [
        None,
        "{",
        '{"labels": {"nodeagent.drain": "x"}, "is_disposable": false}',
        '{"labels": {"disk": ["x"]}, "is_disposable": false}',
    ],
)
def test_a_label_stays_while_its_node_says_nothing_of_use(told: str | None) -> None:
    shop = Shop()
    shop.configure(labels={"disk": "ssd"}, worker_labels=("disk",))
    shop.rounds(2)
    before = shop.nodes["worker21"].labels
    key = KvKeys("nodeagent/demo/").traits("worker21")
    server = shop["server11"]
    server.host.consul.transact(Op("delete", key) if told is None else Op("set", key, told))
    run_cycle(server.spec, server.host, STEPS, lambda _: None)
    assert shop.nodes["worker21"].labels == before != {}


def test_a_cluster_file_allows_the_labels_that_it_gives() -> None:
    text = CLUSTER + "labels: {zone: 'metadata:region', disk: ssd}\n"
    assert spec.parse(text, "f", Cluster).worker_labels == ("zone", "disk=ssd")
    assert spec.parse(text + "worker_labels: []", "f", Cluster).worker_labels == ()
    assert spec.parse(text + "role: server", "f", spec.Spec).worker_labels == ()


def test_a_label_can_be_the_machines_region() -> None:
    asking = make_spec(labels={"zone": "metadata:region", "disk": "ssd"})
    assert address.needs_metadata(asking)
    known = address.metadata_from_cache(asking, '{"region": "fra1", "private_address": ""}')
    assert known.labels == {"zone": "fra1", "disk": "ssd"}


@pytest.mark.parametrize(
    ("labels", "hint"),
    [
        ("{gpu: true}", "put the value of gpu in quotes"),
        ("{zone: 'metadata:zone'}", "did you mean metadata:region?"),
        ("{nodeagent.drain: x}", "is not a valid label name"),
        ("{disk: two words}", "is not a valid value for disk"),
        ("[disk=ssd]", "such as disk: ssd"),
    ],
)
def test_a_wrong_label_has_its_hint(labels: str, hint: str) -> None:
    with pytest.raises(SpecError) as raised:
        spec.parse(f"{CLUSTER}labels: {labels}", "f", Cluster)
    assert hint in raised.value.message
