"""`bootstrap` of machines as a template leaves them: with one host name, and baked options."""

from __future__ import annotations

import json
from pathlib import Path

from nodeagent.errors import Exit
from tests.lab import cluster, images, repositories
from tests.lab.account import let_in, make_laptop
from tests.lab.lab import BRIDGE, Lab, Machine
from tests.lab.laptop import Laptop
from tests.lab.owners_pair import NFTABLES
from tests.lab.units import engine_pid

ADDRESSES = {"server1": "192.0.2.11", "worker1": "192.0.2.21"}
BOOTSTRAP = "nodeagent bootstrap demo machines.txt"


def bake(lab: Lab, machine: Machine) -> None:
    """As packer/provision.sh does, without sealing it."""
    archive = images.consul_archive()
    consul = {
        "image": images.CONSUL_IMAGE,
        "archive": lab.serve(archive, "consul.tar"),
        "sha256": cluster.digest(archive),
    }
    keys = {"cluster": "any", "servers": 1, "address": "host0", "consul": consul}
    engine = {"options": {"labels": ["baked=yes"]}}
    machine.write("/root/cluster.yaml", json.dumps({**keys, "engine": engine}))
    machine.sh(
        f"curl -sSfo /root/nodeagent.pyz {lab.serve(cluster.release())} && "
        "python3 /root/nodeagent.pyz install --no-start && nodeagent bake /root/cluster.yaml",
        timeout_s=600,
    )


def test_the_advice_renames_them_and_the_options_stay(lab: Lab, tmp_path: Path) -> None:
    key = make_laptop(tmp_path)
    (tmp_path / "bin/nodeagent").symlink_to(cluster.release())
    lines = [f"{name} {address}\n" for name, address in ADDRESSES.items()]
    (tmp_path / "machines.txt").write_text("".join(lines))
    laptop = Laptop(lab, tmp_path)
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    machines: list[Machine] = []
    try:
        for name, address in ADDRESSES.items():
            machines.append(lab.machine(name, address=address.replace("192.0.2", "10.10.0")))
            let_in(machines[-1], address, key)
            repositories.install(machines[-1], NFTABLES)
            machines[-1].boot()
        for machine in machines:
            machine.wait_cloud_init(300)
            machine.sh("hostnamectl set-hostname debian", timeout_s=120)
        server = machines[0]
        bake(lab, server)
        engine = engine_pid(server)

        said = laptop.type(BOOTSTRAP)
        refusal, _, code = said.rpartition("\nexit ")
        assert int(code) == Exit.BLOCKED
        laptop.must(refusal.partition("and dashes: ")[2])

        said = laptop.must(BOOTSTRAP)
        assert "server1: the cluster takes from its baked image: consul, engine" in said
        assert server.sh("docker node ls --format '{{.Hostname}}'").split() == [*ADDRESSES]
        for machine in machines:
            assert "baked=yes" in machine.sh("docker info --format '{{.Labels}}'")
        assert engine_pid(server) == engine
    finally:
        for machine in machines:
            machine.destroy()
        lab.run("ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
