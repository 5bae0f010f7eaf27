"""A container differs from what its owner meant: in its listeners, mounts, output or placement.

Each printed fix is followed, and is judged by its result.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from tests.journeys.first_cluster.test_1_birth import MAX_RSS_BYTES
from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import AWAIT_PORT
from tests.lab.faults.trials import Pair, Role, Script, follow, server, worker
from tests.lab.faults.trials.failed_tasks import create, runs
from tests.lab.faults.trials.pending_tasks import CREATE
from tests.lab.observers.diagnosis import diagnose, first_finding, wait_healthy
from tests.lab.rig import images
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.scenarios import volumes

# -- After a reboot, an application starts before its database, and stays alive without listening
# These tests come first, because nobody may run `diagnose` before the fault.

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
def shop(owner):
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


def test_an_agent_that_records_listeners_stays_within_its_memory(shop):
    print_memory(shop, "with five services")
    for machine in (shop.server, shop.worker):
        assert agent_load.used(machine).memory_bytes <= MAX_RSS_BYTES, machine.name


def test_a_service_that_no_longer_listens_is_named_first_and_its_fix_works(owner, shop):
    shop.worker.reboot(180)
    shop.worker.wait_booted(300)
    cluster.wait_ready([shop.worker])
    move = f"--constraint-rm {ON}manager --constraint-add {ON}worker"
    shop.run([server(f"docker service update -d {move} moved")])
    shop.run([server("docker service update -d --env-add QUIET=1 changed")])
    for name in ("app", "moved"):
        shop.wait_for(worker(f"docker logs $(docker ps -qf name=^{name}) | grep ENOTFOUND"), name)
    shop.wait_for(START_DB, "the database")

    for machine in (shop.worker, shop.server):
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

    follow(shop, finding, "server", "")
    shop.wait_for(APP_ANSWERS, "the application to answer again")
    follow(shop, first_finding(silent_services(shop.server, ["moved"])), "server", "")
    shop.wait_for(worker("docker exec $(docker ps -qf name=^moved) wget -qO- 127.0.0.1"), "moved")
    for machine in (shop.server, shop.worker):
        wait_healthy(machine, 180)


def test_the_history_is_forgotten_with_the_services(shop):
    shop.run([server("docker service ls -q | xargs docker service rm")])
    wait_for_history(shop, 0)
    print_memory(shop, "after the services' removal")


# -- Mounts, output, processes and placement

DISPOSABLE = "--label nodeagent.disposable=true"  # or swarm.data would warn about the bind mount
RUN = "docker run -d --stop-timeout 1"
#: It reads nothing the first time that it runs.
COLLECTOR = """
import os, socket, threading

def read(connection):
    while connection.recv(65536):
        pass

is_stuck = not os.path.exists("/run/collector-has-run")
open("/run/collector-has-run", "w").close()
listener, kept = socket.create_server(("127.0.0.1", 24224)), []
while True:
    kept.append(listener.accept()[0])
    if not is_stuck:
        threading.Thread(target=read, args=kept[-1:], daemon=True).start()
