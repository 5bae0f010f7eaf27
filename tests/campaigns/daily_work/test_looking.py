"""`ps`, `logs` and `tunnel`, while a stack is released, crashes, moves and loses a node."""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from dataclasses import replace
from typing import Any

import psutil
import pytest

from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.laptop import Background
from tests.lab.standins.reader import Reader
from tests.lab.standins.terminal import type_in_terminal
from tests.unit.agent.status.test_status import assert_fits

pytestmark = pytest.mark.in_order

TIMEOUT_S = 240
CANARY = "canary-of-the-environment"
#: `web` numbers its lines, on both streams, and serves a large file on its loopback address.
STACK = f"""\
name: shop
services:
  db:
    image: postgres:17
    environment: {{POSTGRES_USER: shop, POSTGRES_PASSWORD_FILE: /run/secrets/word}}
    secrets: [word]
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {{test: pg_isready -h 127.0.0.1 -U shop, interval: 2s, start_period: 10m}}
    deploy: {{endpoint_mode: dnsrr}}
  migrate:
    image: shop:${{RELEASE:-1.0}}
    command: echo migrated
    deploy: {{mode: replicated-job, endpoint_mode: dnsrr}}
  web:
    image: shop:${{RELEASE:-1.0}}
    environment: {{GREETING: {CANARY}}}
    command:
      - sh
      - -c
      - |
        trap 'echo $$HOSTNAME bye; exit' TERM
        trap 'echo $$HOSTNAME bye; exit 7' USR1
        head -c 30000000 /dev/urandom >/tmp/large
        httpd -p 127.0.0.1:8080 -h /tmp
        while n=$$((n + 1)); do echo $$HOSTNAME $$n >&$$((n % 2 + 1)); sleep 0.5; done
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      placement: {{max_replicas_per_node: 1}}
secrets: {{word: {{file: ./word}}}}
volumes: {{data: }}
"""
ODD = r"""
name: a-stack-with-a-rather-long-name
x-service: &service
  image: shop:1.0
  stop_signal: KILL
  deploy: {endpoint_mode: dnsrr}
  command:
    - sh
    - -c
    - |
      printf '\033]0;title\007\033[2J\033[31mred\033[0m\r\302\233Hend\n'
      head -c 40000 /dev/zero | tr '\0' x; echo
      head -c 3000 /dev/urandom; echo
      echo done; exec sleep 1d
services:
  plain: *service
  terminal: {<<: *service, tty: true}
  json-file: {<<: *service, logging: {driver: json-file}}
  local: {<<: *service, logging: {driver: local}}
  journald: {<<: *service, logging: {driver: journald}}
  without-any-log: {<<: *service, logging: {driver: none}}
"""
PSQL = "PGPASSWORD=hush psql --host 127.0.0.1 --port 15432 --username shop -At --command"


@pytest.fixture(scope="module")
def shop(owner):
    (owner.laptop.home / "stack.yaml").write_text(STACK)
    (owner.laptop.home / "word").write_text("hush")
    owner.laptop.must("nodeagent deploy demo stack.yaml")
    yield owner
    owner["server2"].sh("docker stack rm shop")


@pytest.fixture(scope="module")
def follower(shop):
    started = Background.start(shop.laptop, "follower", "nodeagent logs demo shop --since 1d -f")
    started.wait_for("migrated")
    yield started
    started.interrupt()


@pytest.fixture(scope="module")
def tunnel(shop):
    started = Background.start(shop.laptop, "tunnel", "nodeagent tunnel demo db 5432 --local 15432")
    started.wait_for("Forwarding")
    yield started
    started.interrupt()


def listed(owner: Owner, name: str = "shop") -> dict[str, Any]:
    said = owner.laptop.must(f"nodeagent ps demo {name} --json >ps.json")
    text = (owner.laptop.home / "ps.json").read_text()
    assert CANARY not in said + text
    assert_fits(json.loads(text), "ps.schema.json")
    return dict(json.loads(text))


def service(owner: Owner, name: str) -> dict[str, Any]:
    return dict(listed(owner, name)["services"][0])


def wait_until_up(owner: Owner, name: str) -> None:
    wait_until(lambda: service(owner, name)["state"] == "up", TIMEOUT_S, name, pause_s=3)


def wait_for_no_script(owner: Owner) -> None:
    def has_none() -> bool | Waiting:
        left = [each.sh("pgrep -af 'python3 -IS[c]' || :") for each in owner.machines.values()]
        return not any(left) or Waiting(str(left))

    wait_until(has_none, 60, "the scripts on the nodes to end")


def numbers_by_task(log: str) -> dict[str, list[str]]:
    found = defaultdict(list)
    for hostname, number in re.findall(r"^shop_web\.\d .* (\w{12}) (\d+|bye)$", log, re.MULTILINE):
        found[hostname].append(number)
    return found


