"""Which volumes `undeploy` removes. The histories interrupt it, and restore the rows."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.on_node import SendResult
from nodeagent.laptop.deploy.target import NodeListings
from nodeagent.laptop.deploy.undeploy import Undeployment
from nodeagent.machine.model import Op
from nodeagent.machine.swarm.services import STACK_LABEL
from nodeagent.shared.backups import backed_up_services
from nodeagent.shared.records.kv_keys import keys_of
from tests.unit.expect import Said
from tests.unit.histories.operators import Directory
from tests.unit.laptop.deploy.simulated_swarm import NODE, SimulatedSwarm

MOUNTED = ("data", "external", "from_compose", "shared", "in_container", "by_path", "scratch")
SHOP = f"""
services:
  db:
    image: db
    deploy: {{mode: global}}
    volumes: [{", ".join(f"{{type: volume, source: {n}, target: /{n}}}" for n in MOUNTED)}]
volumes:
  external: {{external: true, name: shop_external}}
  scratch: {{labels: [nodeagent.disposable=true]}}
"""
BLOG = """
services:
  web:
    image: web
    deploy: {mode: global}
    networks: [shop_default]
    volumes:
      - {type: volume, source: shop_shared, target: /a, read_only: true}
      - {type: bind, source: /volumes/shop_by_path/files, target: /b, read_only: true}
volumes: {shop_shared: {external: true}}
networks: {shop_default: {external: true}}
"""


class WithStorage(Directory):
    def storage_address(self):
        return "rest:storage"


class Cluster(SimulatedSwarm):
    def __init__(self):
        super().__init__()
        self.links = {}
        for name, text in {"shop": SHOP, "blog": BLOG}.items():
            self.send(self.plan(text, name=name).objects.requests, [])
            for change in self.plan(text, name=name).services:
                self.services[change.name] = {"ID": change.name, "Spec": change.spec}
        labels = {f"shop_{name}": {STACK_LABEL: "shop"} for name in (*MOUNTED, "old")}
        labels |= {"shop_from_compose": {}, "shop_of_another": {STACK_LABEL: "shop_of"}}
        self.volumes = [
            {
                "Name": name,
                "Driver": "local",
                "Labels": labels[name],
                "Mountpoint": f"/volumes/{name}",
            }
            for name in labels
        ]
        self.backups, self.failing = 0, ""

    def list_nodes(self, _nodes, *_):
        mounts = [{"Type": "volume", "Name": "shop_in_container"}]
        container = {"Names": ["/tool"], "State": "exited", "Mounts": mounts}
        listed = NodeListings("", tuple(self.volumes), (container,), (), {}, {})
        return {NODE.name: replace(listed, real_paths=self.links)}

    def remove(self, kind, names, node=None):
        self.volumes = [each for each in self.volumes if not node or each["Name"] not in names]
        return super().remove(kind, names)

    def back_up(self):
        def listing(number):
            volumes = [
                SimpleNamespace(name=each["Name"], node=NODE.name, is_lost=False, taken_at=number)
                for each in self.volumes
            ]
            for each in volumes:
                each.problems = ["the storage is full"] * (each.name == self.failing)
            return SimpleNamespace(backups=[SimpleNamespace(name=number)], stored_volumes=volumes)

        self.changes.append(["backup"])
        self.backups += 1
        return listing(self.backups), listing(self.backups + 1), True

    def undeploy(self, *, with_volumes=True, directory=WithStorage):
        self.changes, self.said = [], Said()
        own = (directory(Path("demo"), Mock()), self.clock, self.said.append)
        Undeployment("shop", with_volumes, self, *own).run(self.listing, self.said.append)
        return [change for [change] in self.changes]


def test_only_the_stacks_own_unused_volumes_are_removed_and_after_a_backup():
    cluster = Cluster()
    assert cluster.undeploy() == [
        *("backup", "service rm shop_db", "backup"),
        "volume rm shop_data shop_from_compose shop_old shop_scratch",
    ]
    assert [line for line in cluster.said if "stays" in line or "Warning" in line] == [
        "network shop_default: stays, because blog_web uses it",
        "volume shop_by_path on alder: stays, because blog_web uses it",
        "volume shop_external on alder: stays, because it is external",
        "volume shop_in_container on alder: stays, because tool uses it",
        "volume shop_shared on alder: stays, because blog_web uses it",
        "Warning: no last backup is made of shop_scratch.",
    ]
    assert "Remove stack shop, and the data in 4 volumes?" in cluster.said
    assert cluster.said[-3:] == [
        "  nodeagent restore demo shop",
        "  nodeagent restore demo volume/shop_old",
        "Stack shop is removed.",
    ]


def test_a_volume_stays_if_another_stack_reaches_it_through_a_link():
    cluster = Cluster()
    cluster.links = {"/volumes/shop_by_path/files": "/volumes/shop_data/files"}
    assert cluster.undeploy()[-1] == "volume rm shop_from_compose shop_old shop_scratch"
    assert "volume shop_data on alder: stays, because blog_web uses it" in cluster.said


def test_without_the_option_all_volumes_stay_and_are_listed():
    cluster = Cluster()
    assert cluster.undeploy(with_volumes=False) == ["service rm shop_db"]
    assert "  shop_data on alder" in cluster.said[-2]


def test_only_its_own_services_are_no_longer_expected(monkeypatch):
    """`shop_old` was removed with Docker's client before."""
    cluster, key = Cluster(), keys_of("demo").backed_up_services
    consul = cluster.consul()
    monkeypatch.setattr(cluster, "consul", lambda **_: consul)
    stacks = {"shop_db": "shop", "shop_old": "shop", "blog_web": "blog"}
    consul.transact(Op("set", key, json.dumps({"by_backup": {"first": stacks}})))
    cluster.undeploy(with_volumes=False)
    record = backed_up_services.read(consul, keys_of("demo"))
    assert record.by_backup == {"first": {"blog_web": "blog"}}


