"""What release 0.3.0 has stored is listed and restored, and a cluster is upgraded from it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent import __version__
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.observers import wire
from tests.lab.rig import releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.reader import asking

RESTORE = "nodeagent restore demo --machines machines.txt --open"
PAGE = "marked-4711"
WEB = (
    "docker service create -d --no-resolve-image --stop-signal KILL --name web -p 80:80 "
    f"--constraint node.hostname==worker1 --mount src=pages,dst=/www {cluster.BOX_IMAGE} "
    "httpd -f -p 0.0.0.0:80 -h /www"
)


@pytest.fixture
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop"), releases.of(releases.FIFTH)) as made:
        yield made


def create(owner: Owner, numbers: dict[str, int]) -> None:
    owner.rent(numbers)
    owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
    site.deploy(owner["server1"], "node.role==worker")
    site.create_tables(owner["worker1"])
    site.insert(owner["worker1"], "production")
    site.back_up(owner)


def upgrade_laptop(owner: Owner) -> None:
    (owner.laptop.home / "bin/nodeagent").unlink()
    (owner.laptop.home / "bin/nodeagent").symlink_to(cluster.release())


def test_its_rehearsal_is_told_from_production(owner: Owner) -> None:
    create(owner, {"server1": 11, "worker1": 21})
    owner.laptop.must("nodeagent backup demo --download saved")
    owner.destroy("server1", "worker1")
    owner.rent({"server2": 12, "worker2": 22})
    owner.laptop.must("nodeagent bootstrap demo machines.txt --open --restore saved/*.backup")
    site.insert(owner["worker2"], "rehearsal")
    site.back_up(owner)
    owner.destroy("server2", "worker2")

    upgrade_laptop(owner)
    owner.rent({"server3": 13, "worker3": 23})
    stored = owner.stored("--machines machines.txt")
    assert [bool(each["restored_at"]) for each in stored["clusters"]] == [True, False]
    of_database = [each for each in stored["volumes"] if each["name"] == "site_database"]
    assert [each["node"] for each in of_database] == ["worker2", "worker1"]
    assert all(backup["size"] > 20 << 20 for each in of_database for backup in each["backups"])
    original, _rehearsal = owner.refused(RESTORE)
    owner.laptop.must(original)
    assert site.rows(owner["worker3"]) == "production"


def test_both_releases_take_backups_in_one_cluster(owner: Owner, lab: Lab) -> None:
    create(owner, {"server1": 11, "server2": 12, "server3": 13, "worker1": 21})
    upgrade_laptop(owner)
    assert "push demo --upgrade" in owner.laptop.type("nodeagent restore demo")
    server, worker = owner["server1"], owner["worker1"]
    releases.install(lab, server, cluster.release())
    site.insert(worker, "mixed")
    mixed = site.back_up(owner)
    grant = "nodeagent consul kv get -detailed nodeagent/demo/nodes/worker1/volume-grant"
    written = server.sh(f"{grant} | grep ModifyIndex")
    assert "push demo --upgrade" in owner.laptop.type("nodeagent restore demo site_db")
    assert server.sh(f"{grant} | grep ModifyIndex") == written, "the servers undo each other"

    owner.laptop.must("nodeagent push demo --upgrade")
    site.insert(worker, "upgraded")
    site.back_up(owner)
    stored = owner.stored()
    assert [len(each["backups"]) for each in stored["clusters"]] == [3]
    assert [(each["origin"], len(each["backups"])) for each in stored["volumes"]] == [
        ("first", 3)
    ] * 2
    assert volumes.do_daily_work(worker)["parts_read"] == 1
    owner.laptop.must("nodeagent restore demo site_db --plan")
    owner.laptop.must(f"nodeagent restore demo site_db --at {mixed}")
    assert site.rows(worker) == "production mixed"


def test_an_encrypted_cluster_with_volumes_is_upgraded_under_a_client(
    owner: Owner, lab: Lab
) -> None:
    """The client asks a server, so that each request goes through the tunnel to the worker."""
    laptop = owner.laptop
    owner.rent({"server1": 11, "server2": 12, "server3": 13, "worker1": 21}, for_wireguard=True)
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
    assert {releases.version_on(each) for each in owner.machines.values()} == {"0.3.0"}

    upgrade_laptop(owner)
    with wire.listening(lab, PAGE) as seen, asking(lab, server.address) as answers:
        laptop.must("time nodeagent push demo --upgrade")
        site.back_up(owner)
    print(f"answers: {dict(answers)}; packets with the page: {len(seen.packets)}")
    assert set(answers) == {PAGE}
    assert seen.packets == []
    assert volumes.container(worker, "web") == task
    assert {releases.version_on(each) for each in owner.machines.values()} == {__version__}
    laptop.must("nodeagent status demo --wait")
    assert "nothing to change" in laptop.must("nodeagent push demo")

    write_page("spoilt")
    wait_page("spoilt")
    laptop.must(f"nodeagent restore demo web --at {before_upgrade}")
    wait_page(PAGE)
