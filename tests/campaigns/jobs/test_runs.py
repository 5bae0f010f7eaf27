"""Four kinds of job count their runs through everything that made a Swarm repeat them.

Each step needs the last. The cluster has Engine 20.10, and then Debian 13's or the one that
NODEAGENT_LAB_DOCKERD names.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from tests.campaigns.jobs import counting
from tests.campaigns.jobs.counting import counter
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes
from tests.lab.standins.laptop import Background

pytestmark = pytest.mark.in_order

JOBS = ("migrate", "checked", "report", "seed")
NAMES = tuple(f"shop_{job}" for job in JOBS)
HOLD = "/exports/hold"  # the migration runs for as long as this file exists
#: It outlasts its image's health check, and would exit with 0 if the Swarm stopped it.
SLOW_START = "trap 'exit 0' TERM; sleep 5 & wait"
DEPLOYMENTS = 30
BUILD_IMAGES = f"""
id=$(docker create {cluster.BOX_IMAGE} true)
for n in $(seq {DEPLOYMENTS}); do docker commit --change "LABEL build=$n" $id batch:$n; done
docker rm $id
"""


@dataclass
class Shop:
    owner: volumes.Owner
    flavour: str
    started: list[int] = field(default_factory=list)  # the release of each deployment

    def command(self, release, exit_code=0):
        """Write the file of a deployment that is about to start the jobs."""
        self.started.append(release)
        ending = f"while [ -e {HOLD} ]; do sleep 0.2; done; exit {exit_code}"
        slow = {"image": counting.APP, "stop_signal": "TERM", "before": SLOW_START}
        services = {
            "migrate": counter("migrate", release, after=ending),
            "checked": counter("checked", release, **slow),
            "report": counter("report", release, deploy={"mode": "replicated-job"}),
            "seed": counter("seed", release, restart="no"),
            "web": counting.web(release, "migrate", "checked"),
        }
        return counting.write_shop(self.owner, services)

    def in_database(self, *argv):
        volumes.run_in(counting.node_of(self.owner), "shop_db", *argv)

    def wait_counted(self):
        def have_counted():
            runs = counting.runs(self.owner)
            return all(len(runs[job]) >= len(self.started) for job in JOBS) or Waiting(runs)

        wait_until(have_counted, 240, "each job to count its run", pause_s=1)

    def assert_counts(self):
        counting.wait_ended(self.owner, *NAMES)
        assert counting.runs(self.owner) == dict.fromkeys(JOBS, self.started)

    def assert_results(self, migration):
        """`ps` shows the result of each job's last run, and `logs` what it printed."""
        listed = counting.ps(self.owner)
        expected = {**dict.fromkeys(JOBS, "succeeded"), "migrate": migration}
        assert {job: listed[job]["state"] for job in JOBS} == expected
        assert ("(7)" in listed["migrate"]["reason"]) == (migration == "failed")
        log = self.owner.laptop.must("nodeagent logs demo shop")
        assert [job for job in JOBS if f"{job} of release {self.started[-1]}" not in log] == []


@pytest.fixture(scope="module", params=["bookworm", "trixie"])
def shop(lab, tmp_path_factory, request):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as owner:
        counting.rent(owner, {"server1": 11, "worker1": 21}, request.param)
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        counting.create_witness(owner)
        yield Shop(owner, request.param)


def test_each_deployment_runs_each_job_even_if_nothing_has_changed(shop):
    for _ in range(2):
        shop.owner.laptop.must(shop.command(1))
        assert counting.runs(shop.owner) == dict.fromkeys(JOBS, shop.started)
    shop.assert_results("succeeded")


def test_a_failed_job_runs_neither_after_an_election_nor_in_a_rollback(shop):
    said = shop.owner.laptop.type(shop.command(2, exit_code=7))
    assert said.endswith("exit 3")
    assert "migrate of release 2" in said
    shop.wait_counted()
    counting.elect(shop.owner)
    shop.assert_counts()

    shop.owner.laptop.must("nodeagent rollback demo shop --yes")
    counting.elect(shop.owner)
    shop.assert_counts()
    shop.assert_results("failed")
    assert counting.running_release(shop.owner) == 1