"""


@pytest.fixture
def pair(owner: volumes.Owner) -> Iterator[Pair]:
    """The cluster, whose services and containers are removed after each test."""
    made = Pair(owner["server1"], owner["worker1"])
    yield made
    made.run([server("docker service ls -q | xargs -r docker service rm")])
    made.run([worker("systemctl try-restart collector")], check=False)  # or its client never stops
    made.wait_for(worker("docker ps -aq | xargs -r docker rm -f"), "no containers")


def finding(pair: Pair, role: Role, status: str, words: str, *service: str) -> dict[str, Any]:
    """Wait for a finding with these words in its cause. A fault has to be the first finding."""

    def found() -> dict[str, Any] | Waiting:
        said = diagnose(pair.machine(role), *service)[1]
        rows = said["checks"]
        if status != "info":
            rows = [first_finding(said)] if said["verdict"]["check"] else []
        rows = [row for row in rows if row["status"] == status and words in row["cause"]]
        return rows[0] if rows else Waiting(said["verdict"])

    row = wait_until(found, 90, f"{status}: {words}", pause_s=2.0)
    print(status, row["cause"], *row["evidence"], *row["fix"], sep="\n")
    return row


def in_task(service: str, command: str) -> Script:
    return worker(f"docker exec $(docker ps -qf name={service}) sh -c {shlex.quote(command)}")


def saved(pair: Pair, container: str) -> list[str]:
    """Return each line of the saved files, as `PATH:TEXT`."""
    return pair.worker.sh(f"cd /var/backups/{container}*; grep -r . | sort").splitlines()


def test_a_replaced_file_is_found_and_the_task_gets_the_new_one(pair: Pair) -> None:
    mount = "--mount type=bind,src=/srv/Caddyfile,dst=/etc/Caddyfile"
    pair.run([worker("echo old >/srv/Caddyfile; touch -d yesterday /srv/Caddyfile")])
    pair.run([create("caddy", f"{DISPOSABLE} {mount} $BOX sleep 9999")])
    pair.wait_for(runs("caddy"), "its task")
    pair.run([worker("sed -i s/absent/new/ /srv/Caddyfile")])
    wait_healthy(pair.worker, 90)  # the content is the same

    pair.run([worker("sed -i s/old/new/ /srv/Caddyfile"), in_task("caddy", "grep old /etc/Cad*")])
    found = finding(pair, "server", "warn", "still has the old /srv/Caddyfile", "caddy")
    follow(pair, found, "server", "")
    pair.wait_for(in_task("caddy", "grep new /etc/Caddyfile"), "the new file")
    wait_healthy(pair.server, 90, "caddy")


def test_what_a_task_wrote_below_a_new_disk_is_saved(pair: Pair) -> None:
    pair.run([worker("mkdir /srv/late")])
    mount = "--mount type=bind,src=/srv/late,dst=/data"
    pair.run([create("late", f"{DISPOSABLE} {mount} $BOX sleep 9999")])
    pair.wait_for(runs("late"), "its task")
    pair.run([worker("mount -t tmpfs none /srv/late; echo disk >/srv/late/rows")])
    pair.run([in_task("late", "echo task >/data/rows")])

    found = finding(pair, "worker", "fail", "another disk at /data")
    follow(pair, found, "worker", "")
    pair.wait_for(in_task("late", "grep disk /data/rows"), "the disk's files")
    pair.run([worker(found["fix"][0])], check=False)  # pasted again, it must not overwrite the copy
    assert saved(pair, "late") == ["data/rows:task"]
    wait_healthy(pair.worker, 90)


def test_a_replaced_directory_and_a_deleted_file_are_saved_without_the_images_help(
    pair: Pair,
) -> None:
    pair.run(
        [
            worker("mkdir '/srv/my site'; echo only-copy >/srv/key"),
            worker(f"{RUN} --name site -v '/srv/my site:/www' $BOX sleep 9999"),
            worker(f"{RUN} --name keyed -v /srv/key:/key:ro $BOX sleep 9999"),
            worker("docker exec site sh -c 'echo upload >/www/a; rm /bin/tar /bin/cp'"),
            worker("cd /srv; mv 'my site' old; mkdir 'my site'; echo release >'my site/b'"),
        ]
    )
    follow(pair, finding(pair, "worker", "warn", "still has the old /srv/my site"), "worker", "")
    assert saved(pair, "site") == ["www/a:upload"]
    assert pair.worker.sh("docker exec site ls /www") == "b"

    pair.run([worker("rm /srv/key")])
    follow(pair, finding(pair, "worker", "warn", "no longer exists"), "worker", "")
    assert saved(pair, "keyed") == ["key:only-copy"]
    assert pair.worker.sh("docker exec keyed cat /key") == "only-copy", "it was not restarted"


def test_mounts_that_hide_the_images_files_are_found(pair: Pair) -> None:
    for version, day in (("1", "2020-01-01"), ("2", "2021-01-01")):
        page = f"mkdir /app; echo v{version} >/app/index.html; touch -d {day} /app/index.html"
        pair.run([worker(f"docker run --name v{version} {images.BOX_IMAGE} sh -ec '{page}'")])
        pair.run([worker(f"docker commit v{version} app:{version}")])
    pair.run(
        [
            worker("docker run --rm -v pages:/app app:1 true; mkdir /srv/html"),
            worker(f"{RUN} --name current -v pages:/app app:1 sleep 9999"),
            worker(f"{RUN} --name updated -v pages:/app app:2 sleep 9999"),
            worker(f"{RUN} --name emptied -v /srv/html:/app app:2 sleep 9999"),
            worker("docker exec updated grep v1 /app/index.html"),
        ]
    )
    found = finding(pair, "worker", "warn", "emptied has the empty directory /srv/html at /app")
    assert "the image has index.html there" in found["evidence"]
    pair.run([worker("echo mine >/srv/html/index.html")])
    wait_healthy(pair.worker, 90)
    causes = [row["cause"] for row in diagnose(pair.worker, "--only=use.disks")[1]["checks"]]
    assert causes == ["container updated has a volume at /app with older files than its image"]


def test_a_collector_that_does_not_read_is_found_before_and_after_the_task_blocks(
    pair: Pair,
) -> None:
    start = f"systemd-run --collect --unit collector python3 -c {shlex.quote(COLLECTOR)}"
    flood = "yes $(seq 250 | xargs) | head -c 10000000"  # more than all buffers take
    program = f"seq 3000; until [ -e /go ]; do sleep 1; done; {flood}; touch /done; sleep 9999"
    pair.run([worker(f"{start}\nport=24224; {AWAIT_PORT}")])
    pair.run([create("chatty", f"--log-driver fluentd $BOX sh -c '{program}'")])
    finding(pair, "worker", "warn", "service chatty may soon block on its output")

    pair.run([in_task("chatty", "touch /go")])
    finding(pair, "server", "fail", "chatty blocks on its output, because fluentd at", "chatty")
    pair.run([in_task("chatty", "[ ! -e /done ]")])
    follow(pair, finding(pair, "worker", "fail", "chatty blocks on its output"), "worker", "")
    pair.wait_for(in_task("chatty", "[ -e /done ]"), "the program to go on")
    wait_healthy(pair.worker, 90)


def test_a_container_that_writes_as_fast_as_it_can_is_not_blamed(pair: Pair) -> None:
    pair.run([worker(f"{RUN} --log-opt max-size=1m --name busy $BOX yes {'x' * 200}")])
    for _ in range(3):
        rows = diagnose(pair.worker, "--only=use.logs")[1]["checks"]
        assert [row["status"] for row in rows] == ["ok"], rows


def test_zombies_are_found_without_a_limit_and_an_init_reaps_them(pair: Pair) -> None:
    leak = in_task("leaky", "for i in $(seq 150); do (sleep 0.5 &); done; sleep 1")
    pair.run([create("leaky", "$BOX sleep 9999")])
    pair.wait_for(runs("leaky"), "its task")
    pair.run([leak])
    found = finding(pair, "server", "warn", "150 zombie processes, which sleep does not", "leaky")
    follow(pair, found, "server", "")
    pair.wait_for(in_task("leaky", "grep init /proc/1/comm"), "the new task")
    pair.run([leak])
    pair.wait_for(in_task("leaky", "! ps -o stat | grep Z"), "no zombies")
    wait_healthy(pair.server, 90, "leaky")


def test_replicas_on_one_node_are_a_note_and_the_fix_spreads_them(
    owner: volumes.Owner, pair: Pair
) -> None:
    pair.run(
        [
            server("docker node update --availability pause $WORKER"),
            server(f"{CREATE} --name web --replicas 2 $BOX sleep 9999"),
            server(
                f"{CREATE} --name held --replicas 2 --constraint node.role==manager $BOX top -b"
            ),
        ]
    )
    pair.wait_for(server("[ $(docker ps -q | wc -l) = 4 ]"), "all tasks")
    pair.run([server("docker node update --availability active $WORKER")])
    found = finding(pair, "server", "info", "service web has all 2 replicas on server1")
    said = owner.laptop.must("nodeagent diagnose demo --wait --timeout 90")
    assert re.findall(r"service (\w+) has all", " ".join(said.split())) == ["web"]

    follow(pair, found, "server", "")
    pair.wait_for(in_task("web", "true"), "a task on the worker")
    wait_healthy(pair.server, 90, "web")
    assert pair.server.sh("docker ps -qf name=web")
    assert "use.spread" not in owner.laptop.must("nodeagent diagnose demo")


def test_the_laptop_prints_the_notes_that_a_server_prints(owner: volumes.Owner, pair: Pair) -> None:
    pair.run([server("docker network create -d overlay --internal inside")])
    pair.run([create("shut", "--network inside $BOX sleep 9999")])
    wait_healthy(pair.server, 90, "shut")
    note = finding(pair, "server", "info", "only internal networks", "shut")
    for options in ("", "--node server1"):
        said = owner.laptop.must(f"nodeagent diagnose demo shut {options}")
        assert note["cause"] in " ".join(said.split())
    said = owner.laptop.must("nodeagent diagnose demo shut --json").removesuffix("exit 0")
    assert [each["cause"] for each in json.loads(said)["findings"]] == [note["cause"]]


def test_a_failed_socket_unit_is_broken_while_the_agent_is_still_new(pair: Pair) -> None:
    wait_healthy(pair.worker, 90)
    # An agent counts as new for two minutes, and `finding` gives up earlier.
    pair.run([worker("systemctl restart nodeagent; groupdel docker")])
    pair.run([worker("systemctl restart docker.socket docker")], check=False)
    found = finding(pair, "worker", "fail", "requires docker.socket, which does not start")
    assert "SocketGroup=docker" in found["cause"]
    follow(pair, found, "worker", "")
    pair.run([worker("docker run --rm $BOX true")])
    wait_healthy(pair.worker, 120)
