"""Nodes with any Engine pull a release from the servers, and nobody else can read it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from nodeagent.core import paths
from nodeagent.core.port_numbers import FILES_PORT
from tests.campaigns.images import clusters
from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import Checkout
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import laptop_docker, repositories

PORT = 8001
WORD = "the-owners-source-code"
OLD, NEWEST, NEW = "worker1", "worker2", "worker3"
#: Prints what a client gets, for each way in which it could ask for a blob.
ASK = """
for address in {addresses}; do
    for scheme in http https; do
        {client} $scheme://$address:{port}/v2/site_web/blobs/{digest} 2>&1 | head -c 20000
    done
done
echo; echo asked
"""
CURL = "curl --silent --show-error --insecure --noproxy '*' --max-time 5"


@dataclass(frozen=True)
class Release:
    """What the laptop has left behind when it is switched off."""

    checkout: Checkout
    receiver: str  # the server to which it has sent the layers
    packets: list[bytes]  # in the clear, between the nodes, during the deployment

    @property
    def owner(self) -> Owner:
        return self.checkout.owner

    @property
    def layer(self) -> str:
        """The one that has WORD."""
        return self.checkout.layers(checkouts.manager(self.owner))[1]


def add_worker(owner: Owner, name: str, number: int, **options) -> None:
    owner.rent({name: number}, stand_ins=(), **options)
    owner.laptop.must(f"nodeagent add demo {name} 192.0.2.{number} 10.10.0.{number} --open")


def release_and_switch_off(owner: Owner) -> Release:
    text = f"{WORD}\n" * 50_000
    files = {**checkouts.site(PORT), "filling": text, "static/large.css": text}
    checkout = Checkout.clone(owner, "site", files)
    with wire.listening(owner.lab, WORD) as seen:
        said = checkout.deploy()
        packets = seen.packets
    owner.lab.machines()["desktop"].kill()
    owner.laptop.must("rm -r site origin bin/nodeagent")
    [receiver] = set(re.findall(r"(server\d): receiv", said))
    return Release(checkout, receiver, packets)


@pytest.fixture(scope="module")
def release(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
    """The laptop has containerd's store here, and the classic one in the other files."""
    home = tmp_path_factory.mktemp("laptop")
    with clusters.bootstrapped(
        lab, home, clusters.THREE_SERVERS, has_containerds_store=True
    ) as owner:
        add_worker(
            owner,
            OLD,
            21,
            flavour="bookworm",
            prepare=lambda new: repositories.install(new, repositories.NFTABLES),
        )
        if laptop_docker.newest_engine():
            add_worker(
                owner,
                NEWEST,
                22,
                prepare=lambda new: laptop_docker.choose_store(new, has_containerds_store=True),
            )
        yield release_and_switch_off(owner)


def assert_serves(node: Machine) -> None:
    checkouts.wait_page([node], PORT, "release 1")
    assert checkouts.page(node, PORT, "static/style.css") == "red"


def test_no_layer_crosses_the_network_in_plain_text(lab: Lab, release: Release) -> None:
    assert [packet for packet in release.packets if WORD.encode() in packet] == []
    first, *_, last = release.owner.machines.values()
    with wire.listening(lab, WORD) as seen:
        first.sh(f"curl -sSf http://{last.address}:{PORT}/static/large.css >/dev/null")
        assert any(WORD.encode() in packet for packet in seen.packets), "the listener is deaf"


@pytest.mark.parametrize("name", ["server1", OLD])
def test_only_the_nodes_get_a_layer(lab: Lab, release: Release, name: str) -> None:
    node, server = release.owner[name], checkouts.manager(release.owner)
    url = f"https://{server.address}:{FILES_PORT}/v2/site_web/blobs/{release.layer}"
    as_node = f"{CURL} --cert {paths.CONSUL_CERTIFICATE} {url} | grep -c {WORD}"
    assert int(node.sh(as_node)), "the clients below would ask for the wrong path"

    def ask(client: str, *addresses: str) -> str:
        values = {"client": client, "port": FILES_PORT, "digest": release.layer}
        return ASK.format(addresses=" ".join({*addresses, node.address, server.address}), **values)

    def in_container(network: str, address: str) -> tuple[str, ...]:
        script = ask("wget -T 5 -qO-", address)
        return (
            "docker",
            "run",
            "--rm",
            "--network",
            network,
            cluster.BOX_IMAGE,
            "sh",
            "-c",
            script,
        )

    node.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
    bridge = node.sh("ip -4 -brief address show docker0").split()[2].partition("/")[0]
    files = f"cat {paths.IMAGE_STORE}/blobs/*/* {paths.RELEASE_DIRECTORIES}/*/large.css"
    as_user = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "sh", "-c")
    answers = {
        "a stranger": lab.run("sh", "-c", ask(CURL), timeout_s=120),
        "a container": node.run(*in_container("bridge", bridge), timeout_s=120),
        "the host's network": node.run(*in_container("host", "127.0.0.1"), timeout_s=120),
        "a user": node.run(*as_user, f"{files} 2>&1; {ask(CURL, '127.0.0.1')}", timeout_s=120),
    }
    assert all(answer.stdout.endswith("asked\n") for answer in answers.values())
    assert [client for client, answer in answers.items() if WORD in answer.stdout] == []


@pytest.mark.parametrize("name", ["server1", OLD, NEWEST])
def test_a_node_that_has_pruned_its_copy_pulls_it_again(release: Release, name: str) -> None:
    if name not in release.owner.machines:
        pytest.skip("name the newest Engine with NODEAGENT_LAB_DOCKERD")
    node = release.owner[name]
    engine = node.sh("docker version --format {{.Server.Version}}")
    print(f"{name} has Engine {engine}")
    assert name == NEWEST or engine.startswith(FLAVOURS[node.flavour].engine)
    assert name != NEWEST or laptop_docker.uses_containerds_store(node)
    assert_serves(node)
    checkouts.prune(release.checkout, node)
    assert_serves(node)


def test_a_new_worker_starts_the_service_after_the_loss_of_the_server_that_received_it(
    lab: Lab, release: Release
) -> None:
    owner = release.owner
    owner.destroy(release.receiver)
    assert_serves(boot_from_user_data(lab, owner))
    checkouts.prune(release.checkout, owner[OLD])
    assert_serves(owner[OLD])


def boot_from_user_data(lab: Lab, owner: Owner) -> Machine:
    user_data = (owner.laptop.home / "demo/worker.yaml").read_text()
    worker = owner.machines[NEW] = lab.machine(NEW, address="10.10.0.23", user_data=user_data)
    repositories.use_only(worker, repositories.nftables_source(lab))
    worker.boot()
    cluster.wait_ready([worker])
    return worker
