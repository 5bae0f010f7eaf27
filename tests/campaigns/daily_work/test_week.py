"""A week with one stack: releases, a bad one, a move, a rollback, its removal and its restore.

It leaves the shared cluster without its first server, so this file's name has to sort last.
"""

from __future__ import annotations

import re

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.scenarios import volumes
from tests.lab.standins.laptop import Background
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

DEPLOY = "nodeagent deploy demo week.yaml"
STACK = """\
name: shop
services:
  db:
    image: postgres:17
    environment: {POSTGRES_USER: app, POSTGRES_PASSWORD_FILE: /run/secrets/word}
    secrets: [word]
    volumes: [database:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready --host 127.0.0.1, interval: 2s, start_period: 10m}
    deploy: {endpoint_mode: dnsrr}
  web:
    image: shop:1.0
    environment: [GREETING=hush-$RELEASE]
    secrets: [token]
    command: [sh, -c, "echo release $RELEASE; [ $RELEASE != bad ] && exec sleep 1d"]
    stop_signal: KILL
    depends_on: [db]
    deploy: {endpoint_mode: dnsrr}
secrets:
  word: {content: hush}
  token: {content: hush-$RELEASE}
volumes: {database: {}}
"""
PSQL = "psql --host 127.0.0.1 --port 15433 --username app -At --command"


def on_page(words: str) -> str:
    return pages.printed("deploy.md", words).strip()


def database_node(owner):
    nodes = owner.machines.values()
    return next(each for each in nodes if each.sh("docker ps -qf name=shop_db"))


def through_tunnel(owner, sql):
    tunnel = Background.start(
        owner.laptop, "week", "nodeagent tunnel demo shop_db 5432 --local 15433"
    )
    try:
        tunnel.wait_for("Forwarding")
        return owner.laptop.must(f'PGPASSWORD=hush {PSQL} "{sql}"').removesuffix("exit 0").split()
    finally:
        tunnel.interrupt()
        (owner.laptop.home / "week.code").unlink()


def test_the_logs_follow_a_second_release(owner):
    (owner.laptop.home / "week.yaml").write_text(STACK)
    owner.laptop.must(f"RELEASE=1 {DEPLOY}")
    assert re.search(r"shop_db +up", owner.laptop.must("nodeagent ps demo"))
    volumes.query(database_node(owner), "CREATE TABLE written (name text)", "shop_db")
    logs = Background.start(owner.laptop, "releases", "nodeagent logs demo shop -f")
    logs.wait_for("release 1")
    owner.laptop.must(f"RELEASE=2 {DEPLOY}")
    logs.wait_for("release 2")
    logs.interrupt()


def test_a_bad_release_is_rolled_back_after_a_move(owner):
    """The first one does not start, and is taken back. The second one is only wrong."""
    assert owner.laptop.type(f"RELEASE=bad {DEPLOY}").endswith("release 2, as before.\nexit 3")
    owner.laptop.must(f"RELEASE=wrong {DEPLOY}")
    rollback = on_page("rollback demo shop\n")
    source = database_node(owner)
    target = next(each for each in owner.machines.values() if each is not source)
    with volumes.writing([source, target], "shop_db") as writes:
        owner.laptop.must(f"nodeagent move demo shop_db {target.name}")
        database = volumes.container(target, "shop_db")
        screen = type_in_terminal(owner.laptop, rollback, "y")
        print(*screen.lines, sep="\n")
    assert (screen.exit_code, screen.broken_lines) == (0, [])
    assert volumes.container(target, "shop_db") == database
    inside = "nodeagent exec demo shop_web -- sh -c 'echo $GREETING $(cat /run/secrets/token)'"
    assert "hush-2 hush-2" in owner.laptop.must(inside)
    assert writes.rows <= set(through_tunnel(owner, "SELECT name FROM written"))


def test_the_releases_are_listed_without_secrets_and_are_in_the_backup(owner):
    said = owner.laptop.must(on_page("shop --list"))
    assert re.findall(r"UTC: (\w+)", said) == ["up", "up", "rolled", "up", "up"]
    assert "hush" not in said
    [file] = re.findall(r"\S+\.backup", owner.laptop.must("nodeagent backup demo --now"))[:1]
    assert "shop.release-5" in owner.laptop.must(f"nodeagent backup demo {file.split('/')[-1]}")


def test_a_worker_cannot_read_the_releases(owner):
    owner.rent({"worker1": 21})
    worker = owner["worker1"]
    owner.laptop.must("nodeagent add demo worker1 192.0.2.21 10.10.0.21 --open")
    worker.sh(f"docker tag {cluster.BOX_IMAGE} shop:1.0")  # as the other nodes have it
    assert "not a swarm manager" in worker.sh("docker config ls 2>&1", check=False)
    assert worker.sh("grep -rla shop.release /var/lib/docker/swarm /var/lib/nodeagent || :") == ""
    assert "release" not in worker.sh(
        "nodeagent consul kv get -recurse -keys nodeagent/demo/nodes/"
    )


def test_the_stack_is_removed_with_its_volume_and_restored_with_all_rows(owner):
    """The database is written to until the command stops it."""
    node = database_node(owner)
    with volumes.writing([node], "shop_db") as writes:
        screen = type_in_terminal(owner.laptop, on_page("shop --volumes"), "y")
        print(*screen.lines, sep="\n")
        assert (screen.exit_code, screen.broken_lines) == (0, [])
        left = "for it in volume network; do docker $it ls -qf name=shop; done"
        assert [each.sh(left) for each in owner.machines.values()] == [""] * len(owner.machines)
        objects = "for it in service secret config; do docker $it ls -q; done"
        assert owner["server1"].sh(objects) == ""
        assert '"data_faults": []' in owner.laptop.must("nodeagent status demo --json")
        [restore] = volumes.commands_in("\n".join(screen.lines))
        assert restore == on_page("nodeagent restore")
        owner.laptop.must(restore)
    assert writes.rows <= set(through_tunnel(owner, "SELECT name FROM written"))


def test_without_the_first_server_the_stack_is_released_rolled_back_and_removed(owner):
    if database_node(owner) is owner["server1"]:
        owner.laptop.must("nodeagent move demo shop_db worker1")
    owner["server1"].sh("docker node update --availability drain server1")
    owner.laptop.must(f"RELEASE=2 {DEPLOY}")
    node = database_node(owner)
    owner["server1"].kill()
    owner.laptop.must(f"RELEASE=3 {DEPLOY} && nodeagent rollback demo shop")
    assert f"shop_database on {node.name}" in owner.laptop.must(on_page("undeploy demo shop\n"))
    assert (
        node.sh("docker volume ls -qf name=shop_database; docker ps -qf name=shop_")
        == "shop_database"
    )
