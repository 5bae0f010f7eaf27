"""Two servers are lost for good, then all of them, and at last the worker."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.core.errors import Exit
from tests.journeys.loss import servers_name
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.membership import no_trace, traces, voters
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import backups
from tests.lab.scenarios.recovery import recover
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop


def test_recover_refuses_while_there_is_a_quorum(site: Site) -> None:
    first, second, third = site.servers
    code, said = recover(first, "--yes", "--gone", second.name, "--gone", third.name)
    assert (code, "nodeagent: nothing is done: " in said) == (Exit.BLOCKED, True)
    assert len(voters(first)) == 3


def laptop_of(site: Site, home: Path) -> Laptop:
    """Let the owner log in to the machines, and give the cluster a directory."""
    laptop, key = Laptop(site.lab, home), make_laptop(home)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    for machine in site.all:
        let_in(machine, None, key)
    cluster.on_all(site.all, "systemctl daemon-reload; systemctl start ssh")
    lines = [f"{machine.name} {machine.address}\n" for machine in site.all]
    (home / "machines.txt").write_text("".join(lines))
    laptop.must("nodeagent bootstrap demo machines.txt --open")
    return laptop


def test_one_command_keeps_the_swarm_when_two_of_three_servers_are_gone_for_good(
    site: Site, tmp_path: Path
) -> None:
    first, *lost = site.servers
    laptop = laptop_of(site, tmp_path)
    swarm_id = cluster.swarm(first)["Cluster"]["ID"]
    cluster.ask_consul(first, "kv/owner", "-X", "PUT", "-d", "kept")
    site.destroy(server.name for server in lost)
    servers_name.publish(site)
    gone = "".join(f" --gone {server.name}" for server in lost)
    assert "--role server" in laptop.must(f"nodeagent recover demo{gone} --yes")
    assert voters(first) == [first.name]
    assert cluster.swarm(first)["Cluster"]["ID"] == swarm_id
    assert cluster.ask_consul(first, "kv/owner?raw") == "kept"
    assert lost[0].name not in (tmp_path / "demo/machines.txt").read_text()
    backups.wait_members(first, site.machines)
    backups.wait_stack(site.all, "worker1")


def test_all_servers_are_lost_and_a_new_one_restores_the_cluster(site: Site) -> None:
    old, worker = site.servers[0], site["worker1"]
    swarm_id = cluster.swarm(old)["Cluster"]["ID"]
    cluster.ask_consul(old, "kv/owner", "-X", "PUT", "-d", "kept")
    backup = site.take_away(old)
    containers = [backups.container(worker, name) for name in ("web", "db")]
    site.destroy(server.name for server in site.servers)
    [new] = site.to_restore(backup, {"server6": "10.10.0.16"})
    servers_name.publish(site)
    site.boot([new])
    cluster.edit_spec(worker, servers=1)  # as docs/restore.md says
    cluster.wait_ready(site.all)
    backups.wait_members(new, site.machines)
    backups.wait_stack(site.all, "worker1")
    assert cluster.swarm(new)["Cluster"]["ID"] == swarm_id
    assert cluster.ask_consul(new, "kv/owner?raw") == "kept"
    assert [backups.container(worker, name) for name in ("web", "db")] == containers


@pytest.mark.ends_cluster  # the stack's `db` has no node then
def test_a_dead_worker_is_removed_once_the_provider_confirms_it(site: Site) -> None:
    server = site.servers[0]
    for machine in site.servers:
        machine.write("/root/gone", "#!/bin/sh\ntest -e /root/$1\n", 0o755)
        cluster.edit_spec(machine, reaper={"after": "10s", "evidence": "/root/gone"})
    site.destroy(["worker1"])

    def is_contradicted() -> bool:
        return "does not confirm it" in server.journal("nodeagent")

    wait_until(is_contradicted, 180, "the program to contradict", pause_s=2)
    assert traces(server, "worker1")
    server.write("/root/worker1", "")
    wait_until(lambda: no_trace(server, "worker1"), 180, "the worker to be removed")
