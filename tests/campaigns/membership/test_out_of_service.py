"""A node is rebooted during a move, is left drained, and is destroyed; then a server is lost."""

from __future__ import annotations

import re

import pytest

from nodeagent.core import paths
from tests.campaigns.restore import site
from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    """The service `notes` has a file in its volume on server1, and takes 30 s to stop at first."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "server2": 12, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        server = made["server1"]
        server.sh(
            f"{volumes.CREATE} --name notes --constraint node.hostname==server1 "
            f"--stop-grace-period 30s --mount src=notes,dst=/data {cluster.BOX_IMAGE} sleep 1d"
        )
        server.sh(f"docker exec {volumes.container(server, 'notes')} touch /data/kept")
        advice.wait_recorded(server, "notes", "server1")
        yield made


def files_on(owner: Owner, name: str) -> str:
    return owner[name].sh(f"docker exec {volumes.container(owner[name], 'notes')} ls /data")


def wait_said(owner: Owner, command: str, words: str) -> str:
    def said() -> str | Waiting:
        text = owner.laptop.type(command)
        return text if words in " ".join(text.split()) else Waiting(text)

    return wait_until(said, 180, f"`{command}` to say {words!r}", pause_s=3)


def test_a_reboot_waits_for_a_move_to_its_node(owner: Owner) -> None:
    said = owner.laptop.must(
        "nodeagent move demo notes worker1 --yes & "
        "until nodeagent consul demo kv get -recurse nodeagent/demo/volumes/wanted "
        "| grep -q notes; do :; done; nodeagent reboot demo worker1 --yes && wait $!"
    )
    assert re.search("Waiting, because .*move.* is using worker1", " ".join(said.split()))
    assert files_on(owner, "worker1") == "kept"


def test_the_advice_after_a_killed_reboot_ends_its_drain_and_its_lock(owner: Owner) -> None:
    laptop, fix = owner.laptop, "nodeagent reboot demo worker1"
    boot_id = owner["worker1"].read(str(paths.BOOT_ID))
    laptop.must(
        f"{fix} --yes >out & until grep -q '^worker1: reboot' out; do sleep 0.1; done; kill -9 $!"
    )
    status = wait_said(owner, "nodeagent status demo", "3 of 3 nodes are ready")
    diagnosis = wait_said(owner, "nodeagent diagnose demo", "it needs node worker1")
    for said in (status, diagnosis, laptop.type("nodeagent push demo --plan")):
        assert (fix in said, "drain --back" in said, "node update" in said) == (True, False, False)
    laptop.must(fix)
    assert owner["worker1"].read(str(paths.BOOT_ID)) != boot_id
    assert "reboot" not in laptop.must("nodeagent status demo")
    assert files_on(owner, "worker1") == "kept"


def test_a_ready_node_has_its_shutdown_unit_even_during_an_update(owner: Owner) -> None:
    worker = owner["worker1"]
    drop_in = f"/run/systemd/system/{paths.UPDATE_UNIT}.d"
    worker.sh(
        f"mkdir {drop_in}; printf '[Service]\\nExecStart=\\nExecStart=sleep 1h' >{drop_in}/a.conf; "
        f"systemctl daemon-reload; systemctl start --no-block {paths.UPDATE_UNIT}"
    )
    worker.sh(
        f"systemctl stop {paths.AGENT_UNIT}; systemctl start {paths.AGENT_UNIT}; "
        f"nodeagent status --wait --timeout 90 && systemctl is-active {paths.SHUTDOWN_DRAIN_UNIT}",
        timeout_s=120,
    )
    assert worker.sh(f"systemctl is-active {paths.UPDATE_UNIT} || :") == "activating"


def test_one_run_removes_a_destroyed_node_and_prints_a_restore_that_works(owner: Owner) -> None:
    site.back_up(owner)
    owner.destroy("worker1")
    said = owner.laptop.must("nodeagent remove demo worker1 --destroyed --yes")
    assert set(cluster.swarm_nodes(owner["server1"])) == {"server1", "server2"}
    [restore] = volumes.commands_in(said)
    owner.laptop.must(restore)
    assert files_on(owner, "server1") == "kept"


def test_a_lost_server_is_reported_until_the_printed_command_has_added_it(owner: Owner) -> None:
    laptop, missing = owner.laptop, "has left 1 of 2 servers, missing: server2"
    owner.destroy("server2")
    laptop.must("nodeagent recover demo --gone server2 --yes")
    wait_said(owner, "nodeagent status demo", missing)
    said = wait_said(owner, "nodeagent diagnose demo", missing)
    owner.rent({"server2": 12})
    [add] = re.findall(r"nodeagent add .*?--replace", " ".join(said.replace("\\\n", "").split()))
    laptop.must(add)
    assert "has left" not in laptop.type("nodeagent diagnose demo")
    wait_until(lambda: "has left" not in laptop.type("nodeagent status demo"), 90, "no notice")
