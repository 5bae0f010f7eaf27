"""An encrypted cluster of the last release is upgraded, and restores a volume afterwards."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.rig import releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.reader import asking

PAGE = "marked-4711"
WEB = (
    "docker service create -d --no-resolve-image --stop-signal KILL --name web -p 80:80 "
    f"--constraint node.hostname==worker1 --mount src=pages,dst=/www {cluster.BOX_IMAGE} "
    "httpd -f -p 0.0.0.0:80 -h /www"
)


@pytest.fixture
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop"), releases.of(releases.LAST)) as made:
        yield made


def test_an_encrypted_cluster_with_volumes_is_upgraded_under_a_client(
    owner: Owner, lab: Lab
) -> None:
    """The client asks a server, so that each request goes through the tunnel to the worker."""
    laptop = owner.laptop
    owner.rent({"server1": 11, "worker1": 21}, for_wireguard=True)
    server, worker = owner["server1"], owner["worker1"]
    laptop.must("echo 'network: {encryption: wireguard}' >>demo/cluster.yaml")
    laptop.must("nodeagent bootstrap demo machines.txt --open")
    server.sh(WEB)
    task = volumes.container(worker, "web")

    def write_page(text: str) -> None:
        volumes.run_in(worker, "web", "sh", "-c", f"echo {text} >/www/index.html")

    def wait_page(text: str) -> None:
        curl = ("curl", "-sm5", f"http://{server.address}")
        wait_until(lambda: lab.run(*curl, check=False).stdout.strip() == text, 240, text)

    write_page(PAGE)
    wait_page(PAGE)
    before_upgrade = site.back_up(owner)
    releases.assert_runs(releases.of(releases.LAST), owner.machines.values())

    owner.upgrade_laptop()
    with wire.listening(lab, PAGE) as seen, asking(lab, server.address) as answers:
        laptop.must("time nodeagent push demo --upgrade")
        site.back_up(owner)
    print(f"answers: {dict(answers)}; packets with the page: {len(seen.packets)}")
    assert set(answers) == {PAGE}
    assert seen.packets == []
    assert volumes.container(worker, "web") == task
    releases.assert_runs(cluster.release(), owner.machines.values())
    laptop.must("nodeagent status demo --wait")
    assert "nothing to change" in laptop.must("nodeagent push demo")

    write_page("spoilt")
    wait_page("spoilt")
    laptop.must(f"nodeagent restore demo web --at {before_upgrade}")
    wait_page(PAGE)
