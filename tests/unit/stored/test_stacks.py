"""Deployed stacks, their stored releases, and the locations and moves of their volumes."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest

from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.releases.releases import UP, History
from nodeagent.shared.records.volume_records import location_constraint
from nodeagent.shared.service_state import job_result
from nodeagent.shared.volumes.judge import find_live_copy
from tests.stored_samples import BIND_MOUNTS, DEPLOY, RESTORE, ROLLBACK, since
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

#: The file that the recorder has deployed last.
STACK = """
services:
  db:
    image: nodeagent-lab/box:1
    command: sleep 1d
    stop_signal: SIGKILL
    environment: [RELEASE=2]
    secrets: [word]
    volumes: [data:/data]
    deploy: {endpoint_mode: dnsrr}
volumes:
  data: {labels: {about: notes}}
secrets:
  word: {content: hush}
"""


class RecordedSwarm(SimulatedSwarm):
    """Answers the questions of a plan from a sample."""

    def __init__(self, sample, engine):
        super().__init__(*sample.swarm.nodes)
        self.sample, self.engine, self.server = sample, engine, sample.node("server1")
        self.disks["server1"]["shop_data"] = {"note"}

    def read_engine(self, _network_ids):
        return self.engine

    def read_records(self, locations):
        return replace(locations, entries=self.sample.entries)

    def ask_nodes(self, locations, nodes, sources):
        return locations, self.list_nodes(nodes, sources)


@pytest.fixture
def swarm(sample, monkeypatch):
    answers = {f"/{kind}s": copy.deepcopy(found) for kind, found in sample.objects.items()}
    monkeypatch.setattr(on_node, "ask_engine", {**answers, "/swarm": {}}.get)
    monkeypatch.setattr(on_node, "output_of", lambda *_argv: "")
    monkeypatch.setattr(on_node, "read_text", lambda path: sample.peek("server1", path))
    return RecordedSwarm(sample, on_node.engine_facts([]))


@since(DEPLOY)
def test_deploying_the_same_file_restarts_nothing(sample, swarm):
    [change] = swarm.deployment(STACK).plan(sample.swarm).services
    assert (list(change.restarted), len(change.kept)) == ([], 1)
    [edited] = swarm.deployment(STACK.replace("hush", "other")).plan(sample.swarm).services
    assert edited.restarted == change.kept


@since(DEPLOY)
def test_a_moved_volume_is_on_its_new_node(sample):
    locations, server = sample.locations, sample.node("server1")
    [move] = locations.restores
    assert (move.is_move, move.has_succeeded) == (True, True)
    assert (move.names, move.source, move.node) == (["shop_data"], "worker1", "server1")
    assert locations.unapplied_restores == []
    assert locations.history.volumes["shop_data"].swarm_id == server.id
    assert find_live_copy(locations, "shop_data") == ("recorded", [server])
    constraints = sample.swarm.by_name["shop_db"].template.constraints
    assert list(constraints) == [location_constraint("shop_data")]


@pytest.mark.parametrize("sample", [RESTORE], indirect=True)
def test_a_finished_restore_is_not_taken_for_an_unfinished_one(sample):
    [restore] = sample.locations.restores
    assert (restore.names, restore.node, restore.has_succeeded) == (["shop_data"], "worker1", True)


@since(ROLLBACK)
def test_a_rollback_finds_the_previous_release(sample):
    own = [each for each in sample.objects["config"] if each["Spec"]["Name"].startswith("shop.")]
    history = History.parse("shop", own)
    assert [(each.number, each.result) for each in history.releases] == [(1, UP), (2, UP)]
    [service] = history.previous.content.swarm_services
    assert (service.name, service.template.container["Env"]) == ("shop_db", ["RELEASE=1"])
    assert history.files == {("secret", each["Spec"]["Name"]) for each in sample.objects["secret"]}


@since(BIND_MOUNTS)
def test_the_directories_are_on_their_node(sample):
    locations, worker = sample.locations, sample.node("worker1")
    assert locations.volumes_of(sample.swarm.by_name["site_web"]) == sample.directories
    assert [locations.history.volumes[it].swarm_id for it in sample.directories] == [worker.id] * 2
    assert find_live_copy(locations, "/srv/pages") == ("recorded", [worker])
    assert locations.nodes_by_spelling("/srv/uploads") == [worker]


@since(BIND_MOUNTS)
def test_the_ended_jobs_keep_their_results(sample):
    jobs = [each for each in sample.swarm.services if each.is_job and each.is_retired]
    assert {each.name: job_result(each, ()) for each in jobs} == {
        "site_migrate": ("succeeded", ""),
        "site_report": ("failed", "task: non-zero exit (1)"),
    }