def assert_complete(follower: Background, owner: Owner) -> None:
    """No task's numbers have a gap or a repetition, and no line of the logs so far is missing."""
    owner.laptop.must("nodeagent logs demo shop --since 1d >history")
    history = (owner.laptop.home / "history").read_text()

    def missing() -> Counter[tuple[str, ...]]:
        expected, followed = (
            Counter(tuple(line.split()) for line in log.splitlines())
            for log in (history, follower.read())
        )
        return expected - followed

    wait_until(lambda: not missing() or Waiting(str(missing())), 60, "the follower to catch up")
    for hostname, numbers in numbers_by_task(follower.read()).items():
        counted = sorted(int(each) for each in numbers if each != "bye")
        assert counted == list(range(1, len(counted) + 1)), hostname
        assert numbers.count("bye") <= 1
    times = [re.findall(r"\d\d:\d\d:\d\d", line)[0] for line in history.splitlines()]
    assert times == sorted(times) or times[0] > times[-1], "unless midnight has passed"


def test_the_page_as_it_is_printed(shop):
    laptop = shop.laptop
    started: list[Background] = []
    reader = Reader(replace(laptop, typed_before="export PGPASSWORD=hush\n"), [], 0)
    for step in pages.steps("applications.md"):
        if isinstance(step, pages.File):
            (laptop.home / step.name).write_text(step.text)
        elif "--follow" in step.text or " tunnel " in step.text:
            started.append(Background.start(laptop, f"page{len(started)}", step.text))
            started[-1].wait_for(r"shop_web\.\d|Forwarding")
            assert step.missing(started[-1].read()) == []
        else:
            reader.type(step)
    for each in started:
        each.interrupt()
        assert (each.read("code"), each.read("err")) == ("130\n", "")
    wait_for_no_script(shop)
    assert service(shop, "web")["wanted"] == 3
    wait_until_up(shop, "web")


def test_a_closed_pipe_ends_even_a_silent_log(shop):
    shop.laptop.must("set -o pipefail; timeout 120 nodeagent logs demo migrate -f | head -1")
    wait_for_no_script(shop)


def test_odd_logs_do_no_harm(shop):
    laptop, stack = shop.laptop, "a-stack-with-a-rather-long-name"
    (laptop.home / "odd.yaml").write_text(ODD)
    laptop.must("nodeagent deploy demo odd.yaml")
    said = laptop.type(f"nodeagent logs demo {stack} --lines 100 >odd.out")
    assert re.fullmatch(r"nodeagent: no log of \S+without-any-log.1 on .*\nexit 6", said), said
    log = (laptop.home / "odd.out").read_text()
    assert not re.search(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]", log)
    for name in ("plain", "terminal", "json-file", "local", "journald"):
        lines = [line for line in log.splitlines() if line.startswith(f"{stack}_{name}.1 ")]
        assert lines[0].endswith(" redend"), name
        assert lines[1].endswith(f" {'x' * 40000}"), name
        assert lines[-1].endswith(" done"), name
    for command in ("ps demo", f"ps demo {stack}", "ps demo shop", "logs demo db"):
        screen = type_in_terminal(laptop, f"nodeagent {command}")
        print("\n".join(screen.lines))
        assert (screen.broken_lines, screen.exit_code) == ([], 0)
    shop["server1"].sh(f"docker stack rm {stack}")


def test_a_tunnel_to_the_loopback_carries_large_files_at_once(shop):
    laptop = shop.laptop
    web = Background.start(laptop, "web", "nodeagent tunnel demo web.1 8080")
    web.wait_for("Forwarding")
    assert laptop.must("ss -Hltn sport = :8080").split()[3] == "127.0.0.1:8080"
    digest = laptop.must("nodeagent exec demo web.1 -- md5sum /tmp/large").split()[0]
    get = "curl -sS --noproxy 127.0.0.1 127.0.0.1:8080/large"
    said = laptop.must(f"time (for n in $(seq 12); do {get} | md5sum & done; wait)")
    assert said.count(digest) == 12
    laptop.must(f"{get} | head -c 100000 | wc -c")

    [command] = re.findall("nodeagent tunnel .*", laptop.type("nodeagent tunnel demo web.1 8080"))
    second = Background.start(laptop, "second", command)
    second.wait_for("Forwarding 127.0.0.1:8081")
    second.interrupt()
    web.interrupt()
    wait_for_no_script(shop)


@pytest.mark.parametrize(
    ("command", "sentence", "exit_code"),
    [
        ("nodeagent tunnel demo db 5433", "nothing listens on .*; it listens on 5432", 3),
        ("nodeagent tunnel demo migrate 8080", "no task of migrate can be reached: none runs.*", 3),
        ("setpriv --bounding-set -net_bind_service nodeagent tunnel demo db 80", "only root .*", 2),
    ],
)
def test_a_tunnel_that_cannot_work_says_why(shop, command, sentence, exit_code):
    said = shop.laptop.type(f"timeout 120 {command}")
    assert re.fullmatch(f"nodeagent: {sentence}\nexit {exit_code}", said), said


@pytest.mark.usefixtures("tunnel")
def test_the_database_asks_for_its_password(shop):
    said = shop.laptop.type(f"{PSQL.replace('hush', 'wrong')} 'SELECT 1'")
    assert "password authentication failed" in said


