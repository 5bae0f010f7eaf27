"""B7: two of three servers are destroyed, and one of them had a database."""

from __future__ import annotations

from tests.campaigns.restore import site
from tests.campaigns.volume_moves import advice
from tests.lab.scenarios import volumes


def test_recover_names_the_lost_volumes_with_their_restore(lab, tmp_path):
    with volumes.owner(lab, tmp_path) as owner:
        owner.rent({"server1": 11, "server2": 12, "server3": 13})
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        server = owner["server1"]
        site.deploy(server, "node.hostname==server3")
        site.create_tables(owner["server3"])
        site.insert(owner["server3"], "kept")
        advice.wait_recorded(server, "site_tables", "server3")
        site.back_up(owner)
        owner.destroy("server2", "server3")

        recover = "nodeagent recover demo --gone server2 --gone server3 --yes"
        [restore] = [each for each in owner.refused(recover) if " restore " in each]
        assert volumes.wait_for_notice(owner, "on server3, which is lost") == [restore]
        finding = advice.only_finding(server, "site_db", "on server3, which is lost")
        assert finding["fix"] == [f"{restore}  # on your computer"]
        assert volumes.started_containers(server) == []

        owner.laptop.must(restore)
        assert site.rows(server) == "kept"
        assert advice.labelled(server, "site_tables") == ["server1"]
        assert "(lost)" not in owner.laptop.type("nodeagent backup demo")
        owner.laptop.must("nodeagent recover demo --yes")
