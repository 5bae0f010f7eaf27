"""An address that comes late, a copy of a member's disk, and a data disk that is away."""

from __future__ import annotations

import json
import shutil

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.membership import assert_has_left, assert_one_swarm, no_trace
from tests.lab.observers.units import engine_pid
from tests.lab.rig import data_disks
from tests.lab.rig.clones import clone
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

CLONE = {"worker2": "10.10.0.22"}
NODE_ID = paths.CONSUL_DATA / "node-id"


def identities(machine: Machine) -> list[str]:
    """All by which a member is told from the others; Consul's node-id last."""
    files = [paths.NODE_TOKEN, paths.IDENTITY, NODE_ID]
    texts = [cluster.inside(machine, str(path)).read_text("utf-8") for path in files]
    return [str(cluster.swarm(machine)["NodeID"]), *texts]


def state(machine: Machine) -> tuple[object, ...]:
    """What must not change in a member's life, whatever is made of its disk."""
    return cluster.consul_pid(machine), engine_pid(machine), *identities(machine)


def assert_never_blinked(machine: Machine, before: list[str]) -> None:
    """With what its agent had said before."""
    said = machine.journal("nodeagent").splitlines()
    assert said[: len(before)] == before
    assert [line for line in said[len(before) :] if ": ready" not in line] == []
    cluster.wait_ready([machine], 1)


def test_a_clone_joins_as_itself_while_the_original_runs(lab: Lab, pair: list[Machine]) -> None:
    original = pair[1]
    before = state(original)
    copy = clone(lab, original, *next(iter(CLONE.items())))
    said_before = original.journal("nodeagent").splitlines()
    copy.boot()
    try:
        cluster.wait_ready([copy])
        assert copy.read("/etc/machine-id") == original.read("/etc/machine-id")
        # Process ids say nothing here: two machines that boot alike may give out the same.
        theirs, its_own = identities(original), identities(copy)
        assert all(one != other for one, other in zip(theirs, its_own, strict=True))
        aside = paths.QUARANTINE / "1" / NODE_ID.relative_to(paths.STATE)
        assert cluster.inside(copy, str(aside)).read_text("utf-8") == theirs[-1]
        assert_one_swarm([*pair, copy])
        found = json.loads(cluster.ask_consul(pair[0], "catalog/nodes"))
        assert {each["Node"]: each["Address"] for each in found} == {**cluster.PAIR, **CLONE}
        assert state(original) == before
        assert_never_blinked(original, said_before)
    finally:
        cluster.retire(copy)


def test_the_engine_is_restarted_when_its_address_comes_late(server: Machine) -> None:
    """As where a provider's own script brings up the private network."""
    server.sh(
        "systemctl stop docker.socket docker.service; networkctl down host0;"
        "ip address flush host0; systemctl start docker.service; docker info; networkctl up host0",
        timeout_s=120,
    )

    def is_restarted() -> bool | Waiting:
        return "was there" in server.journal("nodeagent") or Waiting(cluster.status(server))

    wait_until(is_restarted, 120, "the Engine to be started anew")


def test_a_worker_waits_for_its_data_disk_and_later_leaves(site: Site, server: Machine) -> None:
    [worker] = site.make({"worker3": "10.10.0.23"})
    shutil.copytree(server.root / "etc/docker/certs.d", worker.root / "etc/docker/certs.d")
    data_disks.attach_disk(worker, by_fstab=True)
    worker.boot()
    cluster.wait_ready([worker])
    worker.sh(f"docker volume create db; echo kept >{data_disks.DATA}")
    node_id = cluster.swarm(worker)["NodeID"]
    worker.kill()
    data_disks.disk_of(worker).rename(data_disks.away(worker))
    worker.boot()

    step = data_disks.wait_identity(worker, "blocked")
    assert step["sentence"].startswith("the disk with this node's data is not mounted: ")
    assert cluster.swarm(worker)["NodeID"] == "", "it has joined without its data"
    data_disks.away(worker).rename(data_disks.disk_of(worker))
    worker.sh(step["fix"].partition("; if ")[0])
    cluster.wait_ready([worker])
    assert worker.sh(f"cat {data_disks.DATA}") == "kept"
    assert cluster.swarm(worker)["NodeID"] == node_id

    engine = engine_pid(worker)
    worker.sh("nodeagent leave", timeout_s=120)
    assert engine_pid(worker) == engine
    assert_has_left(worker)
    site.destroy([worker.name])
    wait_until(lambda: no_trace(server, worker.name), 90, "the worker to be forgotten")