def test_a_job_that_fails_after_deploy_was_killed_is_not_repeated(shop):
    shop.in_database("touch", HOLD)
    deployment = Background.start(shop.owner.laptop, "killed", shop.command(3, exit_code=7))
    shop.wait_counted()
    counting.kill(deployment)
    shop.in_database("rm", HOLD)
    counting.wait_ended(shop.owner, *NAMES)
    counting.elect(shop.owner)
    shop.assert_counts()
    shop.assert_results("failed")
    assert counting.running_release(shop.owner) == 1


def test_the_agents_retire_the_jobs_of_the_killed_command(shop):
    counting.wait_retired(shop.owner, *NAMES)
    shop.assert_results("failed")


def test_a_reboot_runs_no_job(shop):
    counting.elect(shop.owner, by_reboot=True)
    shop.assert_counts()
    shop.assert_results("failed")


def test_a_move_runs_no_job(shop):
    shop.owner.laptop.must(shop.command(4))
    shop.owner.laptop.must("nodeagent move demo shop_db server1 --yes")
    assert counting.node_of(shop.owner).name == "server1"
    shop.assert_counts()
    shop.assert_results("succeeded")


def test_a_rollback_after_the_move_runs_no_job(shop):
    shop.owner.laptop.must("nodeagent rollback demo shop --yes")
    assert counting.running_release(shop.owner) == 1
    shop.assert_counts()


@pytest.mark.parametrize(
    "before", ["backup demo --now", "undeploy demo shop --volumes --yes"], ids=["live", "removed"]
)
def test_a_restore_of_the_stack_runs_no_job(shop, before):
    shop.owner.laptop.must(f"nodeagent {before}")
    shop.owner.laptop.must("nodeagent restore demo shop --yes")
    shop.assert_counts()
    shop.assert_results("succeeded")


def test_a_restore_on_new_machines_runs_no_job_and_the_next_deployment_does(shop):
    owner = shop.owner
    owner.laptop.must("nodeagent backup demo --now")
    owner.destroy(*owner.machines)
    counting.rent(owner, {"server2": 12, "worker2": 22}, shop.flavour)
    owner.laptop.must("nodeagent restore demo --machines machines.txt --open")
    shop.assert_counts()
    shop.assert_results("succeeded")

    owner.laptop.must(shop.command(5))
    shop.assert_counts()
    assert counting.running_release(owner) == 5


def test_thirty_deployments_leave_no_more_containers_than_five_and_pin_no_image(shop):
    owner = shop.owner
    [worker] = [each for name, each in owner.machines.items() if name.startswith("worker")]
    worker.sh(BUILD_IMAGES, timeout_s=240)
    deploy = {"mode": "replicated-job", "placement": {"constraints": ["node.role==worker"]}}

    def containers():
        return worker.sh("docker ps --all --format {{.Names}}").split()

    counts = {}
    for number in range(1, DEPLOYMENTS + 1):
        job = counting.box(f"echo build {number}", image=f"batch:{number}", deploy=deploy)
        owner.laptop.must(counting.write(owner, "batch", {"job": job}))
        counts[number] = len(containers())
    print("containers after each deployment:", counts)

    def are_as_few():
        return len(found := containers()) <= counts[5] or Waiting(found)

    def are_pruned():
        worker.sh("docker image prune --all --force --filter label=build", timeout_s=120)
        left = worker.sh("docker image ls --format {{.Tag}} batch").split()
        return set(left) <= {str(DEPLOYMENTS)} or Waiting(left)

    wait_until(are_as_few, 60, "the last job's container to be removed")
    wait_until(are_pruned, 60, "the earlier images to be unused", pause_s=1)
    assert f"build {DEPLOYMENTS}" in owner.laptop.must("nodeagent logs demo batch")
