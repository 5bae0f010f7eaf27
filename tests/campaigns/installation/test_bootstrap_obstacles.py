"""One owner meets one fault after another on four machines, and does what is printed each time.

The steps run in order. The mirror is the lab's registry. Its Consul 2.1 is a stand-in that exits at
its start, and its 2.0 is the lab's Consul.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.spec.keys import TESTED_CONSUL_TAG
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import GATEWAY, Lab, Machine
from tests.lab.standins import registry, repositories
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

pytestmark = pytest.mark.in_order

ADDRESSES = {**cluster.SERVERS, **cluster.WORKERS}
LOGINS = " ".join(f"root@{each}" for each in ADDRESSES.values())
BOOTSTRAP = f"nodeagent bootstrap demo --open {LOGINS}"  # most of the machines cannot get nftables
SOURCES = "/etc/apt/sources.list"
EXITING_CONSUL = """#!/bin/sh
[ "$1" = agent ] || exec echo Consul v2.1.1
echo '==> failed to parse consul.json: 1 error occurred:'
printf '\\t* invalid config key ca_file\\n\\n'
exit 1
"""
FIREWALL = """
table bridge provider {
    chain passing { type filter hook forward priority 0; udp dport 4789 drop; }
}
"""
Machines = dict[str, Machine]


@pytest.fixture(scope="module")
def laptop(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Laptop:
    home = tmp_path_factory.mktemp("laptop")
    return Laptop(lab, home, {"XDG_CACHE_HOME": str(home / "cache")})


@pytest.fixture(scope="module")
def machines(lab: Lab, laptop: Laptop) -> Iterator[Machines]:
    home, made = laptop.home, {}
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    (home / "consul").write_text(EXITING_CONSUL)
    (home / "consul").chmod(0o755)
    repositories.choose_debians_engine(home / "demo")
    with registry.started(lab, home, is_open=True) as authority:
        try:
            for name, address in ADDRESSES.items():
                made[name] = machine = lab.machine(name, address=address)
                let_in(machine, None, key)
                registry.trust(machine, authority)
                if name == "server1":
                    repositories.leave_engine_to_apt(machine)
                if name == "server3":
                    repositories.install(machine, repositories.NFTABLES)
                machine.boot()
            for tag, binary in {"2.1.1": home / "consul", TESTED_CONSUL_TAG: None}.items():
                image = f"{registry.ENDPOINT}/hashicorp/consul:{tag}"
                registry.push(lab, images.consul_archive(binary), image)
            for machine in made.values():
                machine.wait_cloud_init(300)
            yield made
        finally:
            for machine in made.values():
                machine.destroy()


def typed(laptop: Laptop, command: str, exit_code: int) -> str:
    """Type a command; each line that it prints gets its second, and is in `said` at once."""
    stamp = 'while IFS= read -r line; do echo "$SECONDS s: $line"; done'
    said = laptop.type(f"set -o pipefail; {command} 2>&1 | {stamp} | tee said")
    assert said.endswith(f"exit {exit_code}"), said
    return re.sub(r"(?m)^\d+ s: ", "", said)


def wait_said(laptop: Laptop, text: str) -> None:
    file = laptop.home / "said"
    wait_until(lambda: file.exists() and text in file.read_text(), 120, f"the line {text!r}")


def assert_unchanged(machines: Machines) -> None:
    for machine in machines.values():
        assert not cluster.inside(machine, str(paths.PROGRAM)).exists()
        assert machine.peek(str(paths.DAEMON_JSON)) is None


def write_image(laptop: Laptop, line: str) -> None:
    file = laptop.home / "demo/cluster.yaml"
    file.write_text(re.sub(r"(?m)^  image: .*$", line, file.read_text()))


def test_a_wrong_address_is_named_with_the_words_of_ssh(laptop: Laptop, machines: Machines) -> None:
    right = ADDRESSES["worker1"]
    said = typed(laptop, BOOTSTRAP.replace(right, "198.51.100.7"), Exit.WAITING)
    assert "Network is unreachable (correct its login" in said
    nobodys = BOOTSTRAP.replace(right, "10.10.0.99")
    assert "No route to host" in typed(laptop, f"{nobodys} --plan", Exit.WAITING)
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(typed, laptop, f"sh -c 'echo $$ >pid; exec {nobodys}'", 130)
        wait_said(laptop, "No route to host (if that login is wrong, press Ctrl-C")
        laptop.must("kill $(cat pid)")
        interrupted.result(timeout=60)  # it would wait ten minutes for the login
    assert_unchanged(machines)


def test_a_machine_of_another_swarm_is_left_as_it_is(laptop: Laptop, machines: Machines) -> None:
    """At first it answers as a droplet from the marketplace does, which is waited for."""
    worker = machines["worker1"]
    worker.sh(f"curl -sSf {laptop.lab.serve(images.box_archive())} | docker load")
    worker.sh(f"docker swarm init --advertise-addr {worker.address}")
    worker.sh(f"docker run -d --init --restart always {images.BOX_IMAGE} sleep 9999999")
    state = "docker info -f '{{.Swarm.NodeID}}'; docker inspect -f {{.State.Pid}} $(docker ps -q)"
    before = (engine_pid(worker), worker.sh(state))
    drop_in = "/etc/ssh/sshd_config.d/wait.conf"
    asks_to_wait = "Please wait while we get your droplet ready..."
    worker.write(drop_in, f'Match User root\n    ForceCommand echo "{asks_to_wait}"\n')
    worker.sh("systemctl restart ssh")
    (laptop.home / "said").unlink(missing_ok=True)
    with ThreadPoolExecutor(1) as pool:
        refused = pool.submit(typed, laptop, BOOTSTRAP, Exit.BLOCKED)
        wait_said(laptop, asks_to_wait)
        worker.sh(f"rm {drop_in}; systemctl restart ssh")
        said = refused.result()
    assert "is in a Swarm already" in said
    assert_unchanged(machines)
    assert (engine_pid(worker), worker.sh(state)) == before
    [adopt, leave] = re.findall(r"(?m)^  (\w.*)$", said)
    laptop.must(f"{adopt.replace('MANAGER', worker.address)} --plan")
    laptop.must(leave)
    plan = typed(laptop, f"{BOOTSTRAP} --plan", 0)
    assert "(docker.io) restarts with new options, and its running containers (1) stop" in plan
    assert "will get nodeagent, Consul, and Docker from the package docker.io" in plan


def test_firewalls_between_the_machines_are_found_first(laptop: Laptop, machines: Machines) -> None:
    """One drops what gets no answer anyway, and the other refuses as a closed port does."""
    (laptop.home / "firewall.nft").write_text(FIREWALL)
    laptop.must("nft -f firewall.nft")
    try:
        said = typed(laptop, BOOTSTRAP, Exit.BLOCKED)
    finally:
        laptop.must("nft delete table bridge provider")
    assert re.search(r"does not reach \S+ at [\d.]+ on UDP 4789\n", said)
    assert "Let TCP 2377, 7946, 8300, 8301, 8310 and UDP 4789, 7946, 8301 pass" in said
    server = machines["server3"]
    chain = (
        "chain input { type filter hook input priority 0; tcp dport 8300 reject with tcp reset; }"
    )
    server.sh(f"nft 'table inet own {{ {chain}; }}'")
    said = typed(laptop, BOOTSTRAP, Exit.BLOCKED)
    server.sh("nft delete table inet own")
    assert re.findall(r"does not reach \S+ at (.*)", said) == [f"{server.address} on TCP 8300"] * 3
    assert_unchanged(machines)
    assert "The machines reach each other" in typed(laptop, f"{BOOTSTRAP} --plan", 0)


def test_a_failed_installation_holds_up_no_other(laptop: Laptop, machines: Machines) -> None:
    server = machines["server1"]
    sources = server.read(SOURCES)
    server.write(SOURCES, f"deb [trusted=yes] http://{GATEWAY}:9/debian ./\n")
    said = typed(laptop, BOOTSTRAP, Exit.WAITING)
    cause = f"as apt-get update fails: E: Failed to fetch http://{GATEWAY}:9/debian"
    assert f"its installation has failed: could not install docker.io, {cause}" in said
    for name in ("server2", "server3", "worker1"):
        assert not cluster.inside(machines[name], str(paths.CLOUD_INIT_SCRIPT)).exists()
    server.write(SOURCES, sources)


def test_a_consul_that_cannot_be_pulled_or_exits_is_replaced_by_starting_over(
    laptop: Laptop, machines: Machines
) -> None:
    """The first start over also meets the server that has no Docker."""
    laptop.must("echo 'backups: {every: 15m}' >>demo/cluster.yaml")
    said = typed(laptop, BOOTSTRAP, Exit.WAITING)
    assert "you have changed backups.every" in said
    assert "could not pull hashicorp/consul:2.1.1" in said
    [mirror, _] = re.findall(r"(?m)^  image: .*$", said)
    write_image(laptop, mirror.replace("MIRROR", registry.ENDPOINT))
    assert "will start over" in typed(laptop, f"{BOOTSTRAP} --plan", 0)

    said = typed(laptop, BOOTSTRAP, Exit.WAITING)
    assert "you have changed consul.image" in said
    assert not re.search(": send |installing docker", said), "the downloads are kept"
    assert "invalid config key ca_file" in said.partition("could not wait for")[2]
    [_, tested] = re.findall(r"(?m)^  image: .*$", said)
    write_image(laptop, tested)

    assert "All 4 nodes are ready." in typed(laptop, BOOTSTRAP, 0)
    assert len(cluster.swarm_nodes(machines["server1"])) == 4
    assert machines["worker1"].sh("docker ps -q"), "its owner's container"
    assert "There is nothing to change" in laptop.must("nodeagent push demo")


def test_a_later_machine_gets_the_clusters_consul_though_its_tag_has_moved(
    laptop: Laptop, machines: Machines
) -> None:
    worker = machines["worker1"]
    laptop.must("nodeagent remove demo worker1 --yes")
    assert not cluster.inside(worker, str(paths.IMAGES)).exists()
    exiting = images.consul_archive(laptop.home / "consul")
    registry.push(laptop.lab, exiting, f"{registry.ENDPOINT}/hashicorp/consul:{TESTED_CONSUL_TAG}")
    laptop.must(f"nodeagent add demo worker1 {worker.address}")
    source = str(paths.CONSUL_BINARY_SOURCE)
    assert worker.read(source) == machines["server1"].read(source)


def test_a_cluster_that_has_been_ready_never_starts_over(
    laptop: Laptop, machines: Machines
) -> None:
    """Not even while nothing runs on its machines."""
    swarm = "docker info -f '{{.Swarm.Cluster.ID}}'"
    before = machines["server1"].sh(swarm)
    units = "nodeagent nodeagent-consul docker.socket docker"
    cluster.on_all(list(machines.values()), f"systemctl stop {units}")
    write_image(laptop, "  image: hashicorp/consul:1.21")
    assert "first run `nodeagent push demo`" in typed(laptop, BOOTSTRAP, Exit.BLOCKED)
    cluster.on_all(list(machines.values()), f"systemctl start {units}")
    cluster.wait_ready(machines.values())
    assert machines["server1"].sh(swarm) == before
