"""When a real Swarm's services count as up, for `diagnose --wait` and for `restore`.

Each step needs the last.
"""

from __future__ import annotations

import json
import time

import pytest

from nodeagent.core import paths
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.service_state import STABLE_S
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

RESTORE = "nodeagent restore demo --machines machines.txt --open"
CREATE = f"{volumes.CREATE} --stop-signal KILL"
UPDATE = "docker service update --detach"
#: It exits soon after its start, if its volume has this file.
NOTES = "sh -c '[ -e /data/poison ] && sleep 2 && exit 1; sleep 1d'"


def wait_until_up(owner: Owner, name: str) -> str:
    said = owner["server1"].sh(f"nodeagent diagnose {name} --wait --timeout 60 2>&1", timeout_s=90)
    print(said)
    assert f"OK service {name}" in said
    return said


def test_a_service_is_up_after_each_kind_of_change(owner: Owner) -> None:
    server, box = owner["server1"], cluster.BOX_IMAGE
    began = time.monotonic()
    server.sh(f"{CREATE} --name web --replicas 2 --update-monitor 2s {box} sleep 1d")
    server.sh(f"{CREATE} --name each --mode global {box} sleep 1d")
    server.sh(f"{CREATE} --name hourly --restart-delay 1h {box} true")
    assert "have only just started" in wait_until_up(owner, "web")
    assert time.monotonic() - began > STABLE_S
    wait_until_up(owner, "each")

    owner.laptop.must("nodeagent drain demo worker1")
    for name in ("web", "each"):
        wait_until_up(owner, name)
    owner.laptop.must("nodeagent drain demo worker1 --back")
    server.sh(f"{UPDATE} --constraint-add node.role==manager web")  # which keeps its tasks
    for name in ("web", "each"):
        wait_until_up(owner, name)

    server.sh(f"{UPDATE} --update-order start-first --update-delay 5s --env-add A=1 web")
    assert "its update has not ended" in owner.laptop.must("nodeagent diagnose demo web --wait")
    assert server.sh("docker service inspect -f {{.UpdateStatus.State}} web") == "completed"
    server.sh("docker service rollback --detach web")
    wait_until_up(owner, "web")


def test_a_tasks_version_grows_with_its_timestamp(owner: Owner) -> None:
    """`SwarmListing.tasks_of` concludes from any exception that the clock was set back."""
    listed = owner["server1"].sh("docker inspect $(docker service ps -q web each hourly)")
    writes = sorted((task.version, task.updated_at) for task in map(SwarmTask, json.loads(listed)))
    times = [updated_at for _, updated_at in writes]
    assert writes[0][0] > 0
    assert times == sorted(times)


@pytest.mark.parametrize(("action", "words"), [("rollback", "rolled back"), ("pause", "paused")])
def test_the_wait_ends_when_an_update_has_failed(owner: Owner, action: str, words: str) -> None:
    server = owner["server1"]
    server.sh(f"{UPDATE} --update-failure-action {action} --update-monitor 5s --args false web")
    wait = "timeout 240 nodeagent diagnose {} web --wait"  # which has no limit of its own
    said = owner.laptop.type(wait.format("demo"))
    print(said)
    assert (words in said, said.endswith(("exit 3", "exit 4"))) == (True, True)
    assert server.run("sh", "-c", wait.format(""), check=False, timeout_s=300).returncode in (3, 4)
    if action == "rollback":
        is_up = 'any(.services.known[]; .name == "web" and .waits_for == "")'
        ask = f"nodeagent diagnose web --json | jq -e '{is_up}'"
        server.sh(f"until {ask}; do sleep 2; done", timeout_s=60)


def test_a_restore_fails_if_the_service_dies_on_its_data(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    server.sh("docker service rm web")
    server.sh(f"{CREATE} --name broken --constraint node.labels.a==b {cluster.BOX_IMAGE} true")
    server.sh(
        f"{CREATE} --name notes --constraint node.hostname==worker1 --mount src=notes,dst=/data "
        f"{cluster.BOX_IMAGE} {NOTES}"
    )
    volumes.run_in(worker, "notes", "touch", "/data/kept")
    (owner.laptop.home / "good").write_text(site.back_up(owner))
    volumes.run_in(worker, "notes", "touch", "/data/poison")
    site.back_up(owner)
    _undo, diagnose = owner.refused("nodeagent restore demo notes")
    assert "keep ending" in owner.laptop.type(diagnose)


def test_an_interrupted_restore_gets_another_backup_as_it_advises(owner: Owner) -> None:
    owner.destroy("server1", "worker1")
    owner.rent({"server2": 12, "worker2": 22})
    server, worker = owner["server2"], owner["worker2"]
    assert "Only restic was installed" in owner.laptop.must(f"{RESTORE} --plan")
    spec = cluster.inside(server, str(paths.SPEC))
    owner.laptop.type(
        f"timeout 120 {RESTORE} --yes & "
        f"until [ -e {spec} ]; do sleep 0.5; done; sleep 5; kill $!; wait"
    )
    resume, uninstall, start_over = owner.refused(f"{RESTORE} --at $(cat good)")
    assert "Nothing was changed" in owner.laptop.must(f"{resume} --plan")
    assert type_in_terminal(owner.laptop, uninstall, "y").exit_code == 0

    said = owner.laptop.type(start_over)
    *_, fix, exit_line = said.splitlines()
    assert (fix.split()[:3], exit_line) == (["docker", "service", "update"], "exit 3")
    server.sh(fix)
    said = owner.laptop.must(resume)
    assert "Not running at the time of the backup: broken" in said
    assert "notes" in said.partition("Up: ")[2]
    assert volumes.run_in(worker, "notes", "ls", "/data") == "kept"
