"""How often a deployment asks the machines, about which tasks, and when it needs the lock."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.deploy.on_node import SendResult
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.machine.swarm.services import SwarmService
from tests.unit.branches import Killed
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

#: Each call of these is one call over SSH, on one machine or on several at the same time.
REMOTE = {name for name in vars(DeployTarget) if not name.startswith("_")}
REMOTE -= {"consul", "unlisted", "login_ports", "address_of"}


class Counting:
    """Records the calls of a simulated Swarm or of its Consul, each with its arguments."""

    def __init__(self, wrapped: Any, calls: list[tuple[Any, ...]]) -> None:
        self._wrapped, self._calls = wrapped, calls

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._wrapped, name)
        if name == "consul":
            return lambda **options: Counting(found(**options), self._calls)
        if isinstance(self._wrapped, SimulatedSwarm) and name not in REMOTE:
            return found

        def call(*arguments):
            self._calls.append((name, *arguments))
            return found(*arguments)

        return call


class Swarm(SimulatedSwarm):
    """Its tasks are old enough as soon as they run, and its registry has the image."""

    def __init__(self) -> None:
        super().__init__(*WORKERS)
        self.digests = {"shop:1": "sha256:1", "shop:2": "sha256:2"}
        self.calls: list[tuple[Any, ...]] = []

    def deployment(self, text, **options):
        self.calls = []
        counting: Any = Counting(self, self.calls)
        return replace(super().deployment(text, **options), target=counting)

    def calls_of(self, method: str) -> list[tuple[Any, ...]]:
        return [call[1:] for call in self.calls if call[0] == method]


def stack(count: int = 1, *, has_data: bool = True, **first) -> str:
    services = {
        f"s{number}": {"image": "shop:1", "volumes": [f"v{number}:/data"] * has_data}
        for number in range(count)
    }
    services["s0"] |= first
    return json.dumps({"services": services})


# -- The number of requests, apart from the first listing


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize(
    ("has_data", "limits"), [(False, [21, 3, 19, 20]), (True, [26, 5, 21, 22])]
)
def test_the_number_of_requests_does_not_depend_on_the_services(count, has_data, limits):
    """A first deployment, an unchanged one, a new variable, and a new image."""
    swarm, counts = Swarm(), []
    edited = {"environment": ["A=1"]}
    for first in ({}, {}, edited, edited | {"image": "shop:2"}):
        swarm.deploy(stack(count, has_data=has_data, **first))
        counts.append(len(swarm.calls))
    assert counts == limits


# -- The lock


def test_an_unchanged_deployment_prints_the_same_without_the_lock_as_with_it():
    swarm = Swarm()
    swarm.deploy(stack(2))
    swarm.deployment(stack(2)).run(swarm.listing)
    said = swarm.said
    swarm.deploy(stack(2))
    assert (swarm.said, swarm.calls_of("create_session")) == (said, [])


def newer_release_is_stored(swarm, monkeypatch):
    """As while a colleague's command has the lock, and has yet to send its services."""
    send = swarm.send

    def store_and_die(objects, services):
        send(objects, services)
        raise Killed("after the release")

    with monkeypatch.context() as patch:
        patch.setattr(swarm, "send", store_and_die)
        with pytest.raises(Killed):
            swarm.deploy(stack(image="shop:2"))


def result_is_missing(swarm, _):
    [entry] = swarm.releases.entries.values()
    entry["Spec"]["Labels"]["nodeagent.release-result"] = "unfinished"


def task_is_starting(swarm, _):
    swarm.tasks[0]["Status"]["State"] = "starting"


def record_is_missing(swarm, _):
    swarm.nodes = {name: replace(node, labels={}) for name, node in swarm.nodes.items()}


def network_is_missing(swarm, _):
    swarm.networks.clear()


def label_differs(swarm, _):
    swarm.services["shop_s0"]["Spec"]["Labels"]["a"] = "b"


def old_secret_is_left(swarm, _):
    labels = {"com.docker.stack.namespace": "shop", "nodeagent.version-of": "shop_word"}
    swarm.files["secret"].append({"Spec": {"Name": "shop_word-1", "Labels": labels}, "Digest": ""})


def other_service_is_left(swarm, _):
    spec = {**swarm.services["shop_s0"]["Spec"], "Name": "shop_old", "TaskTemplate": {}}
    swarm.services["shop_old"] = {"ID": "shop_old", "Spec": spec}


@pytest.mark.parametrize(
    "event",
    [
        *(newer_release_is_stored, result_is_missing, task_is_starting, record_is_missing),
        *(network_is_missing, label_differs, old_secret_is_left, other_service_is_left),
    ],
)
def test_an_unchanged_file_needs_the_lock_if(event, monkeypatch):
    swarm = Swarm()
    swarm.deploy(stack())
    event(swarm, monkeypatch)
    deployment = swarm.deployment(stack(), prune=True)
    assert not deployment.report_if_up(swarm.listing, swarm.clock.now())
    assert swarm.said == []


