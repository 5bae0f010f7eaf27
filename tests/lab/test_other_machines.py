"""Machines that are not as the lab's others: what their providers and owners have made of them."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import yaml

from nodeagent import paths
from tests.lab import cluster, images, registry, repositories
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.pages import printed
from tests.lab.test_classic_cluster import classic_file
from tests.lab.test_cluster import engine_pid

#: https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/instancedata-add-user-data.html
EC2_BYTES = 16 * 1024
#: A stand-in for docker-credential-ecr-login and its like.
HELPER = """#!/bin/sh
read -r server
echo "{\\"ServerURL\\": \\"$server\\", \\"Username\\": \\"%s\\", \\"Secret\\": \\"%s\\"}"
"""


def test_small_user_data_names_of_etc_hosts_and_a_credential_helper(
    lab: Lab, tmp_path: Path
) -> None:
    """A server and a worker, each of which pulls Consul from a registry that wants an account."""
    nodes = {"server-h": "10.10.7.41", "worker-h": "10.10.7.42"}
    with registry.started(lab, tmp_path) as authority:
        registry.push(lab, images.consul_archive(), registry.CONSUL)
        consul = {"image": registry.CONSUL}
        file = cluster.cluster_file(lab, servers=1, join=["first"], consul=consul)
        machines = cluster.make(lab, file, nodes)
        for machine in machines:
            seed = machine.root / "var/lib/cloud/seed/nocloud/user-data"
            seed.write_bytes(gzip.compress(seed.read_bytes()))
            assert seed.stat().st_size < EC2_BYTES
            machine.write("/etc/hosts", f"127.0.0.1 localhost\n{nodes['server-h']} first\n")
            registry.trust(machine, authority)
            helper = HELPER % tuple(registry.ACCOUNT.split(":"))
            machine.write("/usr/local/bin/docker-credential-lab", helper, 0o755)
            helpers = {"credHelpers": {registry.PLACE: "lab"}}
            machine.write("/root/.docker/config.json", json.dumps(helpers), 0o600)
        with cluster.ready(machines):
            assert sorted(cluster.swarm_nodes(machines[0])) == list(nodes)


def test_the_cluster_of_the_article(lab: Lab, tmp_path: Path) -> None:
    """The file of docs/classic.md on one server, and what else it says of a classic Swarm."""
    address = "10.10.7.51"
    changes = {"servers: 3": "servers: 1", "eth1": "host0", "0.11, 10.10.0.12, 10.10.0.13": "7.51"}
    of_page = yaml.safe_load(printed("classic.md", "cluster: doccur", changes))
    del of_page["agent"]  # the reader's own web server: here it is the lab's
    file = classic_file(lab, updates={"window": "never", "packages": ["engine"]})
    file |= {**of_page, "swarm": file["swarm"] | of_page["swarm"]}
    [server] = cluster.make(lab, file, {"server-j": address}, flavour="classic")
    package = "containerd-stable"  # as Ubuntu calls its containerd
    source = repositories.publish(lab, tmp_path, repositories.POINT_RELEASE, "1.1", name=package)
    repositories.use(server, tmp_path, source, name=package)
    with cluster.ready([server]):
        name = printed("classic.md", "primary.swarm", {".consul": ".example.com"})
        record = wait_until(lambda: server.sh(f"dig +short SRV {name}"), 60, "the primary's name")
        assert record.split()[2] == "4000"
        assert record.endswith(".sfo1.example.com.")
        server.sh("nodeagent consul snapshot save /tmp/consul.snap")
        server.sh(f"gzip --test <{printed('classic.md', 'consul/tmp')}/consul.snap")
        server.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=60)
        server.sh(f"docker run --detach --name own {cluster.BOX_IMAGE} sleep 9999")
        for command in ("nodeagent secrets rotate ca", "nodeagent update --now"):
            assert_only_the_engine_is_restarted(server, command)
        assert server.sh(f"dpkg-query --show {package}").split() == [package, "1.1"]


def assert_only_the_engine_is_restarted(machine: Machine, command: str) -> None:
    container = "docker inspect --format '{{.State.Pid}} {{.State.StartedAt}}' own"
    before, engine = machine.sh(container), engine_pid(machine)
    machine.sh(command, timeout_s=300)

    def is_restarted() -> bool | Waiting:
        is_due = machine.run("test", "-e", str(paths.RESTART_PENDING), check=False).returncode == 0
        is_new = engine_pid(machine) not in (engine, "0")
        return (is_new and not is_due) or Waiting(cluster.status(machine).get("sentence"))

    wait_until(is_restarted, 300, f"a restart for {command}")
    cluster.wait_ready([machine])
    assert machine.sh(container, timeout_s=120) == before
