"""What the agent's steps do on a server that restores, and on a worker that has survived."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from nodeagent.agent.steps import surviving_worker
from nodeagent.core import json_records, paths
from nodeagent.machine.model import Entry, Op, SwarmInfo
from nodeagent.shared.records.backup_records import RestoreProgress, RestoreRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Restore
from tests.unit.clusters.native import converge, cycle, ready_cluster
from tests.unit.expect import plan_lines
from tests.unit.fakes import World, make_spec

RESTORE = Restore(sha256="ab" * 32)
HOUR = 3600


def test_a_new_server_makes_no_swarm_before_the_backup_is_back() -> None:
    world = World()
    spec = replace(make_spec(), servers=1, join=(), restore=RESTORE)
    server = world.machine(spec, "10.10.0.11")

    def message_with(progress: RestoreProgress) -> str:
        server.files.write(paths.RESTORE_PROGRESS, json_records.dump(progress), 0o600)
        return [cycle(server) for _ in range(4)][-1].message

    assert message_with(RestoreProgress("a thing")) == "waiting at quorum for a thing"
    assert [each[-1] for each in server.systemd.executed if "systemd-run" in each] == [
        "restore-here"
    ]
    assert (
        message_with(RestoreProgress("no file", fix="copy it"))
        == "blocked at quorum: no file; copy it"
    )
    assert message_with(RestoreProgress(is_done=True)).startswith("ready")


def test_a_server_that_has_been_in_a_swarm_restores_nothing() -> None:
    world = ready_cluster()
    for machine in world.machines.values():
        machine.spec = replace(machine.spec, restore=RESTORE)
        machine.systemd.executed.clear()
    converge(world)
    assert not any(machine.systemd.executed for machine in world.machines.values())


def worker_plan(known: str, managers: str = "", is_restored: bool = True) -> list[str] | None:
    """The addresses are given by their last numbers; the backup is from the time 0."""
    worker = ready_cluster().machines["worker21"]
    restored = json_records.dump(RestoreRecord("", 0, 99 * HOUR, "server11", "10.10.0.11"))
    entries = {KvKeys(worker.spec.key_prefix).restored: Entry(value=restored, index=1)}
    swarm = SwarmInfo(managers=tuple(f"10.10.0.{each}:2377" for each in known.split()))
    present = {f"10.10.0.{each}:2377": True for each in managers.split()}
    state = surviving_worker.observe_after_restore(
        worker.spec, worker.host, swarm, entries if is_restored else {}, present
    )
    return (
        None
        if state is None
        else plan_lines(surviving_worker.diff_after_restore(worker.spec, state))[:-1]
    )


REDIRECT = "do redirect the Engine from its former managers to 10.10.0."


def test_a_worker_is_redirected_only_while_it_knows_no_manager() -> None:
    assert worker_plan("91 92") == [f"{REDIRECT}11"]
    assert worker_plan("91 92", managers="12 13") == [f"{REDIRECT}12"]
    assert worker_plan("91 12", managers="12 13") is None
    assert worker_plan("91", managers="12", is_restored=False) is None


@pytest.mark.parametrize(
    ("age_h", "is_in_backup", "restored_in_s", "restarts"),
    [
        pytest.param(11, True, 0, 0, id="one rotation at most"),
        pytest.param(13, True, 0, 1, id="perhaps two rotations"),
        pytest.param(13, True, HOUR, 1, id="its clock is behind the servers'"),
        pytest.param(13, True, -HOUR, 0, id="its Engine has started since"),
        pytest.param(13, False, 0, 0, id="a new worker"),
    ],
)
def test_a_worker_whose_managers_have_the_old_addresses_restarts_for_an_old_backup(
    age_h: int, is_in_backup: bool, restored_in_s: int, restarts: int
) -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    worker.clock.wait(60)
    info = worker.host.engine.info()
    assert info is not None
    at = worker.clock.now() + restored_in_s
    record = json.loads(json_records.dump(RestoreRecord("", at - age_h * HOUR, at, "", "", True)))
    record["workers"] = [info.swarm.node_id if is_in_backup else "another"]
    key = KvKeys(worker.spec.key_prefix).restored
    world.machines["server11"].host.consul.transact(Op("set", key, json.dumps(record)))
    starts = {worker.systemd.units[paths.ENGINE_UNIT].started_at_s}
    for _ in range(12):
        worker.clock.wait(1)
        cycle(worker)
        starts.add(worker.systemd.units[paths.ENGINE_UNIT].started_at_s)
    assert len(starts) - 1 == restarts
    assert cycle(worker).is_ready
