"""Releases and ports through `ingress`, in a cluster from user-data with the default settings.

Beside other clusters, these machines are too slow to accept 20 connections a second.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import checkouts, served_releases
from tests.lab.scenarios.published_ports import fetches, scan
from tests.lab.scenarios.served_releases import CHECK, NEVER_HEALTHY, PER_S, UPDATES, server
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import repositories
from tests.lab.standins.account import let_in

pytestmark = pytest.mark.in_order
TIMEOUT_S = 600
PUBLIC = {"server1": "192.0.2.11", "worker1": "192.0.2.21"}


def boot(owner: Owner, name: str) -> Machine:
    user_data = (owner.laptop.home / f"{name.removesuffix('1')}.yaml").read_text()
    address = cluster.PAIR[name]
    machine = owner.lab.machine(name, address=address, user_data=user_data, own_kernel=True)
    owner.machines[name] = machine
    let_in(machine, PUBLIC[name], owner.key)
    repositories.use_only(machine, repositories.nftables_source(owner.lab))
    machine.boot()
    cluster.wait_ready([machine], TIMEOUT_S)
    box = owner.lab.serve(images.box_archive())
    machine.sh(f"curl -sSf {box} | docker load", timeout_s=TIMEOUT_S)
    return machine


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """One server, with a web server, a database's port and a port on 127.0.0.1."""
    home = tmp_path_factory.mktemp("laptop")
    with checkouts.owner(lab, home) as made:
        file = cluster.cluster_file(lab, servers=1, join=[cluster.PAIR["server1"]])
        (home / "cluster.yaml").write_text(yaml.safe_dump(file))
        made.laptop.must("rm -r demo && nodeagent user-data cluster.yaml")
        address = boot(made, "server1").address
        made.laptop.must(f"echo server1 {PUBLIC['server1']} {address} | nodeagent bootstrap demo -")
        made.laptop.must(command(made, server("v0", healthcheck=CHECK)))
        yield made


def command(owner: Owner, web: dict) -> str:
    services = {
        "web": web | {"ports": ["80:8080"], "deploy": {}},
        "db": server("rows", ports=["5432:8080", "127.0.0.1:8082:8080"], deploy={}),
    }
    file = served_releases.write_stack(owner.laptop.home, "shop", services)
    return f"nodeagent deploy demo {file}"


def answers_to(owner: Owner, *commands: str) -> tuple[Counter[str], list[str]]:
    """What a client of both nodes gets during these commands, and what they print."""
    urls = [f"http://{address}/" for address in PUBLIC.values()]
    file = owner.laptop.home / "answers"
    with served_releases.requesting(owner.lab, file, urls, PER_S / len(urls)) as answers:
        said = [owner.laptop.type(each) for each in commands]
    found = Counter(each.text for each in answers)
    print(found)
    return found, said


def test_only_port_80_answers_a_stranger_even_on_a_node_that_is_joining(owner: Owner) -> None:
    lab, end_file = owner.lab, owner.laptop.home / "end"
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(scan, lab, "80,5432,8082", end_file, at=",".join(PUBLIC.values()))
        try:
            worker = boot(owner, "worker1")
            site, database = f"http://{PUBLIC['worker1']}", f"http://{worker.address}:5432"
            wait_until(lambda: fetches(lab, site), TIMEOUT_S, "the site on the new node")
            wait_until(lambda: fetches(owner["server1"], database), TIMEOUT_S, "its other port")
            last = scan(lab, "80,5432,8082", at=",".join(PUBLIC.values()))
        finally:
            end_file.touch()
    assert found.result() | last == {f"{address} 80/tcp" for address in PUBLIC.values()}
    owner.laptop.must(f"nodeagent add demo worker1 {PUBLIC['worker1']} {worker.address}")


def test_a_port_on_the_loopback_answers_there_and_nowhere_else(owner: Owner) -> None:
    nodes = list(owner.machines.values())
    for node, other in zip(nodes, reversed(nodes), strict=True):
        assert fetches(node, "http://127.0.0.1:8082", "-m", "20")
        assert not fetches(other, f"http://{node.address}:8082")


def test_updates_fail_no_request(owner: Owner) -> None:
    deploy = command(owner, server("${RELEASE}", healthcheck=CHECK, environment=["RELEASE"]))
    releases = [f"v{number}" for number in range(1, UPDATES + 1)]
    answers, said = answers_to(owner, *(f"RELEASE={each} {deploy}" for each in releases))
    assert [each for each in said if not each.endswith("exit 0")] == []
    assert set(answers) == {"v0", *releases}


def test_a_bad_release_fails_no_request(owner: Owner) -> None:
    answers, [said] = answers_to(owner, command(owner, NEVER_HEALTHY))
    assert said.endswith("as before.\nexit 3")
    assert set(answers) == {f"v{UPDATES}"}
