"""`exec --new`: commands in new containers of services that run, crash or are stopped."""

from __future__ import annotations

import os

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.laptop import Background
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

FLAVOUR = os.environ.get("FLAVOUR", "trixie")  # bookworm has Engine 20.10
TIMEOUT_S = 240
#: `bare:1` has BusyBox under the name `cat`, and nothing else. Its LD_PRELOAD is a library that
#: the node's loader accepts, but whose own libraries are missing.
IMAGES = f"""
docker tag {cluster.BOX_IMAGE} shop:1.0
mkdir /tmp/bare && cd /tmp/bare
docker run --rm shop:1.0 cat /proc/self/exe >cat
cp -L /usr/lib/*/libmount.so.1 preload.so
chmod 755 . cat preload.so
tar -c . | docker import --change 'ENV LD_PRELOAD=/preload.so' --change 'VOLUME /tmp' - bare:1
"""
STACK = """\
name: shop
x-idle: &idle {image: "shop:1.0", command: sleep 1d, stop_grace_period: 3s}
services:
  web:
    <<: *idle
    command: sh -c 'echo page >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'
    environment: {GREETING: hello}
    secrets: [word]
    configs: [note]
    healthcheck: {test: wget -qO- 127.0.0.1:8080, interval: 2s, start_period: 5m}
    ports: [{target: 8080, published: 8080, mode: host}]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.role == manager]}}
  bare:
    image: bare:1
    command: [/cat]
    user: "1234:1234"
    read_only: true
    cap_drop: [ALL]
    secrets: [word]
    deploy: {endpoint_mode: dnsrr, replicas: 0}
  db:
    <<: *idle
    volumes: [data:/data]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.role == worker]}}
  export:
    <<: *idle
    volumes: [data:/data]
    deploy: {endpoint_mode: dnsrr, replicas: 0}
  collector:
    <<: *idle
    volumes: [spool:/spool]
    deploy: {endpoint_mode: dnsrr, mode: global}
  migrate:
    <<: *idle
    command: echo migrated
    deploy: {endpoint_mode: dnsrr, mode: replicated-job}
secrets: {word: {file: ./word}}
configs: {note: {file: ./note}}
volumes: {data: , spool: }
"""
LEFTOVERS = """
docker ps --all --format '{{.Names}}' | sed -n /-exec-/p
docker volume ls --quiet | sed /^shop_/d
ls /run | sed -n /-exec-/p
docker service ls --format '{{.Name}}' 2>/dev/null | sed -n /-exec-/p
"""
LONG_COMMAND = "nodeagent exec demo web --new -- sh -c 'echo started; sleep 1d'"


@pytest.fixture(scope="module")
def shop(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21}, flavour=FLAVOUR, stand_ins=())
        cluster.on_all([*made.machines.values()], IMAGES)
        if FLAVOUR != "trixie":  # the lab's restic is built for trixie
            settings = made.laptop.home / "demo/cluster.yaml"
            settings.write_text(f"consul: {cluster.cluster_file(lab)['consul']}\n")
        made.laptop.must("nodeagent bootstrap demo machines.txt --servers server1 --open")
        for name, text in {"stack.yaml": STACK, "word": "hush\n", "note": "noted\n"}.items():
            (made.laptop.home / name).write_text(text)
        made.laptop.must("nodeagent deploy demo stack.yaml")
        yield made


def leftovers(shop: Owner) -> str:
    return "".join(machine.sh(LEFTOVERS) for machine in shop.machines.values())


def wait_for_removal(shop: Owner) -> None:
    wait_until(lambda: not (left := leftovers(shop)) or Waiting(left), TIMEOUT_S, "the removal")


def run_new(shop: Owner, words: str) -> list[str]:
    said = shop.laptop.type(f"nodeagent exec demo --new {words}")
    assert leftovers(shop) == "", said
    return said.splitlines()


def test_the_command_has_the_environment_files_and_networks_of_the_service(shop):
    script = "echo $GREETING; cat /run/secrets/word /note; wget -qO- web:8080; exit 7"
    said = run_new(shop, f"web -- sh -c '{script}'")
    assert said == ["hello", "hush", "noted", "page", "exit 7"]


def test_binary_data_passes_through_an_image_without_a_shell(shop):
    data = os.urandom(3_000_000)
    (shop.laptop.home / "in").write_bytes(data)
    assert run_new(shop, "bare -- /cat /run/secrets/word - <in >out") == ["exit 0"]
    assert (shop.laptop.home / "out").read_bytes() == b"hush\n" + data


