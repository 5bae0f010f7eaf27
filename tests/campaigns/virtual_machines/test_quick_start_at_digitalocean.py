"""The quick start at DigitalOcean, as printed, to an application that answers.

server1 is a virtual machine with the provider's datasource; of these machines only it has IPVS, by
which `ingress` passes requests on. No registry is in reach, so the machines are handed nftables
and Consul's image, and the laptop a base image.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.droplet import TIMEOUT_S, Droplet, Region
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import laptop_docker, owners_account, repositories
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.reader import Reader, asking

Node = Machine | Droplet


def steps() -> list[pages.Command | pages.File]:
    """The page's steps, with those of the README's section to which it sends its reader."""
    own = pages.steps("providers.md#digitalocean")
    readme = pages.readme_steps()
    application = [
        replace(step, text=step.text.replace("192.0.2.11", "$ip"))
        for step in readme[position(readme, "# Dockerfile") : position(readme, "nodeagent push")]
    ]
    link = position(own, "ip=$(doctl") + 1
    return [*own[:link], *application, *own[link:]]


def position(steps: list[pages.Command | pages.File], words: str) -> int:
    return next(index for index, step in enumerate(steps) if words in step.text)


def install_nftables(server: Droplet) -> None:
    """`bootstrap` needs it to close the cluster's ports, and no mirror is in reach."""
    source = shlex.quote(repositories.nftables_source(server.lab))
    server.sh(
        f"rm -f /etc/apt/sources.list.d/*; printf %s {source} >/etc/apt/sources.list; "
        "apt-get -q update && DEBIAN_FRONTEND=noninteractive apt-get -qy install nftables",
        timeout_s=TIMEOUT_S,
    )


def stop_background_jobs(server: Droplet) -> None:
    """Keep the emulated server from compiling its program, and from taking snapshots.

    While it has such work, its Engine misses the gossip that says where the tasks are. The jobs
    cannot be waited for: a snapshot takes longer there than its unit allows.
    """
    server.sh(f"systemctl mask --runtime --no-reload {paths.BASELINE_UNIT}", timeout_s=TIMEOUT_S)
    stop = f"systemctl stop {paths.BASELINE_UNIT}"
    server.sh(stop, timeout_s=TIMEOUT_S, check=False)  # it fails for a job that has ended


def run_the_application(
    reader: Reader, nodes: Collection[Node], server: Droplet, address: str, before: str
) -> None:
    """Deploy it and update it, without a request that fails."""

    stop_background_jobs(server)
    lab = reader.laptop.lab
    [manager] = [node for node in nodes if node.name == "server2"]
    # Emulated, it is too slow for tasks and for the Swarm's 5 s, and only passes requests on.
    server.sh("docker swarm update --dispatcher-heartbeat 1m")
    server.sh(f"docker node update --availability pause {server.name}")
    reader.follow(before="Hello again")
    replicas = "docker service ls --format {{.Replicas}}"
    server.wait(lambda: manager.sh(replicas, check=False) == "3/3", "three tasks")
    with asking(lab, address) as answers:
        reader.follow(before)
        state = "docker service inspect -f {{.UpdateStatus.State}} hello_web"
        server.wait(lambda: manager.sh(state) != "updating", "the update's end")
        assert manager.sh(state) == "completed"
    server.sh(f"docker node update --availability active {server.name}")
    print(f"during the update: {dict(answers)}")
    assert set(answers) == {"Hello, world", "Hello again"}


def test_the_quick_start_at_digitalocean_works_and_leaves_nothing(
    lab: Lab, region: Region, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with owners_account.new_account(lab, tmp_path) as account:
        with capsys.disabled():
            print(f"\ndoctl is {(tmp_path / 'bin/doctl').resolve()}")
        account.virtual["server1"] = region
        hand_over_consul = account.prepare

        def prepare(machine: Machine) -> None:
            hand_over_consul(machine)
            repositories.install(machine, repositories.NFTABLES)

        account.prepare = prepare
        environment = {**account.environment, "DOCKER_CONFIG": str(tmp_path / "docker")}
        reader = Reader(Laptop(lab, tmp_path, environment), steps(), TIMEOUT_S)
        reader.follow(before="nodeagent bootstrap")
        server = account.machine("server1")
        assert isinstance(server, Droplet)
        server.wait_cloud_init()  # which takes an emulated machine longer than `bootstrap` waits
        install_nftables(server)
        reader.follow(before="# Dockerfile")
        address = server.metadata["interfaces"]["public"][0]["ipv4"]["ip_address"]
        nodes = account.machines.values()
        with laptop_docker.running(reader.laptop):
            run_the_application(reader, nodes, server, address, "create worker2")

        reader.follow(before="status --cluster")
        worker = account.machine("worker2")
        assert isinstance(worker, Machine)
        cluster.wait_ready([worker], TIMEOUT_S)
        log = worker.read("/var/log/cloud-init-output.log")
        assert re.search(r"fetching nodeagent from one of \S+:8310", log), log
        server.sh("nodeagent status --cluster --wait", timeout_s=TIMEOUT_S)
        reader.follow()
        assert (account.droplets, account.firewalls, account.tags) == ({}, {}, {})
        assert not (tmp_path / "demo").exists()
