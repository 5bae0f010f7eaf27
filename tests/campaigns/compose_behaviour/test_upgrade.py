"""The last release runs PostgreSQL in anonymous volumes and on a bind mount, and is upgraded.

Each database is a stack with rows of its own, which have to be there after every step.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.scenarios import shop, volumes
from tests.lab.scenarios.shop import node_of

pytestmark = pytest.mark.in_order

#: The mounts of each stack. The image declares /var/lib/postgresql/data.
MOUNTS = {
    "anonymous": "database:/var/lib/postgresql",
    "bound": "/srv/pg:/var/lib/postgresql/data",
    "unnamed": "/var/lib/postgresql/data",
    "returned": "",
}
ROWS = 5000
DIGEST = "SELECT count(*), md5(array_agg(orders ORDER BY id)::text) FROM orders"


def command(owner, stack, release):
    return shop.write(owner, stack=stack, mount=MOUNTS[stack], release=release)


def deploy(owner, release, *stacks):
    with ThreadPoolExecutor() as pool:
        list(pool.map(owner.laptop.must, [command(owner, stack, release) for stack in stacks]))


def query(owner, stack, sql):
    return volumes.query(node_of(owner, stack), sql, f"{stack}_db")


def add_rows(owner, stack):
    """Returns the digest of all rows."""
    query(owner, stack, "CREATE TABLE IF NOT EXISTS orders (id serial, item text)")
    items = f"SELECT md5(random()::text) FROM generate_series(1, {ROWS})"
    query(owner, stack, f"INSERT INTO orders (item) {items}")
    return query(owner, stack, DIGEST)


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    with volumes.owner(lab, home, releases.of(releases.LAST)) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        cluster.on_all(list(made.machines.values()), "mkdir /srv/pg")
        yield made


@pytest.fixture(scope="module")
def digests(owner):
    """The digest of each stack's rows. The tests update it when they add rows."""
    deploy(owner, 1, *MOUNTS)
    deploy(owner, 2, "returned")
    return {stack: add_rows(owner, stack) for stack in MOUNTS}


def test_the_upgrade_restarts_no_database(owner, digests):
    machines = list(owner.machines.values())
    containers = cluster.on_all(machines, "docker ps --quiet")
    owner.upgrade_laptop()
    owner.laptop.must("nodeagent push demo --upgrade")
    assert cluster.on_all(machines, "docker ps --quiet") == containers
    assert {stack: query(owner, stack, DIGEST) for stack in MOUNTS} == digests


def test_the_next_deployment_keeps_all_rows_on_their_node(owner, digests):
    stacks = ("anonymous", "bound", "unnamed")
    before = {stack: (node_of(owner, stack), digests[stack]) for stack in stacks}
    deploy(owner, 2, *stacks)
    assert {
        stack: (node_of(owner, stack), query(owner, stack, DIGEST)) for stack in stacks
    } == before


def test_a_rollback_to_a_release_of_the_earlier_program_keeps_all_rows(owner, digests):
    """For the stack `returned`, the rollback is the first command since the upgrade."""
    stacks = ("anonymous", "bound", "returned")
    digests |= {stack: add_rows(owner, stack) for stack in stacks}
    rollbacks = [f"nodeagent rollback demo {stack} --to 1 --yes" for stack in stacks]
    with ThreadPoolExecutor() as pool:
        list(pool.map(owner.laptop.must, rollbacks))
    for stack in stacks:
        assert (
            volumes.run_in(node_of(owner, stack), f"{stack}_db", "sh", "-c", "echo $RELEASE") == "1"
        )
        assert query(owner, stack, DIGEST) == digests[stack]


def test_all_rows_come_back_from_a_backup_on_new_machines(owner, digests):
    owner.laptop.must("nodeagent backup demo --now")
    owner.destroy(*owner.machines)
    owner.rent({"server2": 12, "worker2": 22})
    owner.laptop.must("nodeagent restore demo --machines machines.txt --open")
    assert {stack: query(owner, stack, DIGEST) for stack in MOUNTS} == digests

    deploy(owner, 3, *MOUNTS)
    assert {stack: query(owner, stack, DIGEST) for stack in MOUNTS} == digests
