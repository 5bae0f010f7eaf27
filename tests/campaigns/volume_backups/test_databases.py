"""Real databases are backed up under load, and each backup is restored and checked."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.campaigns.volume_backups.conftest import Node, at
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import POSTGRES, container, query

BACKUPS = 10
SUMS = " UNION ".join(
    f"SELECT coalesce(sum({column}), 0) FROM pgbench_{table}"
    for column, table in (
        *(("abalance", "accounts"), ("bbalance", "branches")),
        *(("tbalance", "tellers"), ("delta", "history")),
    )
)
AMCHECK = """
CREATE EXTENSION amcheck;
SELECT count(*) FROM pg_class, verify_heapam(oid) WHERE relname ~ '^pgbench' AND relkind = 'r';
SELECT count(bt_index_parent_check(oid, true)) FROM pg_class WHERE relname ~ '^pgbench.*pkey'
"""
#: It moves money between 50,000 accounts of 1 KB each, in WAL mode.
SQLITE_WRITER = """
import os, random, sqlite3, time
db = sqlite3.connect("/data/bank.db", isolation_level=None)
db.execute("PRAGMA journal_mode=WAL")
db.execute("CREATE TABLE IF NOT EXISTS accounts (id INTEGER PRIMARY KEY, balance, filler)")
db.execute("CREATE INDEX IF NOT EXISTS by_balance ON accounts (balance)")
if not db.execute("SELECT count(*) FROM accounts").fetchone()[0]:
    db.execute("BEGIN")
    db.executemany("INSERT INTO accounts VALUES (?, 0, zeroblob(1000))", zip(range(50000)))
    db.execute("COMMIT")
while os.path.exists("/flags/write"):
    db.execute("BEGIN")
    amount = random.randrange(1, 1000)
    for change in (amount, -amount):
        account = random.randrange(50000)
        db.execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", (change, account))
    db.execute("COMMIT")
    time.sleep(0.001)  # paces the writes, which would take a whole processor
time.sleep(1e6)  # the task has to stay, or the Swarm would start it again and again
"""
SQLITE_CHECK = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1] + "/bank.db")
print(*db.execute("PRAGMA integrity_check(1)").fetchone(), end=" ")
print(*db.execute("SELECT sum(balance), sum(balance != 0) FROM accounts NOT INDEXED").fetchone())
"""


def under_pgbench(node: Node, scale: int, work: Callable[[], Any]) -> tuple[Any, float]:
    """Return what `work` returns, and the longest transaction that a client saw meanwhile, in s."""
    volumes.start_database(node.machine)
    database = container(node.machine, "db")
    query(node.machine, "ALTER DATABASE app SET jit = off")  # the stand-in image has no LLVM
    node.sh(f"docker exec {database} pgbench -U app -i -q -s {scale} app 2>&1")
    query(node.machine, "CHECKPOINT")
    node.sh(
        "rm -rf /srv/log; mkdir /srv/log; docker run --detach --name client "
        f"--network container:{database} --volume /srv/log:/log {POSTGRES} "
        "pgbench -U app -h 127.0.0.1 -c 2 -T 3000 --log --log-prefix=/log/l app"
    )
    history = "SELECT count(*) > 2000 FROM pgbench_history"
    wait_until(lambda: query(node.machine, history) == "t", 120, "pgbench to write", pause_s=1)
    result = work()
    assert node.sh("docker inspect -f {{.State.Running}} client") == "true", "it was cut off"
    assert container(node.machine, "db") == database, "the Swarm has replaced the task"
    node.sh("docker rm --force client")
    return result, int(node.sh("cut -d' ' -f3 /srv/log/* | sort -n | tail -1")) / 1e6


@pytest.mark.parametrize(("scale", "count"), [(7, BACKUPS), (68, 2)], ids=["100 MB", "1 GB"])
def test_postgresql_opens_from_each_backup(node: Node, scale: int, count: int) -> None:
    states, longest_s = under_pgbench(
        node, scale, lambda: [node.back_up("site_database") for _ in range(count)]
    )
    sizes, pauses = ([state[key] for state in states] for key in ("size", "paused_s"))
    print(f"{max(sizes) >> 20} MiB with its log, pauses {pauses}, longest wait {longest_s:.1f} s")
    assert {(state["consistency"], state["remark"]) for state in states} == {("consistent", "")}
    transactions = []
    for state in states:
        node.restore("site_database", at(state))
        assert len(query(node.machine, SUMS).splitlines()) == 1
        assert query(node.machine, AMCHECK).split()[-2:] == ["0", "3"]
        transactions.append(int(query(node.machine, "SELECT count(*) FROM pgbench_history")))
        node.sh("rm -r /var/lib/docker/volumes/site_database/_data.before-restore-*")
    assert transactions == sorted(set(transactions))


def test_sqlite_opens_from_each_backup_and_not_from_a_plain_copy(node: Node) -> None:
    data = "/var/lib/docker/volumes/bank/_data"
    node.machine.write("/srv/flags/write", "")
    node.machine.write("/srv/flags/writer.py", SQLITE_WRITER)
    node.machine.write("/root/check.py", SQLITE_CHECK)
    binds = {"/usr": "/usr", "/usr/lib": "/lib", "/usr/lib64": "/lib64", "/srv/flags": "/flags"}
    mounts = " ".join(f"--mount type=bind,ro,src={src},dst={dst}" for src, dst in binds.items())
    node.sh(
        f"{volumes.CREATE} --name bank --restart-delay 1s --mount src=bank,dst=/data {mounts} "
        f"{cluster.BOX_IMAGE} /usr/bin/python3 /flags/writer.py"
    )
    container(node.machine, "bank")

    def check(directory: str) -> list[str]:
        return node.sh(f"python3 /root/check.py {directory} 2>&1", check=False).split()

    wait_until(lambda: check(data)[:2] == ["ok", "0"], 120, "the first transfers")
    states = [node.back_up("bank") for _ in range(BACKUPS)]
    print("pauses", [state["paused_s"] for state in states])
    # As slow as a network: the first accounts are copied seconds before the last.
    node.sh(f"rsync -a --bwlimit=15M {data}/ /root/plain")
    print("a plain copy:", " ".join(check("/root/plain"))[-200:])
    assert check("/root/plain")[:2] != ["ok", "0"]
    node.sh("rm /srv/flags/write")
    results = []
    for state in states:
        node.restore("bank", at(state))
        container(node.machine, "bank")
        results.append(check(data))
    assert [result[:2] for result in results] == [["ok", "0"]] * BACKUPS
    assert len({result[2] for result in results}) == BACKUPS
