"""Every restore and move ends, even if its service never starts again, or a disk is full."""

from __future__ import annotations

import shutil

import pytest

from nodeagent.agent.features.volumes.transfer.restore_coordinator import START_PATIENCE_S
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.shared.backups import holds
from tests.unit.agent.operations.restore.test_locking import interrupt_once_recorded
from tests.unit.agent.operations.restore.test_moves import (
    MOVE,
    RESTORE,
    advice_after,
    assert_settled_on,
)
from tests.unit.agent.operations.restore.test_recording import restores


def run_until(cluster, state):
    for _ in range(20):
        if restores(cluster)[-1].state == state:
            return
        cluster.round()
    raise AssertionError(restores(cluster)[-1])


def fail_storage_once_set_aside(cluster):
    def fail():
        cluster.is_storage_down |= cluster.engines["worker21"].place("tables").is_symlink()

    cluster.changed = fail


def skip(cluster, seconds):
    cluster.server.clock.t += seconds


@pytest.mark.parametrize(
    ("command", "does_storage_fail"),
    [(RESTORE, False), (RESTORE, True), (MOVE, True)],
    ids=["a restore", "a failed restore", "a failed move"],
)
def test_a_release_that_never_starts_is_left_pinned_after(cluster, command, does_storage_fail):
    cluster.deploy()
    cluster.back_up()
    cluster.is_broken, cluster.may_go_back = True, not does_storage_fail
    interrupt_once_recorded(cluster, command)
    if does_storage_fail:
        fail_storage_once_set_aside(cluster)
    run_until(cluster, "done")
    assert bool(restores(cluster)[-1].error) == does_storage_fail
    skip(cluster, START_PATIENCE_S)
    run_until(cluster, "ended")
    cluster.round()
    assert not holds.is_held(cluster.service)
    cluster.is_broken = False
    assert_settled_on(cluster, "worker21")


def test_volumes_that_cannot_be_put_back_are_restored_from_their_backup(cluster):
    cluster.back_up()
    interrupt_once_recorded(cluster, MOVE)
    fail_storage_once_set_aside(cluster)
    while not cluster.is_storage_down:
        cluster.round()
    for aside in cluster.top.glob("worker21/*/_data.before-move-*"):
        shutil.rmtree(aside)
    cluster.changed, cluster.is_storage_down = lambda: None, False
    cluster.before_round = lambda: skip(cluster, 60)
    [restore] = advice_after(cluster, MOVE)
    cluster.before_round, cluster.may_go_back = lambda: None, True
    cluster.type(restore)
    assert_settled_on(cluster, "worker21")


@pytest.mark.parametrize(("does_storage_fail", "home"), [(False, "worker22"), (True, "worker21")])
def test_a_move_needs_no_new_directory_on_a_full_disk(
    cluster, monkeypatch, does_storage_fail, home
):
    def make_directory(_files, path):
        if "worker21" in path.parts:
            raise HostError("make the directory", path, "No space left on device")
        path.mkdir(exist_ok=True)

    monkeypatch.setattr(LocalFiles, "make_private_directory", make_directory)
    cluster.back_up()
    assert cluster.hosts["worker21"].files.exists(paths.VOLUMES_RESERVE)
    if does_storage_fail:
        fail_storage_once_set_aside(cluster)
    assert advice_after(cluster, MOVE) == [MOVE] * does_storage_fail
    assert not cluster.hosts["worker21"].files.exists(paths.VOLUMES_RESERVE)
    assert bool(list(cluster.top.glob("*/*/_data.before-move-*"))) != does_storage_fail
    assert_settled_on(cluster, home)
