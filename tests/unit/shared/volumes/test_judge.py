"""What is reported about a volume, whichever services and containers use it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.volumes.volumes import refuse_to_remove_data
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.volumes.problems import find_problems
from nodeagent.shared.volumes.writers import PARTNERS_LABEL
from tests.unit.shared.volumes.cluster import NODES, ORIGINAL, PIN, cluster, service

DIRECTORY = ClusterDirectory(Path("demo"), Mock())
DB, STOPPED = service("shop_db"), service("shop_db", on=())
CONCURRENT = {"nodeagent.concurrent": "true"}
BIND = {"Type": "bind", "Source": "/srv/data"}
DEVICE = {"DriverConfig": {"Options": {"o": "bind", "type": "none", "device": "/srv/data/"}}}
ON_BIND_MOUNT = service("shop_db", **BIND)


def deployed(name, *partners, **others):
    return service(name, labels={PARTNERS_LABEL: ",".join([name, *partners])}, **others)


PROBLEMS: dict[str, Any] = {
    "has one writer": (cluster(DB), ""),
    "has a renamed writer": (cluster(DB, service("shop_pg", day=2)), "two-writers"),
    "has writers of one file": (cluster(DB, service("shop_cron")), ""),
    "got a second program": (cluster(DB, service("shop_cron", day=2, image="cron")), ""),
    "has recorded partners": (cluster(DB, deployed("shop_pg", "shop_db", day=2)), ""),
    "has a left-over writer": (cluster(DB, deployed("shop_cron", image="cron")), "two-writers"),
    "is in two stacks": (cluster(DB, service("staging_db")), "two-writers"),
    "has a reader": (cluster(DB, service("report_db", ReadOnly=True)), ""),
    "has a concurrent writer": (cluster(DB, service("blog_web", labels=CONCURRENT)), ""),
    "has a stopped writer": (cluster(DB, service("staging_db", on=())), ""),
    "has two replicas": (cluster(service("shop_db", on=["alder"] * 2)), "two-writers"),
    "has a plain container": (cluster(DB, plain=("data",)), "two-writers"),
    "is a bind mount of two stacks": (
        cluster(ON_BIND_MOUNT, service("blog_db", Type="bind", Source="/srv/data/"), home=""),
        "two-writers",
    ),
    "is a bind mount, and a volume's device": (
        cluster(ON_BIND_MOUNT, service("blog_db", VolumeOptions=DEVICE), home=""),
        "two-writers",
    ),
    "is a bind mount on two nodes": (
        cluster(ON_BIND_MOUNT, service("blog_db", on=["birch"], **BIND), home=""),
        "",
    ),
    "was deleted": (cluster(STOPPED, copies=()), "deleted"),
    "was created again": (cluster(DB, identity="200.0"), "deleted"),
    "has a damaged identity file": (cluster(DB, identity="\0\0"), ""),
    "was removed with its service": (cluster(service("blog_db"), identity="200.0"), ""),
    "has a second replica pending, and another copy": (
        cluster(service("shop_db", on=NODES[:1], replicas=2), copies=NODES[:2]),
        "stray",
    ),
    "is only on a node without its label": (
        cluster(service("blog_db", on=()), copies=("birch",)),
        "",
    ),
    "had a copy for each replica": (cluster(STOPPED, copies=NODES, per_node=("data",)), ""),
}


@pytest.mark.parametrize("case", PROBLEMS)
def test_what_is_reported_for_a_volume_that(case):
    locations, kind = PROBLEMS[case]
    assert [each.kind for each in find_problems(locations, "demo")] == kind.split()


def test_the_live_copy_is_not_a_stray_of_the_same_machines_new_entry():
    """Both entries are ready for some seconds after `docker swarm leave` and `join`."""
    locations = cluster(DB)
    nodes = [*locations.swarm.nodes, SwarmNode("joined-again", "alder", "worker", "ready")]
    rejoined = replace(locations, swarm=replace(locations.swarm, nodes=nodes))
    assert list(find_problems(rejoined, "demo")) == []


@pytest.mark.parametrize(
    ("copies", "identity", "kind"),
    [(("alder",), ORIGINAL, "down"), (("alder",), "9.9", "lost"), ((), ORIGINAL, "lost")],
    ids=["the-same-machine", "another-copy", "a-new-machine"],
)
def test_a_volume_is_not_lost_while_its_machines_new_entry_awaits_the_label(copies, identity, kind):
    locations = cluster(DB, copies=copies, identity=identity)
    nodes = [replace(it, state="down") if it.id == "alder" else it for it in locations.swarm.nodes]
    nodes.append(SwarmNode("joined-again", "alder", "worker", "ready"))
    rejoined = replace(locations, swarm=replace(locations.swarm, nodes=nodes))
    assert [each.kind for each in find_problems(rejoined, "demo")] == [kind]


def plan(locations, *services, is_pruning=False):
    in_file = [each for each, _ in services]
    stack = in_file[0].stack
    return StackVolumePlanner(stack, in_file, locations, DIRECTORY, ["deploy"], is_pruning).plan()


DEPLOYMENTS: dict[str, Any] = {
    "renames the writer": (cluster(DB), [service("shop_pg")], "deploy --prune"),
    "adds a stack": (cluster(DB), [service("staging_db")], "scale --detach shop_db=0"),
    "replaces Compose": (cluster(plain=("data",)), [DB], "alder -- docker stop -- by-hand"),
    "uses a deleted volume": (cluster(STOPPED, copies=()), [DB], "demo shop_db --empty"),
    "adds a writer to its file": (cluster(DB), [DB, service("shop_cron")], ""),
    "adds a reader": (cluster(DB), [service("report_db", ReadOnly=True)], ""),
    "adds a concurrent writer": (cluster(DB), [service("blog_web", labels=CONCURRENT)], ""),
    "already has a second writer": (cluster(DB, service("staging_db")), [DB], ""),
}


@pytest.mark.parametrize("case", DEPLOYMENTS)
def test_the_refusal_of_a_deployment_that(case):
    locations, services, command = DEPLOYMENTS[case]
    refusals = plan(locations, *services).refusals
    assert len(refusals) == bool(command)
    assert all(any(str(line).endswith(command) for line in each.advice) for each in refusals)


def test_with_prune_a_renamed_service_takes_over_the_volume():
    made = plan(cluster(DB), service("shop_pg"), is_pruning=True)
    assert (made.refusals, made.removed, made.taken_over) == ([], [DB[0]], {"data"})


@pytest.mark.parametrize("options", [{"ReadOnly": True}, {"labels": CONCURRENT}])
def test_replicas_that_share_a_volume_are_pinned_without_a_limit(options):
    added = plan(cluster(DB), service("blog_web", replicas=2, **options)).additions["blog_web"]
    assert (added.pins, added.has_limit) == ([PIN], False)


def test_a_volume_that_is_renamed_in_the_file_is_refused():
    [refusal] = plan(cluster(DB), service("shop_db", Source="tables")).refusals
    assert "`name: data`" in refusal.advice[0]


@pytest.mark.parametrize(("services", "subject"), [([STOPPED], "shop_db"), ([], "volume/data")])
def test_a_node_with_a_live_copy_is_not_removed(services, subject):
    remote = Mock(directory=DIRECTORY)
    with pytest.raises(RefusedError, match=f"nodeagent move demo {subject} birch\n"):
        refuse_to_remove_data(remote, cluster(*services, copies=NODES), "alder")
    refuse_to_remove_data(remote, cluster(*services, copies=NODES), "birch")