def test_without_storage_the_question_follows_a_warning():
    cluster = Cluster()
    assert "backup" not in cluster.undeploy(directory=Directory)
    question = cluster.said.index("Remove stack shop, and the data in 4 volumes?")
    assert "because the cluster has no backup storage" in cluster.said[question - 1]


def test_a_failed_backup_keeps_all_volumes_and_the_next_run_knows_the_same_ones():
    cluster = Cluster()
    cluster.failing = "shop_old"
    with pytest.raises(RefusedError, match="nodeagent ssh demo alder -- docker volume rm shop_old"):
        cluster.undeploy()
    assert len(cluster.volumes) == 9
    cluster.failing = ""
    assert cluster.undeploy() == [
        *("backup", "volume rm shop_data shop_from_compose shop_old shop_scratch")
    ]


def test_the_lock_is_confirmed_before_each_batch_of_volumes(monkeypatch):
    cluster = Cluster()
    remove = cluster.remove

    def remove_one_and_lose_the_lock(kind, names, node):
        cluster.has_lock = kind != "volume"
        return remove(kind, names[:1], node)

    monkeypatch.setattr(cluster, "remove", remove_one_and_lose_the_lock)
    with pytest.raises(RefusedError, match="has lost its lock"):
        cluster.undeploy()
    assert cluster.changes[-2:] == [["backup"], ["volume rm shop_data"]]


def test_a_volume_that_stays_in_use_is_named_and_the_earlier_ones_are_removed_once(monkeypatch):
    cluster = Cluster()
    remove = cluster.remove

    def stop_at_old(kind, names, node):
        free = list(takewhile("shop_old".__ne__, names))
        if free:
            remove(kind, free, node)
        return SendResult(len(free), "it is in use" * (free != names))

    monkeypatch.setattr(cluster, "remove", stop_at_old)
    with pytest.raises(RefusedError, match="shop_old on alder could not be removed: it is in use"):
        cluster.undeploy()
    assert cluster.changes[-2:] == [["backup"], ["volume rm shop_data shop_from_compose"]]
