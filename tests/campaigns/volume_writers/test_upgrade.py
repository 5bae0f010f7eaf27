"""A cluster of the last release, with pinned volumes and an unfinished move, is upgraded."""

from __future__ import annotations

import json

from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import shop, volumes

#: Two services of one file share a volume.
FILES = f"""\
name: files
x-service: &service
  image: {cluster.BOX_IMAGE}
  command: sleep 1d
  stop_signal: KILL
  volumes: [uploads:/uploads]
  deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.hostname==worker1]}}}}
services: {{app: *service, cron: {{<<: *service, command: sleep 2d}}}}
volumes: {{uploads: {{}}}}
"""
DEPLOY_FILES = "nodeagent deploy demo files.yaml"


def test_no_service_restarts_and_no_volume_is_lost(lab, tmp_path):
    with volumes.owner(lab, tmp_path, releases.of(releases.LAST)) as owner:
        owner.rent({"server1": 11, "worker1": 21, "worker2": 22})
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        server, source, target = owner["server1"], owner["worker1"], owner["worker2"]
        (tmp_path / "files.yaml").write_text(FILES)
        deploy = shop.write(owner)
        owner.laptop.must(f"{deploy} && {DEPLOY_FILES}")

        def tasks():
            return source.sh("docker ps --quiet --filter is-task=true").split()

        def faults():
            said = owner.laptop.type("nodeagent status demo --json").rpartition("exit ")[0]
            assert "lost" not in said
            return json.loads(said)["data_faults"]

        with volumes.writing([source, target], "shop_db") as writes:
            before = tasks()
            target.sh("nodeagent pause")  # the move then waits for its download
            move = "nodeagent move demo shop_db worker2"
            server.sh(f"systemd-run --collect --unit move {move} --yes")
            state = "nodeagent consul kv get -recurse nodeagent/demo/volumes/wanted/"
            wait_until(lambda: '"downloading"' in server.sh(state), 120, "the first copy")
            server.sh("systemctl stop move")

            owner.upgrade_laptop()
            for machine in (server, source):
                releases.install(lab, machine, cluster.release())
                assert (faults(), tasks()) == ([], before)
            target.sh("nodeagent resume")
            owner.laptop.must(move)
            moved = volumes.container(target, "shop_db")
            releases.install(lab, target, cluster.release())
        assert writes.rows <= volumes.written_rows(target, "shop_db")
        volumes.wait_released(server)

        others = tasks()
        said = owner.laptop.must(f"{deploy} && {DEPLOY_FILES}")
        assert said.count("Warning") == said.count("Warning: no registry gave a digest"), said
        limits = "docker service inspect -f {{.Spec.TaskTemplate.Placement.MaxReplicas}}"
        assert server.sh(f"{limits} shop_db files_app files_cron").split() == ["1"] * 3
        assert (volumes.container(target, "shop_db"), tasks()) == (moved, others)
        assert len(others) == 2
        assert set(others) < set(before)
        assert (faults(), advice.findings(server, "shop_db")) == ([], [])
        history = server.sh("nodeagent consul kv get nodeagent/demo/volumes/locations")
        assert all(each["identity"] for each in json.loads(history)["volumes"].values())
