"""Servers are lost, or a manager, or Consul's data."""

from __future__ import annotations

import re
from functools import partial

from nodeagent.core import paths
from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.lab.clusters import cluster
from tests.lab.observers.membership import voters
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import backups


def test_three_of_five_are_lost_and_each_log_continues_from_its_newest(owner: Owner) -> None:
    """server1 has missed the last change of Consul, and server2 that of the Swarm."""
    owner.create(5)
    first, second, third = owner["server1"], owner["server2"], owner["server3"]
    ids, database = owner.node_ids(), backups.container(owner["worker1"], "db")
    cut = "iptables -I INPUT -p tcp --{}port {} -j REJECT --reject-with tcp-reset"
    for machine, port in ((first, 8300), (second, 2377)):
        machine.sh(f"{cut.format('d', port)}; {cut.format('s', port)}")
    late = "nodeagent consul kv put owner late && echo late | docker secret create late -"
    wait_until(lambda: third.run("sh", "-c", late, check=False).returncode == 0, 120, "changes")
    wait_until(lambda: "late" in first.sh("docker secret ls", check=False), 60, "the secret")
    stale = "nodeagent consul kv get -stale owner"
    wait_until(lambda: second.sh(stale, check=False) == "late", 60, "the key")
    for machine in (first, second):  # or each would catch up from the other
        machine.sh("iptables -I INPUT -p tcp -m multiport --ports 2377,8300 -j REJECT")
    owner.destroy("server3", "server4", "server5")
    for machine in (first, second):
        machine.sh("for rule in 1 2 3; do iptables -D INPUT 1; done")

    assert "server1 answers, so" in owner.laptop.type(f"{RECOVER} --gone server1 --yes")
    assert owner.laptop.type(f"{RECOVER} --yes").endswith("exit 3"), "it needs the owner's word"
    said = owner.recover()
    assert "Consul continues from server2" in said
    assert "The Swarm continues from server1" in said
    assert (owner.owners_key(), "late" in second.sh("docker secret ls")) == ("late", True)
    assert owner.node_ids() == {name: ids[name] for name in owner.machines}
    print("db ran all the time:", backups.container(owner["worker1"], "db") == database)
    for machine in (first, second):
        assert "swarm" in machine.sh(f"ls {paths.RECOVERY_COPIES}/*").split()


def test_two_of_three_servers_are_replaced_by_following_what_is_printed(owner: Owner) -> None:
    """They are rebuilt at once, so they answer with other host keys. No command is refused."""
    owner.create(3)
    laptop = owner.laptop
    owner.destroy("server1", "server3")
    owner.rent("server1", "server3")

    def first_command(verb: str) -> str | Waiting:
        said = " ".join(laptop.type(f"nodeagent {verb} demo").split())
        commands = re.findall(r"nodeagent \w+ demo", said)
        return commands[0] if commands[:1] == [RECOVER] else Waiting(said)

    for verb in ("status", "diagnose"):
        wait_until(partial(first_command, verb), 120, f"{verb} to name recover first", pause_s=5)
    # On a terminal, it asks whether the servers are gone.
    said = laptop.must(f"echo yes | script -qec '{RECOVER} | cat' /dev/null")
    assert "The cluster is recovered." in said
    for add in re.findall(r"nodeagent add .*--replace", said):
        laptop.must(add)
    assert len(voters(owner["server2"])) == 3
    owner.assert_whole()


def test_only_the_swarm_has_lost_its_quorum(owner: Owner) -> None:
    owner.create(1)
    server, worker = owner.all
    # The worker will be a new node, and gets the labels that the servers save in each round.
    backups.wait_said(server, "journalctl -u nodeagent", "save the labels and the availability")
    server.sh("docker node promote worker1")
    wait_until(lambda: len(cluster.swarm(server)["RemoteManagers"]) == 2, 60, "two managers")
    worker.sh("docker swarm leave --force", timeout_s=60)
    owner.wait_advised(server)
    said = owner.recover()
    assert "Consul continues" not in said
    assert owner.owners_key() == "kept"


def test_the_advice_of_diagnose_repairs_a_server_with_a_truncated_snapshot(owner: Owner) -> None:
    owner.create(3)
    server, laptop = owner["server2"], owner.laptop
    # For this, that server first writes a snapshot to its own data directory.
    laptop.must("nodeagent consul demo --node server2 snapshot save -stale consul.snap")
    server.sh(f"truncate -s 100 {paths.CONSUL_DATA}/raft/snapshots/*/state.bin")
    server.run("systemctl", "restart", paths.CONSUL_UNIT, check=False, timeout_s=60)

    def advice() -> str | Waiting:
        said = laptop.type("nodeagent diagnose demo")
        command = re.search(rf"{RECOVER}.*", said)
        return command[0] if command and "any existing snapshots" in said else Waiting(said)

    plan = laptop.must(wait_until(advice, 120, "diagnose to name the damage", pause_s=5))
    [command] = re.findall(rf"{RECOVER} .*--yes", plan)
    laptop.must(command)
    owner.assert_whole()
    stale = "nodeagent consul kv get -stale owner"
    wait_until(lambda: server.sh(stale, check=False) == "kept", 60, "the server to have the data")
    laptop.must("nodeagent diagnose demo --wait")


def test_all_databases_of_consul_are_damaged(owner: Owner) -> None:
    owner.create(3)
    servers, database = owner.all[:3], backups.container(owner["worker1"], "db")
    cluster.on_all(servers, f"systemctl stop nodeagent {paths.CONSUL_UNIT}")
    damage = f"head -c 16384 /dev/urandom | dd of={paths.CONSUL_DATA}/raft/raft.db conv=notrunc"
    cluster.on_all(
        servers, f"{damage}; rm -rf {paths.CONSUL_DATA}/raft/wal; systemctl start nodeagent"
    )
    backups.wait_said(servers[0], "nodeagent diagnose", RECOVER)
    assert "keys that you have stored in it are lost" in owner.recover()
    assert backups.container(owner["worker1"], "db") == database