@pytest.mark.parametrize(("age_s", "is_up"), [(9.0, False), (11.0, True), (-3600.0, False)])
def test_without_the_lock_a_task_is_as_old_as_it_was_in_the_listing(age_s, is_up):
    swarm = Swarm()
    swarm.deploy(stack())
    swarm.tasks[0]["UpdatedAt"] = "2020-01-01T00:00:00Z"
    listing = swarm.listing
    listed_at = listing.tasks[0].updated_at + age_s
    assert swarm.deployment(stack()).report_if_up(listing, listed_at) == is_up


# -- Other stacks


def test_the_tasks_of_other_stacks_are_listed_only_while_a_volume_gets_a_new_writer():
    swarm = Swarm()
    swarm.deploy(stack(), name="blog")
    swarm.deploy(stack())
    assert swarm.calls_of("read_swarm").count(()) == 1
    swarm.deploy(stack(image="shop:2"))
    assert set(swarm.calls_of("read_swarm")) == {("shop",)}


def test_the_tasks_of_a_stack_that_has_the_volume_show_where_its_live_copy_is():
    """Both nodes have a copy, and none has a record."""
    swarm = Swarm()
    on_birch = {"placement": {"constraints": ["node.hostname==birch"]}}
    swarm.put_with_dockers_client(stack(deploy=on_birch))
    swarm.disks["cedar"]["shop_v0"] = set()
    reader = {"image": "shop:1", "volumes": ["shop_v0:/data:ro"]}
    text = json.dumps({"services": {"web": reader}, "volumes": {"shop_v0": {"external": True}}})
    swarm.deploy(text, name="blog")
    assert swarm.nodes_of("blog_web") == ["birch"]
    assert ("blog", "shop") in swarm.calls_of("read_swarm")
    with pytest.raises(RefusedError, match="shop_s0"):
        swarm.deploy(text.replace(":ro", ""), name="blog")


# -- The records of many volumes


def on_all_nodes(count: int) -> str:
    content = json.loads(stack(count))
    nodes = itertools.cycle(["birch", "cedar", "alder"])
    for service in content["services"].values():
        service["deploy"] = {"placement": {"constraints": [f"node.hostname=={next(nodes)}"]}}
    return json.dumps(content)


def test_each_node_gets_its_labels_in_one_update_and_a_retry_keeps_them(monkeypatch):
    swarm, label_nodes = Swarm(), SimulatedSwarm.label_nodes

    def label_one_and_die(updates):
        assert [len(each.labels) for each in updates] == [10, 10, 10]
        label_nodes(swarm, updates[:1])
        raise Killed("after one node")

    with monkeypatch.context() as patch:
        patch.setattr(swarm, "label_nodes", label_one_and_die)
        with pytest.raises(Killed):
            swarm.deploy(on_all_nodes(30))
    labels = swarm.nodes["birch"].labels
    swarm.deploy(on_all_nodes(30))
    assert swarm.nodes["birch"].labels == labels
    assert [len(node.labels) for node in swarm.nodes.values()] == [10, 10, 10]
    assert all(SwarmService(each).template.constraints for each in swarm.services.values())


def test_only_the_labels_that_met_another_update_are_sent_again(monkeypatch):
    swarm, errors = Swarm(), ["update out of sequence", "no such node"]

    def label_one(updates):
        return SendResult(SimulatedSwarm.label_nodes(swarm, updates[:1]).count, errors.pop(0))

    monkeypatch.setattr(swarm, "label_nodes", label_one)
    with pytest.raises(HostError, match="could not record the volumes of alder: no such node"):
        swarm.deploy(on_all_nodes(3))
    assert [len(updates) for [updates] in swarm.calls_of("label_nodes")] == [3, 2]
    assert swarm.services == {}


# -- Batches


@pytest.mark.parametrize("keeps_lock", [True, False])
def test_the_lock_is_confirmed_before_each_batch_of_services(monkeypatch, keeps_lock):
    swarm = Swarm()

    def send_one(objects, services):
        swarm.has_lock = keeps_lock or not services
        return SimulatedSwarm.send(swarm, objects[:1], [] if objects else services[:1])

    monkeypatch.setattr(swarm, "send", send_one)
    with nullcontext() if keeps_lock else pytest.raises(RefusedError, match="has lost its lock"):
        swarm.deploy(on_all_nodes(3))
    assert len(swarm.services) == (3 if keeps_lock else 1)


@pytest.mark.parametrize("program", ["send", "label_nodes", "remove"])
@pytest.mark.parametrize(("end", "count"), [("", 3), ("is late", 1), ("is interrupted", 1)])
def test_a_node_makes_no_change_that_could_outlast_the_lock(program, end, count):
    arguments = {
        "send": '[on_node.ObjectRequest("", "/", {})] * 3, []',
        "label_nodes": '[on_node.LabelUpdate("", {})] * 3',
        "remove": '"x", ["a"] * 3',
    }
    script = f"""
import os, sys
from nodeagent.laptop.deploy import on_node
on_node.ask_engine = lambda *_, **__: {{"Spec": {{}}, "Version": {{"Index": 1}}}}
on_node._BATCH_S = {-1 if end == "is late" else 1000}
reader, writer = os.pipe()
os.dup2(writer, 1)
{"os.close(reader)" * (end == "is interrupted")}
sys.exit(10 + on_node.{program}({arguments[program]}).count)
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 10 + count
