"""Ordinary accidents with `push` on a server and a worker; each refusal is followed to the letter.

The nodes begin with the last release, and are upgraded half way. The steps run in their order.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images, releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

pytestmark = pytest.mark.in_order

NODES = {"server-p1": "10.10.14.11", "worker-p1": "10.10.14.21"}
LOGINS = {"server-p1": "192.0.2.41", "worker-p1": "192.0.2.42"}
GIT = {f"GIT_{who}_{what}": "me" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}
MANUALS_EXAMPLE = "engine:\n  log: {max_size: 50m, max_file: 3}\n"
ROWS = "/var/lib/docker/volumes/{}/_data/rows"


@dataclass
class Site:
    """The laptop has the directory `demo`, and a colleague's clone of it, `clone`."""

    laptop: Laptop
    server: Machine
    worker: Machine

    def refused(self, command: str) -> str:
        said, _, code = self.laptop.type(command).rpartition("\nexit ")
        assert int(code) == Exit.BLOCKED, said
        return said

    def append(self, file: str, text: str) -> None:
        with (self.laptop.home / file).open("a", encoding="utf-8") as opened:
            opened.write(text)

    def restart_worker_with(self, seconds: int) -> None:
        """Edit the directory so that a push restarts only the worker's Engine."""
        (self.laptop.home / "demo/nodes").mkdir(exist_ok=True)
        text = f"engine: {{options: {{shutdown-timeout: {seconds}}}}}\n"
        (self.laptop.home / "demo/nodes/worker-p1.yaml").write_text(text)

    def commit(self) -> None:
        self.laptop.must("git -C demo add . && git -C demo commit -qm Push")

    @property
    def is_worker_drained(self) -> bool:
        return cluster.swarm_nodes(self.server)[self.worker.name]["Availability"] == "Drain"

    @contextlib.contextmanager
    def push_that_has_drained(self) -> Iterator[Future[str]]:
        """Run `push` until the worker is drained, and stop its process, whose id is in `pid`."""
        push = "env --default-signal=INT nodeagent push demo"
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(self.laptop.type, f"setsid -w sh -c 'echo $$ >pid; exec {push}'")
            wait_until(lambda: running.done() or self.is_worker_drained, 180, "the drain")
            self.laptop.must("kill -STOP $(cat pid)")
            try:
                yield running
            finally:
                self.laptop.type("kill -CONT $(cat pid)")  # a test may have killed it

    def start_database(self, name: str) -> None:
        """Run one task on the worker, without a constraint, and with a file in its volume."""
        self.server.sh(
            f"docker node update --availability pause {self.server.name} && "
            f"docker service create --quiet --detach --no-resolve-image --init --name {name} "
            f"--mount source={name},target=/data {cluster.BOX_IMAGE} sleep 99999"
        )
        self.wait_task(name, self.worker)
        self.server.sh(f"docker node update --availability active {self.server.name}")
        self.worker.sh(f"echo mine >{ROWS.format(name)}")

    def wait_task(self, name: str, node: Machine) -> None:
        wait_until(lambda: [*traffic.tasks(self.server, name).values()] == [node.name], 90, name)


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    home = tmp_path_factory.mktemp("laptop")
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(Path(sys.executable).with_name("nodeagent"))
    (home / "list").write_text("".join(f"{name} {LOGINS[name]} {NODES[name]}\n" for name in NODES))
    old = releases.source(lab, releases.of(releases.LAST))
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(NODES), agent=old)
    machines = cluster.make(lab, file, NODES)
    for machine in machines:
        let_in(machine, LOGINS[machine.name], key)
    lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
    try:
        with cluster.ready(machines):
            archive = lab.serve(images.box_archive(), "box.tar")
            cluster.on_all(machines, f"curl -sSf {archive} | docker load")
            made = Site(Laptop(lab, home, GIT), *machines)
            made.laptop.must("nodeagent bootstrap demo list --servers server-p1 --open")
            made.laptop.must("git init -q demo")
            made.commit()
            made.laptop.must("git clone -q demo clone")
            yield made
    finally:
        lab.run("ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)


def test_the_manuals_example_leaves_a_database_with_its_data(site: Site) -> None:
    site.start_database("shop")
    site.append("demo/cluster.yaml", MANUALS_EXAMPLE)
    engines = [engine_pid(site.server), engine_pid(site.worker)]
    assert "it is drained" in site.refused("nodeagent push demo --plan")
    said = site.refused("nodeagent push demo")
    assert [engine_pid(site.server), engine_pid(site.worker)] == engines
    [command] = re.findall(r"(?m)^  (docker .*)$", said)
    site.server.sh(command)
    site.laptop.must("nodeagent push demo")
    assert engine_pid(site.worker) not in engines
    site.wait_task("shop", site.worker)
    assert site.worker.sh("docker exec $(docker ps -qf name=shop) cat /data/rows") == "mine"
    assert "shop" not in site.server.sh("docker volume ls")
    site.commit()


def test_an_older_copy_undoes_nothing(site: Site) -> None:
    site.laptop.must("mkdir clone/nodes && echo 'balance: true' >clone/nodes/server-p1.yaml")
    said = site.refused("nodeagent push clone")
    assert "worker-p1, server-p1: engine.log.max_size: 50m -> (default) (push 1 by " in said
    assert "git pull" in said
    site.laptop.must("git -C clone pull -q && nodeagent push clone")
    assert "balance: true" in site.server.read(str(paths.SPEC))
    assert "50m" in site.worker.read(str(paths.SPEC))
    site.laptop.must("cd clone && git add . && git commit -qm Balance")

    site.laptop.must("cd demo && git pull -q ../clone && git revert --no-edit HEAD")
    site.laptop.must(site.refused("nodeagent push demo").rpartition("first run: ")[2])
    site.laptop.must("nodeagent push demo")
    assert "balance: true" not in site.server.read(str(paths.SPEC))
    site.commit()
    site.laptop.must("git -C clone pull -q")


def test_a_push_beside_another_one_is_refused(site: Site) -> None:
    site.restart_worker_with(17)
    with site.push_that_has_drained() as first:
        assert "when it has ended, run this again" in site.refused("nodeagent push clone")
        assert "another command is changing" in site.refused("nodeagent uninstall clone --yes")
    assert first.result().endswith("exit 0")
    assert "shutdown-timeout: 17 -> (default)" in site.refused("nodeagent push clone")
    site.commit()
    assert "nothing to change" in site.laptop.must("git -C clone pull -q && nodeagent push clone")
    assert "shutdown-timeout" in site.worker.read(str(paths.DAEMON_JSON))


def test_push_upgrades_the_nodes(site: Site) -> None:
    site.laptop.must(f"nodeagent push demo --program {cluster.release()}")


def test_no_node_stays_drained_after_ctrl_c(site: Site) -> None:
    site.restart_worker_with(18)
    with site.push_that_has_drained() as interrupted:
        site.laptop.must("kill -INT -- -$(cat pid)")
    said = interrupted.result()
    assert said.endswith("exit 130")
    assert "Not done: worker-p1" in said
    assert not site.is_worker_drained, said
    site.wait_task("shop", site.worker)


def test_the_next_command_ends_the_drain_of_a_killed_push(site: Site) -> None:
    with site.push_that_has_drained():
        site.laptop.must("kill -KILL -- -$(cat pid)")
    assert site.is_worker_drained
    advice = "worker-p1: is drained by a `push` that has not finished; this ends it: "
    assert f"{advice}nodeagent push demo\n" in site.laptop.must("nodeagent push demo --plan")
    site.laptop.must(f"nodeagent add demo worker-p1 {LOGINS['worker-p1']} --open")
    assert not site.is_worker_drained
    site.wait_task("shop", site.worker)


def test_force_goes_on_in_spite_of_data(site: Site) -> None:
    site.start_database("cache")
    assert site.refused("nodeagent push demo").endswith("add --force.")
    site.laptop.must("nodeagent push demo --force")
    site.wait_task("cache", site.server)
    assert not site.is_worker_drained

    site.server.sh("docker service rm cache")
    site.start_database("queue")
    assert site.refused("nodeagent remove demo worker-p1").endswith("add --force.")
    said = site.refused("nodeagent remove demo worker-p1 --force")  # shop is pinned to that node
    assert "worker-p1 is removed, but these services are not up:\n  shop: " in said
    site.wait_task("queue", site.server)
    assert site.worker.sh(f"cat {ROWS.format('queue')}") == "mine"
