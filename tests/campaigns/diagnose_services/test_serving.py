"""After a reboot, an application starts before its database, and stays alive without listening.

Nobody runs `diagnose` before the fault.
"""

from __future__ import annotations

import json
import shlex

import pytest

from tests.journeys.first_cluster.test_1_birth import MAX_RSS_BYTES
from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.faults.trials import Pair, follow, server, worker
from tests.lab.faults.trials.pending_tasks import CREATE
from tests.lab.observers.diagnosis import diagnose, first_finding, wait_healthy
from tests.lab.rig.host import LabError, Waiting, wait_until

LISTEN = "echo up >/tmp/index.html; exec httpd -f -p 80 -h /tmp"
APP = shlex.quote(
    f'if [ -z "$QUIET" ] && timeout 9 wget -qO- db; then {LISTEN}; fi; '
    "echo Error: getaddrinfo ENOTFOUND db; exec sleep 9999"
)
# Its name resolves once it is healthy, and the test decides when that is.
DB_OPTIONS = "--health-cmd 'test -e /tmp/ready' --health-interval 2s --health-start-period 1h"
START_DB = worker(
    'docker exec "$(docker ps -qf name=^db)" touch /tmp/ready\n'
    'docker ps -f name=^db | grep -F "(healthy"'
)
APP_ANSWERS = server("curl -sf -m 5 $WORKER_ADDRESS:8080")
ON = "node.role=="


@pytest.fixture(scope="module")
def pair(owner):
    """`moved` will go to the worker, `changed` will get a variable, and `idle` never listens."""
    made = Pair(owner["server1"], owner["worker1"])
    print_memory(made, "without services")
    create = f"{CREATE} --network shop --constraint {ON}"
    made.run([server("docker network create --driver overlay shop")])
    made.run([server(f"{create}worker --name db {DB_OPTIONS} $BOX sh -c '{LISTEN}'")])
    made.wait_for(START_DB, "the database")
    port = "--publish mode=host,published=8080,target=80"
    made.run(
        [
            server(f"{create}worker --name app {port} $BOX sh -c {APP}"),
            server(f"{create}manager --name moved $BOX sh -c {APP}"),
            server(f"{create}manager --name changed $BOX sh -c {APP}"),
            server(f"{create}worker --name idle $BOX sleep 9999"),
        ]
    )
    made.wait_for(APP_ANSWERS, "the application")
    wait_for_history(made, 4)
    return made


def print_memory(pair, when):
    for machine in (pair.server, pair.worker):
        print(f"{machine.name}, {when}: {agent_load.used(machine).memory_bytes / 1e6:.1f} MB")


def wait_for_history(pair, count):
    def has_count():
        try:
            served = json.loads(cluster.consul_kv(pair.server, "services/served"))["by_service"]
        except LabError as error:
            return Waiting(error)
        return len(served) == count or Waiting(served)

    wait_until(has_count, 180, f"{count} services in the history", pause_s=3.0)


def silent_services(machine, expected):
    """Wait until `diagnose` lists these services as silent, and nothing before them."""

    def found():
        said = diagnose(machine)[1]
        rows = [
            row for row in said["checks"] if (row["id"], row["status"]) == ("use.serving", "fail")
        ]
        is_first = said["verdict"]["check"] == "use.serving"
        is_complete = [row["service"] for row in rows] == expected
        return said if is_first and is_complete else Waiting(said["verdict"])

    return wait_until(found, 400, f"{expected} on {machine.name}", pause_s=10.0)


def test_an_agent_that_records_listeners_stays_within_its_memory(pair):
    print_memory(pair, "with five services")
    for machine in (pair.server, pair.worker):
        assert agent_load.used(machine).memory_bytes <= MAX_RSS_BYTES, machine.name


def test_a_service_that_no_longer_listens_is_named_first_and_its_fix_works(owner, pair):
    pair.worker.reboot(180)
    pair.worker.wait_booted(300)
    cluster.wait_ready([pair.worker])
    move = f"--constraint-rm {ON}manager --constraint-add {ON}worker"
    pair.run([server(f"docker service update -d {move} moved")])
    pair.run([server("docker service update -d --env-add QUIET=1 changed")])
    for name in ("app", "moved"):
        pair.wait_for(worker(f"docker logs $(docker ps -qf name=^{name}) | grep ENOTFOUND"), name)
    pair.wait_for(START_DB, "the database")

    for machine in (pair.worker, pair.server):
        finding = first_finding(silent_services(machine, ["app", "moved"]))
        print(machine.sh("nodeagent diagnose", check=False, timeout_s=120))
        assert finding["cause"] == (
            "service app runs on worker1, but no longer accepts connections on port 80"
        )
        assert "its log: Error: getaddrinfo ENOTFOUND db" in finding["evidence"]
        assert finding["fix"] == ["docker service update --detach --force app  # on a server"]

    for words in ("", "app"):
        said = owner.laptop.type(f"nodeagent diagnose demo {words}")
        assert said.endswith("exit 3")
        assert "service app runs on worker1, but no longer" in " ".join(said.split())[:200]
        assert "ENOTFOUND db" in said
        assert finding["fix"][0] in said

    follow(pair, finding, "server", "")
    pair.wait_for(APP_ANSWERS, "the application to answer again")
    follow(pair, first_finding(silent_services(pair.server, ["moved"])), "server", "")
    pair.wait_for(worker("docker exec $(docker ps -qf name=^moved) wget -qO- 127.0.0.1"), "moved")
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 180)


def test_the_history_is_forgotten_with_the_services(pair):
    pair.run([server("docker service ls -q | xargs docker service rm")])
    wait_for_history(pair, 0)
    print_memory(pair, "after the services' removal")
