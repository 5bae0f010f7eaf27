"""A cluster of release 0.4.0 gets its records, and restores the backups that it has taken."""

from __future__ import annotations

from tests.campaigns.restore import site
from tests.campaigns.restore.test_earlier_release import upgrade_laptop
from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.scenarios import volumes


def test_it_gets_its_records_and_restores_its_backups(lab, tmp_path):
    with volumes.owner(lab, tmp_path, releases.of(releases.SIXTH)) as owner:
        owner.rent({"server1": 11, "worker1": 21})
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        server, worker = owner["server1"], owner["worker1"]
        site.deploy(server, "node.role==worker")
        site.create_tables(worker)
        site.insert(worker, "old")
        # This service has had a task on each node, so nothing shows which copy counts.
        notes = f"--name notes --stop-signal KILL --mount src=notes,dst=/d {cluster.BOX_IMAGE}"
        server.sh(f"{volumes.CREATE} --constraint node.role==worker {notes} sleep 1d")
        volumes.container(worker, "notes")
        update = "docker service update --detach"
        server.sh(
            f"{update} --constraint-rm node.role==worker --constraint-add node.role==manager notes"
        )
        volumes.container(server, "notes")
        server.sh(f"{update} --constraint-rm node.role==manager notes")
        old = site.back_up(owner)

        upgrade_laptop(owner)
        releases.install(lab, server, cluster.release())
        assert "push demo --upgrade" in owner.laptop.type("nodeagent move demo site_db server1")
        site.insert(worker, "mixed")
        said = " ".join(owner.laptop.must("nodeagent restore demo site_db").split())
        assert "CANNOT be backed up first, because worker1 has an earlier release" in said
        assert site.rows(worker) == "old"

        owner.laptop.must("nodeagent push demo --upgrade")
        advice.wait_recorded(server, "site_tables", "worker1")
        question = advice.only_finding(server, "notes", "it is not known which is the live one")
        assert advice.labelled(server, "notes") == []
        server.sh(question["evidence"][0].removeprefix("if it is on server1: "))
        assert advice.labelled(server, "notes") == ["server1"]

        site.insert(worker, "upgraded")
        site.back_up(owner)
        said = owner.laptop.must(f"nodeagent restore demo site_db --at {old}")
        assert site.rows(worker) == "old"
        owner.laptop.must(*volumes.commands_in(said))
        assert site.rows(worker) == "old upgraded"
