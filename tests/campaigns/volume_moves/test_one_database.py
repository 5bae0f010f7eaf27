"""A year of one database, on three machines. Each step needs the last."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from tests.campaigns.restore import site
from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import backups, volumes
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

ON_WORKER1 = "node.hostname==worker1"
PIN = "node.labels.nodeagent.data.site_database==true"
RESTORE = "nodeagent restore demo site_db"
SHARED = f"""
version: "3.8"
services:
  init:
    image: {cluster.BOX_IMAGE}
    command: chown 1000 /data
    volumes: [files:/data]
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {{condition: on-failure}}
      placement: {{constraints: [node.hostname==worker1]}}
  app:
    image: {cluster.BOX_IMAGE}
    command: sleep 1d
    stop_signal: KILL
    volumes: [files:/data]
    deploy:
      endpoint_mode: dnsrr
      placement: {{constraints: [node.hostname==worker2]}}
volumes:
  files:
"""


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21, "worker2": 22})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        site.deploy(made["server1"], ON_WORKER1)
        site.create_tables(made["worker1"])
        site.insert(made["worker1"], "kept")
        advice.wait_recorded(made["server1"], "site_tables", "worker1")
        site.back_up(made)
        yield made


def test_push_fails_with_the_error_of_the_storage(owner):
    file = owner.laptop.home / "demo/restic.env"
    right = file.read_text()
    file.write_text(right.replace(volumes.STORAGE_PASSWORD, "wrong-4712"))
    said = owner.laptop.type("nodeagent push demo")
    file.write_text(right)
    assert ("401" in said, said.endswith("exit 6")) == (True, True)
    assert "wrong-4712" not in owner["server1"].read(str(paths.VOLUMES_GRANT))


def test_remove_prints_a_move_that_loses_no_row(owner):
    server, old, new = owner["server1"], owner["worker1"], owner["worker2"]
    [move] = owner.refused("nodeagent remove demo worker1 --yes")
    assert move == "nodeagent move demo site_db worker2"
    task = volumes.container(old, "site_db")
    screen = type_in_terminal(owner.laptop, f"{move} --plan", "")
    print(*screen.lines, sep="\n")
    assert (screen.exit_code, screen.broken_lines) == (0, [])
    assert volumes.container(old, "site_db") == task
    with volumes.writing([old, new], "site_db") as writes:
        said = " ".join(owner.laptop.must(move).split())
    print(f"{len(writes.rows)} rows, longest gap {writes.longest_gap_s:.1f} s")
    assert writes.rows <= volumes.written_rows(new, "site_db")
    assert f"replace the constraint {ON_WORKER1} with this constraint: {PIN}" in said
    assert advice.labelled(server, "site_tables") == ["worker2"]
    volumes.wait_released(server)
    assert advice.findings(server, "site_db") == []


def test_b1_an_old_stack_file_does_not_start_on_the_old_copy(owner):
    server = owner["server1"]
    site.insert(owner["worker2"], "moved")
    owner["worker1"].sh("docker container prune --force")
    site.deploy(server, ON_WORKER1)
    backups.wait_said(server, "docker service ps --no-trunc site_db", "_data.has-moved")
    finding = advice.only_finding(server, "site_db", "its data is on worker2|cannot run on worker2")
    volumes.wait_for_notice(owner, "service site_db")
    assert "site_db" in advice.heartbeat_problem(server)
    assert volumes.started_containers(owner["worker1"]) == []
    volumes.follow_fix(owner, server, finding)
    assert site.rows(owner["worker2"]) == "kept moved"


def test_b2_a_stray_copy_is_one_fault_and_never_the_default(owner):
    server, home = owner["server1"], owner["worker2"]
    site.back_up(owner)
    site.deploy(server, "node.role==manager")
    assert site.has_no_table(server)
    finding = advice.only_finding(server, "site_db", "uses a stray copy")
    volumes.wait_for_notice(owner, "site_db uses a stray copy")
    assert "uses a stray copy" in advice.heartbeat_problem(server)
    site.back_up(owner)
    volumes.follow_fix(owner, server, finding)
    assert site.rows(home) == "kept moved"

    server.sh("docker service scale --detach site_db=0")
    assert "server1 (stray)" in owner.laptop.type("nodeagent backup demo")
    assert "of a stray copy" in owner.laptop.must("nodeagent restore demo")
    plan = owner.laptop.must(f"{RESTORE} --plan")
    assert ("worker2" in plan, "server1" in plan) == (True, False)
    server.sh("docker service scale --detach site_db=1")
    wait_until(lambda: len(advice.findings(server, "site_db")) == 2, 90, "two strays", pause_s=1)
    for finding in advice.findings(server, "site_db"):
        volumes.follow_fix(owner, server, finding)
    wait_until(lambda: not advice.findings(server, "site_db"), 90, "no stray", pause_s=1)
    assert site.rows(home) == "kept moved"


def test_b5_a_restore_is_undone_even_after_a_prune(owner):
    home = owner["worker2"]
    site.insert(home, "unsaved")
    [undo] = volumes.commands_in(owner.laptop.must(RESTORE))
    assert site.rows(home) == "kept moved"
    home.sh("rm -r /var/lib/docker/volumes/*/_data.before-restore-*")
    site.back_up(owner)
    owner.laptop.must(undo)
    assert site.rows(home) == "kept moved unsaved"


def test_a_restore_onto_another_node_is_undone(owner):
    site.back_up(owner)
    site.insert(owner["worker2"], "late")
    [undo] = volumes.commands_in(owner.laptop.must(f"{RESTORE} --node worker1"))
    assert site.rows(owner["worker1"]) == "kept moved unsaved"
    owner.laptop.must(undo)
    assert site.rows(owner["worker2"]) == "kept moved unsaved late"


def test_a_move_whose_target_dies_leaves_the_service_where_it_was(owner):
    """The target is cut off as the database stops. Consul still hears of it through the source."""
    server, home, target = owner["server1"], owner["worker2"], owner["worker1"]
    volumes.wait_released(server)
    held = "docker service inspect site_db | grep -q nodeagent.volumes"
    cut = f"until {held}; do sleep 0.1; done; ip route add blackhole {target.address}"
    server.sh(f"systemd-run --collect --unit cut sh -c '{cut}'")
    with volumes.writing([home], "site_db") as writes:
        said = owner.laptop.type("nodeagent move demo site_db worker1")
    server.sh(f"ip route del blackhole {target.address}")
    assert ("worker1 has gone down" in said, said.endswith("exit 6")) == (True, True), said
    assert writes.rows <= volumes.written_rows(home, "site_db")
    assert advice.labelled(server, "site_tables") == ["worker2"]
    owner.laptop.must("nodeagent status demo --wait --timeout 180")


def test_a_service_that_does_not_start_on_its_new_node_moves_back(owner):
    server, home = owner["server1"], owner["worker2"]
    home.sh("echo x >/etc/only-here")
    mount = "type=bind,src=/etc/only-here,dst=/only-here,readonly"
    server.sh(f"docker service update --quiet --mount-add {mount} site_db", timeout_s=120)
    said = owner.laptop.type("nodeagent move demo site_db server1")
    assert "runs on worker2 again" in " ".join(said.split())
    assert said.endswith("exit 3")
    assert site.rows(home) == "kept moved unsaved late"


def test_b9_services_that_share_a_volume_get_one_node_and_move_together(owner):
    server = owner["server1"]
    server.write("/root/shared.yaml", SHARED)
    server.sh("docker stack deploy --detach --resolve-image never -c /root/shared.yaml share")
    volumes.container(owner["worker2"], "share_app")
    volumes.wait_for_notice(owner, "share_files")
    if not advice.labelled(server, "share_files"):  # neither task was seen first
        question = advice.only_finding(server, "share_app", "it is not known which is the live one")
        [answer] = [each for each in question["evidence"] if each.startswith("if it is on worker2")]
        server.sh(answer.partition(": ")[2])
    [home] = advice.labelled(server, "share_files")
    stray = "share_init" if home == "worker2" else "share_app"
    volumes.follow_fix(owner, server, advice.only_finding(server, stray, "uses a stray copy"))

    def owner_of_files(node):
        app = volumes.container(owner[node], "share_app")
        return owner[node].sh(f"docker exec {app} stat -c %u /data")

    wait_until(lambda: owner_of_files(home) == "1000", 60, "the job to run on the live copy")
    assert "Up: share_app, share_init" in owner.laptop.must("nodeagent move demo share_app server1")
    assert owner_of_files("server1") == "1000"
    volumes.wait_released(server)
