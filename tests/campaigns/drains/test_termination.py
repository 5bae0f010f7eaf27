"""A provider cuts the power 30 s after its notice, while a new task is still starting."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator

import pytest

from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers import traffic
from tests.lab.rig import metadata
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order

SERVER = {"server-t1": "10.10.9.11"}
NOTICE_S = 30
#: It needs 7 s from its first SIGTERM, and then leaves a file with its name.
DATABASE = shlex.quote(
    """trap 'trap "" TERM; sleep 7; touch /data/$0; exit' TERM; sleep 9999 & wait"""
)
DATA = "--mount=type=bind,source=/srv,target=/data"


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[owners_machines.Site]:
    metadata.serve(lab)
    with owners_machines.site(
        lab, tmp_path_factory.mktemp("owner"), backups={"every": "never"}
    ) as made:
        made.begin(SERVER)
        yield made


def busy_worker(site: owners_machines.Site, number: int, kind: str) -> Machine:
    """Make a worker that runs `database`, and `slow`, whose new task stays starting elsewhere."""
    server, name = site["server-t1"], f"worker-t{number}"
    server.sh("docker service ls -q | xargs -r docker service rm")
    site.keys["machine"] = kind
    site.user_data(SERVER)
    [worker] = site.make({name: f"10.10.9.{20 + number}"})
    metadata.preempt(worker, is_preempted=False)
    site.boot([worker])
    cluster.wait_ready([worker])
    wait_until(lambda: name in cluster.swarm_nodes(server), 60, "the Swarm to list the worker")
    worker.sh("touch /srv/healthy")
    create = "docker service create --quiet --detach --no-resolve-image"
    server.sh(
        "docker node update --availability=pause server-t1\n"
        f"{create} --name=slow --update-order=start-first {DATA},readonly --stop-signal=KILL "
        "--health-cmd='test -e /data/healthy' --health-start-period=1h "
        f"{cluster.BOX_IMAGE} sleep 99999\n"
        f"{create} --name=database {DATA} {cluster.BOX_IMAGE} sh -c {DATABASE} task"
    )
    traffic.wait_running(server, {"slow": 1, "database": 1})
    server.sh("docker node update --availability=active server-t1")
    return worker


def cut_power(worker: Machine, deadline: float) -> list[str]:
    """Return the containers that have ended in good order by then."""
    wait_until(lambda: not worker.running or time.time() > deadline, 2 * NOTICE_S, "the deadline")
    worker.kill()
    ended = {path.name: path.stat().st_mtime for path in (worker.upper / "srv").iterdir()}
    del ended["healthy"]
    print({name: f"{deadline - at:.1f} s before the deadline" for name, at in ended.items()})
    return sorted(ended)


def assert_move_was_tried(server: Machine) -> None:
    """Only a new task that does not run yet makes the machine wait."""
    journal = server.journal("nodeagent", since="-60s")
    assert re.search("waiting for the new tasks? of slow", journal), journal


def preempt_and_shut_down(worker: Machine) -> list[str]:
    """As at Google, where the notice and the shutdown come together; return as `cut_power`."""
    worker.sh(f"docker run --detach {DATA} {cluster.BOX_IMAGE} sh -c {DATABASE} container")
    deadline = time.time() + NOTICE_S
    metadata.preempt(worker, is_preempted=True)
    worker.run("systemctl", "--no-block", "poweroff")
    return cut_power(worker, deadline)


def test_a_shutdown_stops_the_containers_before_the_deadline(site: owners_machines.Site) -> None:
    worker = busy_worker(site, 1, "disposable")
    assert preempt_and_shut_down(worker) == ["container", "task"]
    assert_move_was_tried(site["server-t1"])


def test_a_permanent_machine_keeps_the_deadline_while_no_server_answers(
    site: owners_machines.Site,
) -> None:
    server, worker = site["server-t1"], busy_worker(site, 2, "permanent")
    server.sh("systemctl stop nodeagent")
    try:
        assert preempt_and_shut_down(worker) == ["container", "task"]
        assert "worker-t2/drain" in cluster.ask_consul(server, "kv/?keys"), "it has not waited"
    finally:
        server.sh("systemctl start nodeagent", timeout_s=90)


def test_a_notice_without_a_shutdown_stops_the_tasks_before_the_deadline(
    site: owners_machines.Site,
) -> None:
    worker = busy_worker(site, 3, "disposable")
    deadline = time.time() + NOTICE_S
    metadata.preempt(worker, is_preempted=True)
    assert cut_power(worker, deadline) == ["task"]
    assert_move_was_tried(site["server-t1"])
