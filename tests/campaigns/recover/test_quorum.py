"""Three of five servers are lost, or one of two managers."""

from __future__ import annotations

from nodeagent.core import paths
from tests.campaigns.recover.conftest import RECOVER, Owner
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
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