def test_a_second_release(shop, follower, tunnel):
    shop.laptop.must(f"{PSQL} 'CREATE TABLE orders AS SELECT generate_series(1, 100000) AS id'")
    shop.laptop.must("RELEASE=1.1 nodeagent deploy demo stack.yaml")
    web = service(shop, "web")
    assert (web["state"], web["image"], web["running"], web["restarts"]) == ("up", "shop:1.1", 2, 0)
    assert_complete(follower, shop)
    assert follower.read("err") == tunnel.read("err") == ""


@pytest.mark.usefixtures("tunnel")
def test_a_restart(shop, follower):
    laptop = shop.laptop

    def tasks(name):
        return {each["id"] for each in listed(shop, name)["tasks"] if each["state"] == "running"}

    def releases():
        return shop["server1"].sh("docker config ls --quiet")

    old, stored = tasks("web") | tasks("db"), releases()
    assert "shop_migrate is left out" in laptop.must("nodeagent restart shop --timeout 5m")
    assert {service(shop, name)["state"] for name in ("web", "db")} == {"up"}
    new = tasks("web") | tasks("db")
    assert (len(new), new & old) == (3, set())
    assert laptop.must(f"{PSQL} 'SELECT count(*) FROM orders'") == "100000\nexit 0"
    laptop.must("RELEASE=1.1 nodeagent deploy demo stack.yaml")
    assert (tasks("web") | tasks("db"), releases()) == (new, stored)
    assert laptop.must("nodeagent exec -u 7 -w /tmp web.1 sh -c 'id -u; pwd'") == "7\n/tmp\nexit 0"
    assert_complete(follower, shop)


def test_a_crash(shop, follower, tunnel):
    shop.laptop.must("nodeagent exec demo web.1 -- sh -c 'hostname; kill -USR1 1' >crashed")
    hostname = (shop.laptop.home / "crashed").read_text().strip()
    [node] = service(shop, "db")["nodes"]
    shop[node].sh("docker kill $(docker ps --quiet --filter name=shop_db)")
    wait_until(lambda: shop.laptop.type(f"{PSQL} 'SELECT 1'") == "1\nexit 0", TIMEOUT_S, "psql")
    assert "Reconnected" in tunnel.read("err")
    wait_until_up(shop, "web")
    assert service(shop, "web")["restarts"] == 1
    assert "non-zero exit (7)" in shop.laptop.must("nodeagent ps demo shop")
    assert f"{hostname} bye" in shop.laptop.must("nodeagent logs demo web.1 --lines 2")
    assert_complete(follower, shop)


def test_a_move(shop, follower, tunnel):
    shop.laptop.must("nodeagent backup demo --now")
    target = "server3" if service(shop, "db")["nodes"] == ["server2"] else "server2"
    shop.laptop.must(f"nodeagent move demo shop_db {target} --yes")
    assert shop.laptop.must(f"{PSQL} 'SELECT count(*) FROM orders'") == "100000\nexit 0"
    assert f"Reconnected to db on {target}." in tunnel.read("err")
    [volume] = listed(shop)["volumes"]
    assert (volume["name"], volume["node"]) == ("shop_data", target)
    assert volume["last_backup_at"]
    follower.wait_for(rf"shop_db\.1 +{target} .* ready to accept connections")
    assert_complete(follower, shop)
    assert follower.read("err") == ""


def test_the_ssh_sessions_are_cut(shop, follower, tunnel):
    for command in (follower, tunnel):
        children = psutil.Process(int(command.read("pid"))).children(recursive=True)
        for process in children:
            if process.name() == "ssh":
                process.kill()
    follower.wait_for("no log from", "err")
    assert shop.laptop.must(f"{PSQL} 'SELECT 1'") == "1\nexit 0"
    assert_complete(follower, shop)


def test_the_first_server_goes_down_and_returns(shop, follower, tunnel):
    laptop, server = shop.laptop, shop["server1"]
    laptop.must("RELEASE=1.1 nodeagent deploy demo stack.yaml more.yaml")
    server.kill()
    wait_until(lambda: laptop.type("nodeagent ps demo").endswith("exit 0"), TIMEOUT_S, "a leader")
    said = laptop.type("timeout 120 nodeagent logs demo web --lines 1")
    assert re.search(r"no log from server1: .*server2.*exit 6$", said, re.DOTALL), said
    follower.wait_for("(?s)(no log from server1.*){2}", "err")  # the first was for the cut session
    wait_until(lambda: service(shop, "web")["state"] == "failing", TIMEOUT_S, "ps", pause_s=3)
    assert re.search(r"shop_web +failing +2/3", laptop.must("nodeagent ps demo shop"))
    other = Background.start(laptop, "other", "nodeagent tunnel demo db 5432 --local 25432")
    other.wait_for("Forwarding")
    laptop.must(f"{PSQL} 'SELECT 1' --port 25432")
    other.interrupt()

    server.boot()
    cluster.wait_ready([server])
    wait_until_up(shop, "web")
    assert_complete(follower, shop)
    follower.interrupt()
    tunnel.interrupt()
    wait_for_no_script(shop)