def test_the_user_the_read_only_root_and_the_preloaded_library_apply(shop):
    files = "/proc/self/status /proc/mounts /proc/self/environ"
    said = "\n".join(run_new(shop, f"bare --node worker1 -- /cat {files}"))
    assert "Uid:\t1234" in said
    assert next(line for line in said.splitlines() if " / " in line).split()[3].startswith("ro")
    assert "LD_PRELOAD=/preload.so" in said


def test_a_finished_job_and_a_crashing_service(shop):
    assert run_new(shop, "migrate -- echo again") == ["again", "exit 0"]
    shop["server1"].sh("docker service create --detach --name crash --init shop:1.0 false")
    assert run_new(shop, "crash -- echo alive") == ["alive", "exit 0"]
    assert run_new(shop, "crash -- no-such-program")[-1] in ("exit 126", "exit 127")
    shop["server1"].sh("docker service rm crash")


def test_the_reason_of_a_rejected_task_is_printed(shop):
    shop["server1"].sh("docker service create --detach --name absent --replicas 0 absent:1")
    said = run_new(shop, "absent -- true")
    assert "No such image: absent:1" in " ".join(said)
    assert said[-1] == "exit 3"
    shop["server1"].sh("docker service rm absent")


def test_it_has_a_terminal_if_the_user_has_one(shop):
    screen = type_in_terminal(shop.laptop, "nodeagent exec demo web --new -- tty")
    assert (screen.words[:9], screen.exit_code) == ("/dev/pts/", 0)
    assert run_new(shop, "web -- tty") == ["not a tty", "exit 1"]


@pytest.mark.parametrize(("service", "path"), [("db", "/data"), ("collector", "/spool")])
def test_a_second_writer_is_refused_and_the_advice_works(shop, service, path):
    words = f"{service} --node worker1 -- sh -c 'echo row >{path}/new'"
    stop, start = shop.refused(f"nodeagent exec demo --new {words}")
    shop.laptop.must(stop)
    assert run_new(shop, words)[-1] == "exit 0"
    shop.laptop.must(start)
    assert volumes.run_in(shop["worker1"], f"shop_{service}", "cat", f"{path}/new") == "row"


def test_a_service_of_the_same_file_may_share_but_not_with_itself(shop):
    command = "nodeagent exec demo export --new -- sh -c 'ls /data >&2; echo started; sleep 1d'"
    first = Background.start(shop.laptop, "export", command)
    first.wait_for("started")
    assert "Wait until that command has ended" in shop.laptop.type(command)
    assert "at the same time" not in shop.laptop.type("nodeagent diagnose demo shop_db")
    assert "destroy data" not in shop.laptop.must("nodeagent deploy demo stack.yaml --plan")
    first.interrupt()
    assert (first.read("code").strip(), leftovers(shop)) == ("130", "")


def test_deploy_does_not_start_the_service_beside_the_command(shop):
    shop["server1"].sh("docker service scale --detach shop_db=0")
    command = Background.start(shop.laptop, "repair", LONG_COMMAND.replace("web", "db"))
    command.wait_for("started")
    said = shop.laptop.type("nodeagent deploy demo stack.yaml")
    assert "at the same time as service shop_db-exec-" in " ".join(said.split())
    assert said.endswith("exit 3")
    command.interrupt()
    shop["server1"].sh("docker service scale shop_db=1")


def test_the_new_container_gets_no_traffic(shop):
    def addresses():
        said = shop.laptop.must("nodeagent exec demo db -- nslookup web. 127.0.0.11")
        return {word for word in said.split() if word.startswith("10.")}

    before = addresses()
    command = Background.start(shop.laptop, "traffic", LONG_COMMAND)
    command.wait_for("started")
    during = addresses()
    command.interrupt()
    assert (len(before), during) == (1, before)


@pytest.mark.parametrize("signal", ["KILL", "STOP"])  # a stopped process is as silent as a lost one
def test_nothing_is_left_after_a_kill_or_a_lost_connection(shop, signal):
    record_pid = f"""sh -c 'echo $$ >own.pid; exec "$@"' sh {LONG_COMMAND}"""
    Background.start(shop.laptop, signal, record_pid).wait_for("started")
    shop.laptop.must(f"kill -{signal} $(cat own.pid)")
    try:
        running = "docker ps --quiet --filter name=-exec-"
        wait_until(lambda: not shop["server1"].sh(running), TIMEOUT_S, "the container to end")
        wait_for_removal(shop)
    finally:
        shop.laptop.type("kill -KILL $(cat own.pid)")
