"""The leader is cut off, a server changes its role, and two servers are lost."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from tests.lab.clusters import cluster, servers_name
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import diagnose
from tests.lab.observers.membership import voters
from tests.lab.observers.units import invocation
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.partitions import assert_partition_heals
from tests.lab.scenarios.recovery import recover
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

pytestmark = pytest.mark.usefixtures("stack")


def test_the_cluster_recovers_after_its_leader_was_cut_off(site: Site) -> None:
    assert_partition_heals(site.all, "leader")


def wait_servers(server: Machine, count: int) -> None:
    """Return when the Swarm has so many managers, and Consul so many voters."""

    def are_as_many() -> bool | Waiting:
        managers = server.sh("docker node ls --quiet --filter role=manager").split()
        found = managers, voters(server)
        return [len(each) for each in found] == [count, count] or Waiting(found)

    wait_until(are_as_many, 120, f"{count} managers and voters")


def follower(site: Site) -> Machine:
    """A server that does not lead the Swarm, and is not the first one."""
    listed = cluster.swarm_nodes(site.servers[0])
    return next(each for each in site.servers[1:] if listed[each.name]["ManagerStatus"] != "Leader")


def test_a_server_becomes_a_worker_and_a_server_again(site: Site) -> None:
    backups.wait_stack(site.all, "worker1")
    first, turned = site.servers[0], follower(site)
    spec, keys = turned.read(str(paths.SPEC)), cluster.server_secrets()

    def running() -> tuple[str, ...]:
        node_id = cluster.swarm(turned)["NodeID"]
        return node_id, invocation(turned, paths.ENGINE_UNIT), backups.container(turned, "web")

    before = running()
    turned.run("test", "-S", str(paths.SWARM_CONTROL_SOCKET))  # the agent waits for it to go
    cluster.edit_spec(turned, role="worker")
    wait_servers(first, 2)
    cluster.wait_ready(site.all)
    assert cluster.status(turned)["about"]["role"] == "worker"
    token = cluster_secrets.derive_token(LocalPki(), keys.cluster_key, "server token")
    folders = [str(path) for path in (paths.SPEC.parent, paths.STATE, paths.RUN)]
    for secret in (keys.cluster_key, token):
        found = turned.run("grep", "-rlaF", "-e", secret.reveal(), *folders, check=False)
        assert found.stdout == "", "a worker may not have it"
    assert running() == before, first.sh("docker service ps --no-trunc shop_web; docker node ls")

    turned.write("/root/secrets.json", cluster_secrets.dump(keys).reveal(), 0o600)
    turned.write("/root/node.yaml", spec, 0o600)
    cluster.edit_spec(turned, role="server")
    cluster.wait_state(turned, "blocked", "nodeagent install --spec")
    turned.sh("nodeagent install --spec /root/node.yaml --secrets /root/secrets.json", timeout_s=60)
    wait_servers(first, 3)
    cluster.wait_ready(site.all)
    assert running() == before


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


def test_one_command_keeps_the_swarm_when_two_of_three_servers_are_lost(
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

    # The warning stays until the servers are replaced, or the owner accepts the smaller cluster.
    def warning() -> str | Waiting:
        rows = [row for row in diagnose(first)[1]["checks"] if row["id"] == "consul.autopilot"]
        found = [row for row in rows if "has left 1 of 3 servers" in row["cause"]]
        return "\n".join(found[0]["evidence"]) if found else Waiting(rows)

    evidence = wait_until(warning, 90, "diagnose to report the lost servers")
    [command] = re.findall("run on your computer: (.*)", evidence)
    laptop.must(command)
