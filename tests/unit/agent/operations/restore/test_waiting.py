"""A restore succeeds only when the services are up on the restored data."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from nodeagent.agent.operations.restore import waiting
from nodeagent.core.errors import Exit, HostError, NodeagentError
from nodeagent.shared.swarm_listing import SwarmListing
from tests.unit.agent.operations.restore.restored_cluster import RestoredCluster, database, service
from tests.unit.expect import Said

GONE = "node.hostname==gone"
ZERO = {"Replicated": {"Replicas": 0}}
PIN = "node.labels.nodeagent.data.tables==true"
LIMIT = "--replicas-max-per-node=1"
FIX = f"docker service update --detach --constraint-rm {GONE} --constraint-add {PIN} {LIMIT} db"
#: The cluster, and how the output ends after a restore of it all, and of the service `db`.
CASES: dict[str, Any] = {
    "is healthy": ({}, "Up: db", "Up: db"),
    "crashes": ({"lifetimes_s": {"db": 3}}, *["nodeagent diagnose 'my demo' db"] * 2),
    "is pinned to a lost node": ({"services": [database(GONE)]}, *[FIX] * 2),
    "is scaled to 0": ({"services": [database(GONE, mode=ZERO)]}, "Up: db", "Up: db"),
    "has a job beside it": (
        {"services": [database(), service("job", mode={"ReplicatedJob": {}})]},
        *["Up: db"] * 2,
    ),
    "has a broken neighbour": (
        {"services": [database(), service("web", GONE)]},
        "nodeagent diagnose 'my demo' web",
        "Up: db",
    ),
    "has a neighbour that was broken at the backup": (
        {"services": [database(), service("web", GONE)], "record_values": {"stopped": ("web",)}},
        *["Up: db"] * 2,
    ),
    "crashes, and had no task at the backup": (
        {"lifetimes_s": {"db": 3}, "record_values": {"stopped": ("db",)}},
        *["nodeagent diagnose 'my demo' db"] * 2,
    ),
}


@pytest.mark.parametrize("is_whole", [True, False], ids=["cluster", "service"])
@pytest.mark.parametrize("case", CASES)
def test_the_last_line_for_a_database_that(case: str, is_whole: bool) -> None:
    values, *endings = CASES[case]
    cluster, exit_code = RestoredCluster(**values), Exit.OK
    said = Said()
    spec, host = cluster.start()
    try:
        if is_whole:
            waiting.until_cluster_is_restored(spec, host, "my demo", said.append)
        else:
            waiting.until_up(host, [cluster.restore], (), "my demo", said.append)
    except NodeagentError as error:
        said, exit_code = str(error).splitlines(), error.exit_code
    expected = endings[not is_whole]
    assert said[-1].strip() == expected
    assert exit_code == (Exit.OK if expected.startswith("Up") else Exit.BLOCKED)
    assert cluster.waited_s < 70


def test_an_engine_that_misses_requests_does_not_end_the_wait(monkeypatch) -> None:
    cluster, said, calls = RestoredCluster(), Said(), itertools.count()
    _, host = cluster.start()
    read = SwarmListing.read

    def read_every_other_time(host):
        if next(calls) % 2:
            raise HostError("list", "the services", "no answer within 10 s")
        return read(host)

    monkeypatch.setattr(SwarmListing, "read", read_every_other_time)
    waiting.until_up(host, [cluster.restore], (), "demo", said.append)
    assert said[-1] == "Up: db"
