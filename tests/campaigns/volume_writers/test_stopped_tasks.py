"""Data that no running task has is still data. The second step needs the first."""

from __future__ import annotations

import pytest

from tests.campaigns.volume_moves.test_anonymous_and_binds import follow, wait_for_output
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import volumes

pytestmark = pytest.mark.in_order

#: PostgreSQL only reloads its settings on SIGHUP, so it stops at the end of its grace period.
UNNAMED = """\
version: "3.8"
services:
  db:
    image: postgres:17
    environment: [POSTGRES_USER=app, POSTGRES_PASSWORD_FILE=/etc/hostname]
    volumes: [/var/lib/postgresql/data]
    stop_signal: SIGHUP
    stop_grace_period: 10s
    healthcheck: {test: pg_isready --host 127.0.0.1, interval: 1s, start_period: 10m}
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.role==worker]}}
"""
KILLED_DEPLOY = """
nodeagent deploy demo old.yaml --name old >said 2>&1 &
until grep -q 'Waiting for a container' said; do kill -0 $! || exit 1; sleep 0.2; done
kill -9 $!
"""
STOPPED = "has data in an anonymous volume of a stopped task"


def assert_data_counts(owner, service):
    """Return the refusal of `remove`."""
    for command in ("drain demo worker1", "remove demo worker1 --yes"):
        said = owner.laptop.type(f"nodeagent {command}")
        assert said.endswith("exit 3"), said
        assert f"{service} {STOPPED}" in " ".join(said.split())
    wait_for_output(owner, "nodeagent status demo", f"{service} {STOPPED}")
    wait_for_output(owner, "nodeagent diagnose demo", f"{service} {STOPPED}")
    wait_for_output(owner, "nodeagent backup demo", f"/var/lib/postgresql/data of {service}")
    return said


def test_no_row_is_lost_after_a_deployment_was_killed_while_it_carried_them(owner):
    server, worker = owner["server1"], owner["worker1"]
    (owner.laptop.home / "old.yaml").write_text(UNNAMED)
    server.write("/root/old.yaml", UNNAMED)
    server.sh("docker stack deploy --resolve-image never -c /root/old.yaml old", timeout_s=60)
    with volumes.writing([worker], "old_db") as writes:
        owner.laptop.must(KILLED_DEPLOY)
        wait_until(lambda: not worker.sh("docker ps -aqf name=old_db"), 60, "its task to be gone")
        assert "run `nodeagent deploy`" in assert_data_counts(owner, "old_db")

        server.sh("docker service scale --detach old_db=1")
        assert volumes.query(worker, "SELECT to_regclass('written')", "old_db") == ""
        switch = owner.refused("nodeagent deploy demo old.yaml --name old")[0]
        owner.laptop.must(switch)
    assert writes.rows <= volumes.written_rows(worker, "old_db")
    owner.laptop.must("nodeagent drain demo worker1 && nodeagent drain demo worker1 --back")


def test_a_node_with_the_only_copy_is_not_removed_and_comes_back(owner):
    server, worker = owner["server1"], owner["worker1"]
    rows = volumes.written_rows(worker, "old_db")
    cluster.edit_spec(server, reaper={"after": "10s"})
    worker.kill()
    wait_for_output(owner, "nodeagent status demo", "nodeagent remove demo worker1 --destroyed")
    assert "has the only copy of old_db." in " ".join(server.sh("nodeagent diagnose || :").split())
    cluster.edit_spec(server, reaper=None)
    worker.boot()
    cluster.wait_ready([server, worker])
    assert volumes.written_rows(worker, "old_db") == rows
    owner.laptop.must("nodeagent undeploy demo old --volumes --yes")
    volumes.wait_forgotten(server, "worker1", "old_db.var-lib-postgresql-data")


def test_the_rows_of_a_crashed_task_are_kept_by_following_the_advice(owner):
    server, worker = owner["server1"], owner["worker1"]
    options = "--env POSTGRES_USER=app --env POSTGRES_PASSWORD_FILE=/etc/hostname"
    options += " --health-cmd 'pg_isready --host 127.0.0.1' --health-interval 1s"
    options += " --health-start-period 10m --restart-delay 1s --mount dst=/var/lib/postgresql/data"
    server.sh(f"{volumes.CREATE} --name db --constraint node.role==worker {options} postgres:17")
    with volumes.writing([worker]) as writes:
        worker.sh(f"docker kill {volumes.container(worker, 'db')}")
        assert volumes.query(worker, "SELECT to_regclass('written')") == ""
        assert_data_counts(owner, "db")
        follow(owner, owner.laptop.type("nodeagent drain demo worker1").partition("Or, to")[0])
    assert writes.rows <= volumes.written_rows(worker)

    # The empty database that ran meanwhile is a stopped task now, and is given up.
    said = owner.laptop.type("nodeagent drain demo worker1")
    follow(owner, said.partition("Or, to delete that data:")[2])
    wait_for_output(owner, "nodeagent drain demo worker1", "exit 0")  # after the node's next report
    owner.laptop.must("nodeagent drain demo worker1 --back")
    assert writes.rows <= volumes.written_rows(worker)
