"""What runs once does so in each deployment, and is then retired with its result."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.laptop.applications import logs, ps
from nodeagent.laptop.applications.selection import select
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.stack import translate
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.service_state import Ages
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

AWAITED = "web: {image: web, depends_on: {job: {condition: service_completed_successfully}}}"
KINDS = {
    "awaited": f"job: {{image: IMAGE}}, {AWAITED}",
    "replicated-job": "job: {image: IMAGE, deploy: {mode: replicated-job}}",
    "global-job": "job: {image: IMAGE, deploy: {mode: global-job}}",
    "restart no": "job: {image: IMAGE, restart: 'no'}",
}
JOBS = [kind for kind in KINDS if kind != "restart no"]


def file(kind, image="once"):
    return f"services: {{{KINDS[kind].replace('IMAGE', image)}}}"


@pytest.fixture
def swarm():
    return SimulatedSwarm()


def job(swarm):
    return swarm.listing.by_name["shop_job"]


def failure(swarm, text):
    with pytest.raises(RefusedError) as raised:
        swarm.deploy(text)
    return str(raised.value)


@pytest.mark.parametrize("kind", KINDS)
def test_it_runs_once_in_each_deployment_and_leaves_no_task(swarm, kind):
    for count, image in enumerate(("once:1", "once:1", "once:2"), 1):
        swarm.deploy(file(kind, image))
        assert (swarm.runs.count("shop_job"), swarm.nodes_of("shop_job")) == (count, [])
        assert not job(swarm).is_swarm_job
    assert swarm.plan(file(kind, "once:2")).services[0].action == "run"


@pytest.mark.parametrize("kind", JOBS)
def test_a_failed_job_is_retired_with_its_result_and_its_log(swarm, kind):
    assert "the job has failed: exit (1)" in failure(swarm, file(kind, "broken"))
    assert swarm.nodes_of("shop_job") == []
    row = ps._service_row(swarm.listing, job(swarm), Ages(0))
    assert (row.state, row.reason, row.completed, row.wanted) == ("failed", "exit (1)", 0, 1)
    [log] = logs._kept_logs(select(swarm.listing, "shop"))
    assert (log.node, log.text.partition(" ")[2][:10], log.is_cut) == ("alder", "the log of", False)


def test_a_global_job_runs_on_each_node():
    swarm = SimulatedSwarm(*WORKERS)
    swarm.deploy(file("global-job"))
    result = JobResult.of(job(swarm))
    assert (result.completed, result.nodes) == (3, ("alder", "birch", "cedar"))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", ("none", 0)),
        ("restart: always,", ("none", 0)),
        ("restart: on-failure,", ("on-failure", 3)),
        ("restart: 'on-failure:7',", ("on-failure", 7)),
    ],
)
def test_no_job_has_a_health_check_or_restarts_for_ever(swarm, keys, expected):
    text = file("replicated-job").replace("job: {", f"job: {{{keys} healthcheck: {{test: a}}, ")
    template = swarm.plan(text).services[0].service.template
    assert (template.restart_condition, template.max_restarts) == expected
    assert template.health_check.test == ["NONE"]


def test_a_run_in_progress_is_awaited_and_not_begun_again(swarm):
    for _ in range(2):
        said = failure(swarm, file("awaited", "slow"))
        assert "the job is running" in said
        assert said.endswith("nodeagent deploy demo f --timeout 240")
    assert swarm.runs == ["shop_job"]
    swarm.tasks[0] |= {"Status": {"State": "complete"}, "DesiredState": "shutdown"}
    swarm.deploy(file("awaited"))
    assert swarm.runs == ["shop_job", "shop_job", "shop_web"]


def test_a_job_that_finds_no_node_cannot_start_after_its_deployment(swarm, monkeypatch):
    def stay_pending(task):
        task["Status"] = {"State": "pending", "Err": "no suitable node"}

    monkeypatch.setattr(swarm, "_advance", stay_pending)
    assert "no suitable node" in failure(swarm, file("awaited"))
    assert (job(swarm).is_retired, swarm.tasks) == (True, [])


def test_a_job_of_the_swarm_is_replaced_by_ours(swarm):
    swarm.put_with_dockers_client(file("replicated-job"))
    assert swarm.deploy(file("replicated-job"))[-2:] == [["service rm shop_job"], ["shop_job"]]
    assert job(swarm).is_retired


def test_a_job_of_dockers_client_is_left_alone(swarm):
    swarm.put_with_dockers_client(file("replicated-job"))
    swarm.deploy("services: {web: {image: web}}")
    assert job(swarm).is_swarm_job


def test_a_new_service_that_exits_with_0_is_not_repeated(swarm):
    text = "services: {job: {image: once, KEYS}}"
    for _ in range(2):
        said = failure(swarm, text.replace("KEYS", ""))
        assert 'write `restart: "no"` to run once in each deployment, or `restart: always`' in said
        assert (job(swarm).replicas, swarm.tasks) == (0, [])
        assert "the log of" in str(swarm.said)
    swarm.deploy(text.replace("KEYS", "restart: 'no'"))
    assert swarm.runs == ["shop_job"] * 3


def test_a_job_without_replicas_is_not_run_and_holds_up_nothing(swarm):
    swarm.deploy(file("awaited"))
    stopped = file("awaited").replace("job: {image", "job: {scale: 0, image")
    assert swarm.deploy(stopped.replace("image: web", "image: other")) == [["shop_web"]]
    assert swarm.runs.count("shop_job") == 1


def test_a_job_that_has_failed_can_be_skipped(swarm):
    failure(swarm, file("awaited", "broken"))
    skipped = file("awaited", "broken").replace("job: {image", "job: {scale: 0, image")
    assert swarm.deploy(skipped) == [["shop_web"]]


# -- --scale

SCALED = """
services:
  web: {image: a, scale: 2}
  agent: {image: a, deploy: {mode: global}}
  tool: {image: a, profiles: [tools]}
"""


def scaled(directory: Path, replicas):
    (directory / "stack.yaml").write_text(SCALED)
    return translate(read_project([directory / "stack.yaml"], {}, name="shop").scaled(replicas))


@pytest.mark.parametrize(("name", "count"), [("web", 0), ("shop_web", 5)])
def test_scale_replaces_the_files_replicas(tmp_path, name, count):
    assert scaled(tmp_path, {name: count}).by_name["shop_web"].service.replicas == count


@pytest.mark.parametrize(
    ("name", "words"),
    [("wbe", "the file has agent, web"), ("agent", "global"), ("tool", "--profile")],
)
def test_scale_is_refused_for(tmp_path, name, words):
    with pytest.raises(UsageError, match=words):
        scaled(tmp_path, {name: 1})
