"""The last release leaves a failed job, a finished job and five releases, and is upgraded."""

from __future__ import annotations

import pytest

from tests.campaigns.jobs import counting
from tests.campaigns.jobs.counting import counter
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.scenarios import volumes

pytestmark = pytest.mark.in_order

RELEASES = [1, 2, 3, 4, 5]  # the last one's migration fails
NAMES = ("shop_migrate", "shop_report")
CLIENTS_JOBS = (counting.WITNESS, "tools_import")


def command(owner, release, exit_code=0):
    services = {
        "migrate": counter("migrate", release, after=f"exit {exit_code}"),
        "report": counter("report", release, deploy={"mode": "replicated-job"}),
        "web": counting.web(release, "migrate"),
    }
    return counting.write_shop(owner, services)


def assert_counts(owner, started):
    counting.wait_ended(owner, *NAMES)
    assert counting.runs(owner) == {"migrate": started, "report": started}


def definitions(owner):
    found = [counting.service(owner, name) for name in CLIENTS_JOBS]
    return [(each["ID"], each["Spec"]) for each in found]


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    with volumes.owner(lab, home, releases.of(releases.LAST)) as made:
        counting.rent(made, {"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        for release in RELEASES[:-1]:
            made.laptop.must(command(made, release))
        made.refused(command(made, RELEASES[-1], exit_code=7))
        assert_counts(made, RELEASES)
        yield made


@pytest.fixture(scope="module")
def clients_definitions(owner):
    """Docker's client has a failed job, and a finished one in a stack."""
    counting.create_witness(owner)
    options = "--mode replicated-job --label com.docker.stack.namespace=tools"
    owner["server1"].sh(f"{volumes.CREATE} --name tools_import {options} {cluster.BOX_IMAGE} true")
    return definitions(owner)


@pytest.mark.usefixtures("clients_definitions")
def test_an_election_right_after_the_upgrade_runs_neither_job(owner):
    owner.upgrade_laptop()
    owner.laptop.must("nodeagent push demo --upgrade")
    counting.elect(owner)
    assert_counts(owner, RELEASES)


def test_the_jobs_keep_their_results_and_logs(owner):
    counting.wait_retired(owner, *NAMES)
    listed = counting.ps(owner)
    assert (listed["migrate"]["state"], listed["report"]["state"]) == ("failed", "succeeded")
    log = owner.laptop.must("nodeagent logs demo shop")
    assert "migrate of release 5" in log
    assert "report of release 5" in log


def test_each_release_can_be_rolled_back_to(owner):
    """The oldest comes first, since each rollback is a new release that displaces one."""
    for release in RELEASES:
        owner.laptop.must(f"nodeagent rollback demo shop --to {release} --yes")
        assert counting.running_release(owner) == release
    assert_counts(owner, RELEASES)


def test_the_next_deployment_runs_each_job_once(owner):
    owner.laptop.must(command(owner, 6))
    assert_counts(owner, [*RELEASES, 6])


def test_the_jobs_of_dockers_client_were_left_alone(owner, clients_definitions):
    assert definitions(owner) == clients_definitions
    assert list(counting.tasks(owner, "tools_import").values()) == ["complete"]
