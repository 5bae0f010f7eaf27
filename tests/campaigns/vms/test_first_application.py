"""The README and the quick start at DigitalOcean, as printed, to an application that answers.

server1 is a virtual machine: only a kernel of its own has IPVS, by which `ingress` passes requests
on. No registry is in reach, so the machines are handed nftables, Consul's image and a stand-in
for `caddy:2`. Nor is a package index, so the one-file program takes the place of `pipx install`.
"""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_pair import NFTABLES
from tests.lab.rig import images, pages
from tests.lab.rig.droplet import TIMEOUT_S, Droplet, Region
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.rig.pages import NAMES, Command, File
from tests.lab.standins import owners_account, repositories, standin_images
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

README = pages.steps(cluster.PROJECT / "README.md", until="## In a checkout")
QUICK_START = pages.steps(pages.DOCS / "digitalocean.md")
Node = Machine | Droplet


class Reader:
    """Follows a page from its first line on, and compares what it shows with what is printed."""

    def __init__(self, laptop: Laptop, steps: Iterable[Command | File]) -> None:
        self.laptop = laptop
        self.left = list(steps)

    def follow(self, before: str | None = None) -> None:
        """Go on until the next command with these words, or to the page's end."""
        while before is None or before not in self.left[0].text:
            step = self.left.pop(0)
            if isinstance(step, File):
                (self.laptop.home / step.name).write_text(step.text)
            else:
                self.type(step)
            if before is None and not self.left:
                return

    def type(self, command: Command) -> None:
        def prints_that() -> bool | Waiting:
            output, _, code = self.laptop.type(command.text).rpartition("exit ")
            missing = command.missing(output)
            has_succeeded = code == "0" and not missing
            return has_succeeded or Waiting(f"exit {code}, and not {missing}")

        if command.text == "pipx install .":
            (self.laptop.home / "bin/nodeagent").symlink_to(cluster.release())
        elif re.match(r"\w+=", command.text):
            self.laptop.assign(command.text)
        else:
            is_repeated = command.text.startswith("curl http")  # "Some seconds later"
            wait_until(prints_that, TIMEOUT_S if is_repeated else 0, command.text)


@contextlib.contextmanager
def asking(lab: Lab, address: str) -> Iterator[Counter[str]]:
    """Ask for the page again and again, each time once; gives how often each answer came."""
    answers: Counter[str] = Counter()
    has_ended = threading.Event()

    def ask() -> None:
        while not has_ended.wait(0.1):
            done = lab.run("curl", "-sSm", "20", f"http://{address}", check=False)
            answers[(done.stdout + done.stderr).strip()] += 1

    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(ask)
        try:
            yield answers
        finally:
            has_ended.set()
    asked.result()


def stop_background_jobs(server: Droplet) -> None:
    """Keep the emulated server from compiling its program, and from taking snapshots.

    While it has such work, its Engine misses the gossip that says where the tasks are. The jobs
    cannot be waited for: a snapshot takes longer there than its unit allows.
    """
    server.sh(f"systemctl mask --runtime --no-reload {paths.BASELINE_UNIT}", timeout_s=TIMEOUT_S)
    stop = f"systemctl stop {paths.COMPILE_UNIT} {paths.BASELINE_UNIT}"
    server.sh(stop, timeout_s=TIMEOUT_S, check=False)  # it fails for a job that has ended


def run_the_application(
    reader: Reader, nodes: Collection[Node], server: Droplet, address: str, before: str
) -> None:
    """Deploy it and update it, without a request that fails."""

    stop_background_jobs(server)
    lab = reader.laptop.lab
    [manager] = [node for node in nodes if node.name == "server2"]
    caddy = lab.serve(standin_images.archive("caddy:2"))
    for node in nodes:
        if node is not server:
            node.sh(f"curl -sSf {caddy} | docker load", timeout_s=600)
    # Emulated, it is too slow for tasks and for the Swarm's 5 s, and only passes requests on.
    server.sh("docker swarm update --dispatcher-heartbeat 1m")
    server.sh(f"docker node update --availability pause {server.name}")
    reader.follow(before="sed -i")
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


def test_the_readmes_commands_work_on_droplets(lab: Lab, region: Region, tmp_path: Path) -> None:
    """Its machines have the README's addresses in addition to their own.

    The commands under "Manage the cluster" need no kernel, and are in the journey `laptop`.
    """
    [machines_txt] = [step for step in README if "# machines.txt" in step.text]
    addresses = dict(re.findall(r"^(\w+) (192\.0\.2\.\d+)$", machines_txt.text, re.MULTILINE))
    assert [*addresses] == [*NAMES]
    key = make_laptop(tmp_path)
    docker = images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker"
    (tmp_path / "bin/docker").symlink_to(docker)
    laptop = Laptop(lab, tmp_path, {"DOCKER_CONFIG": str(tmp_path / "docker")})
    reader = Reader(laptop, README)
    prepare = owners_account.without_a_registry(tmp_path)
    first = json.dumps([f"ip address add {addresses['server1']}/24 dev eth1"])
    user_data = f"#cloud-config\nbootcmd: {first}\n"
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        server = region.droplet("server1", address="10.10.0.11", user_data=user_data, keys=[key])
        undo.callback(server.destroy)
        server.boot()
        reader.follow(before="nodeagent bootstrap")
        server.wait_cloud_init()
        source = lab.serve(images.repository(NFTABLES, "trixie"), "nftables")
        fetch = [f"curl -sSfO {source}/{package}.deb" for package in NFTABLES]
        server.sh(f"cd /tmp; {'; '.join(fetch)}; dpkg --install *.deb", timeout_s=TIMEOUT_S)
        nodes: list[Node] = [server]
        for name in NAMES[1:]:
            machine = lab.machine(name, address=addresses[name].replace("192.0.2", "10.10.0"))
            undo.callback(machine.destroy)
            let_in(machine, addresses[name], key)
            repositories.install(machine, NFTABLES)
            prepare(machine)
            machine.boot()
            nodes.append(machine)
        reader.follow(before="# hello.yaml")
        run_the_application(reader, nodes, server, addresses["server1"], "demo/cluster.yaml")


def test_the_quick_start_at_digitalocean_works_and_leaves_nothing(
    lab: Lab, region: Region, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with owners_account.new_account(lab, tmp_path) as account:
        with capsys.disabled():
            print(f"\ndoctl is {(tmp_path / 'bin/doctl').resolve()}")
        account.virtual["server1"] = region
        laptop = Laptop(lab, tmp_path, account.environment)
        reader = Reader(laptop, QUICK_START)
        reader.follow(before="nodeagent bootstrap")
        server = account.machine("server1")
        assert isinstance(server, Droplet)
        server.wait_cloud_init()  # which takes an emulated machine longer than `bootstrap` waits
        reader.follow(before="# hello.yaml")
        address = server.metadata["interfaces"]["public"][0]["ipv4"]["ip_address"]
        run_the_application(reader, account.machines.values(), server, address, "create worker2")

        reader.follow(before="status --cluster")
        worker = account.machine("worker2")
        assert isinstance(worker, Machine)
        cluster.wait_ready([worker], TIMEOUT_S)
        assert ":8310 for nodeagent" in worker.read("/var/log/cloud-init-output.log")
        server.sh("nodeagent status --cluster --wait", timeout_s=TIMEOUT_S)
        reader.follow()
        assert (account.droplets, account.firewalls, account.tags) == ({}, {}, {})
        assert not (tmp_path / "demo").exists()
