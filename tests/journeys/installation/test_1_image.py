"""Machines from an image that the real Packer has made are nodes of their own."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.rig import host, metadata
from tests.lab.rig.lab import Lab, Machine
from tests.lab.rig.packer_provisioning import pack, verify
from tests.lab.standins import repositories

ADDRESSES = cluster.PAIR


# What a clone of a server would bring along, on any machine of the lab.
OF_A_MEMBER = {
    *map(str, (paths.SECRETS, paths.SPEC, paths.IDENTITY, paths.NODE_TOKEN, paths.SWARM_MODE)),
    *map(str, (paths.CONSUL_CONFIG.parent, paths.CONSUL_DATA, paths.CONSUL_TOKENS)),
    *("/var/lib/docker/engine-id", "/var/lib/docker/swarm/docker-state.json"),
    *("/var/lib/cloud/instance", "/etc/ssh/ssh_host_ed25519_key", str(paths.MACHINE_ID)),
}


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    return cluster.cluster_file(lab, servers=1, join=cluster.servers_of(ADDRESSES))


@pytest.fixture(scope="module")
def image(
    lab: Lab, data: dict[str, Any], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """The disk of a machine that Packer has provisioned: its `upper` and its volumes."""
    directory = tmp_path_factory.mktemp("image")
    machine = lab.machine("packed", address="10.10.8.10")
    try:
        repositories.use_only(machine, repositories.nftables_source(lab))
        machine.boot()
        machine.wait_cloud_init()
        pack(machine, data, directory)
        machine.sh("nft --version")
        assert verify(machine) == (0, ["fit to be cloned"]), "the way down left something, too"
        for part in ("upper", "volumes"):
            host.run("cp", "-a", machine.directory / part, directory / part, timeout_s=120)
    finally:
        machine.destroy()
    yield directory
    host.remove_tree(directory)


def from_image(lab: Lab, image: Path, data: Mapping[str, Any]) -> list[Machine]:
    asking = {"address": "metadata:private", "datacenter": "metadata:region", "agent": {}}
    machines = cluster.make(lab, {**data, **asking}, ADDRESSES, layers=[image / "upper"])
    for machine in machines:
        host.run("cp", "-a", f"{image / 'volumes'}/.", machine.volumes, timeout_s=120)
        card = {"ipv4": {"ip_address": machine.address}, "mac": "", "type": "private"}
        said = {"region": "lab", "interfaces": {"private": [card], "public": []}}
        (machine.directory / "metadata.json").write_text(json.dumps(said))
    metadata.serve(lab)
    return machines


def test_machines_from_an_image_form_one_cluster(
    lab: Lab, image: Path, data: dict[str, Any]
) -> None:
    log = lab.logs_dir / "http.log"
    asked = log.stat().st_size
    machines = from_image(lab, image, data)
    with cluster.ready(machines):
        assert_one_swarm(machines)
        for what in (
            paths.MACHINE_ID,
            "/etc/ssh/ssh_host_ed25519_key.pub",
            "/var/lib/docker/engine-id",
        ):
            assert len({machine.read(str(what)) for machine in machines}) == len(machines), what
        for machine in machines:
            config = json.loads(machine.read(str(paths.CONSUL_CONFIG)))
            assert (config["bind_addr"], config["datacenter"]) == (machine.address, "lab")
            assert machine.wait_cloud_init()["errors"] == []
            starts = re.findall(r"Started docker\.service", machine.journal(paths.ENGINE_UNIT))
            assert len(starts) == 1, "the Engine was restarted"
            assert "Reloading..." not in machine.sh("journalctl -b _PID=1"), "units were written"
            assert machine.address not in log.read_text("utf-8")[asked:], "something was downloaded"

        refused = machines[0].run("nodeagent", "seal", check=False)
        assert (refused.returncode, "nodeagent leave" in refused.stderr) == (3, True)
        code, left = verify(machines[0])
        assert code == 3
        assert {line.partition(":")[0] for line in left} >= OF_A_MEMBER
