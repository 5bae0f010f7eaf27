"""One server without storage keeps the right images, runs no old code, and is restored."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.laptop.deploy.releases.releases import KEPT_RELEASES
from nodeagent.machine.image_store import references
from tests.campaigns.images import clusters
from tests.campaigns.images.test_restored_cluster import NEW_MACHINE, RESTORE
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import MB, Checkout, page
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order

RELEASES = 2 * KEPT_RELEASES
COLLECTION_S = 300
#: A deployment of a job ends with the job, whereas a service is watched for ten seconds.
JOB = """\
services:
  report:
    build: .
    command: cat /www/index.html
    deploy: {mode: replicated-job, endpoint_mode: dnsrr}
"""


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with clusters.bootstrapped(lab, tmp_path_factory.mktemp("laptop"), clusters.ONE_SERVER) as made:
        yield made


def test_after_many_releases_the_store_has_only_the_kept_ones(owner: Owner) -> None:
    """First, so that no other stack's images are deleted while the store is measured."""
    checkout = Checkout.clone(owner, "reports", {**checkouts.site(0), "compose.yaml": JOB})
    server = checkouts.manager(owner)
    store = checkouts.store_of(server)
    others = store.digests()
    images = []
    for number in range(RELEASES):
        checkout.deploy({**checkouts.filling(1), "index.html": f"release {number}\n"})
        images.append(references.image_digest(checkout.image("report")))
    assert len(set(images)) == RELEASES
    kept = images[-KEPT_RELEASES:]
    needed = {*kept, *(part.digest for image in kept for part in store.parts(image))}

    def is_collected() -> bool | Waiting:
        extra = store.digests() - needed - others
        return not extra or Waiting(f"{len(extra)} blobs too many")

    wait_until(is_collected, COLLECTION_S, "the old releases to be deleted", pause_s=1)
    assert all(map(store.is_complete, kept))
    on_disk = int(server.sh(f"du -sb {paths.IMAGE_STORE}").split()[0])
    assert on_disk < sum(map(store.size, store.digests())) + MB / 2
    owner.laptop.must("nodeagent undeploy reports --yes")


# -- Deployments that once ended with "up" while old code ran, or while a second copy did


def site_with(
    owner: Owner, name: str, port: int, old: str = "", new: str = "", files=()
) -> Checkout:
    """Clone the usual site, with a change to its Compose file and with further files.

    It has a `name`, or it would be taken for a clone of another test's stack.
    """
    site = checkouts.site(port)
    compose = f"name: {name}\n{site['compose.yaml']}"
    assert old in compose
    site = {**site, "compose.yaml": compose.replace(old, new), **dict(files)}
    return Checkout.clone(owner, name, site)


def test_the_printed_fixes_freeze_no_mounted_source_code(owner: Owner) -> None:
    dockerfile = f"{checkouts.SITE_DOCKERFILE}COPY app /www/app\n"
    files = {"Dockerfile": dockerfile, "app/main.go": "v1"}
    site = site_with(owner, "mounted", 8001, "./static:/www/static:ro", "./app:/www/app", files)
    site.must("nodeagent deploy --print-fixes >swarm.yaml")
    site.must("nodeagent deploy -f compose.yaml -f swarm.yaml")
    assert page(owner["server1"], 8001, "app/main.go") == "v1"

    site.commit({"app/main.go": "v2", "app/new.go": "new"})
    site.deploy()
    pages = [page(owner["server1"], 8001, f"app/{name}.go") for name in ("main", "new")]
    assert pages == ["v2", "new"]
    owner.laptop.must("nodeagent undeploy mounted --yes")


def test_a_new_file_of_a_directory_is_deployed_and_hides_those_of_the_image(owner: Owner) -> None:
    dockerfile = f"{checkouts.SITE_DOCKERFILE}COPY index.html /www/static/hidden.css\n"
    site = site_with(owner, "static", 8002, files={"Dockerfile": dockerfile})
    site.deploy()
    site.deploy({"static/new.css": "new"})
    pages = [page(owner["server1"], 8002, f"static/{it}.css") for it in ("style", "new", "hidden")]
    assert pages == ["red", "new", ""]
    assert owner["server1"].sh("docker config ls --quiet --filter name=static_") == ""
    owner.laptop.must("nodeagent undeploy static --yes")


def test_an_image_that_is_rebuilt_on_a_node_under_the_same_tag_runs(owner: Owner) -> None:
    server = owner["server1"]
    site = site_with(owner, "on-node", 8003, "build: .", "image: by-hand:1")
    for text in ("v1", "v2"):
        server.sh(
            f"docker run --name draft {cluster.BOX_IMAGE} "
            f"sh -c 'mkdir /www; echo {text} >/www/index.html'; "
            "docker commit --change 'CMD httpd -f -h /www' draft by-hand:1; docker rm draft",
            timeout_s=120,
        )
        site.deploy()
        assert page(server, 8003) == text
    tasks = site.tasks()
    site.deploy()
    assert site.tasks() == tasks
    owner.laptop.must("nodeagent undeploy on-node --yes")


def test_an_image_that_only_the_laptop_has_is_sent_and_rolled_back(owner: Owner) -> None:
    server = owner["server1"]
    site = site_with(owner, "on-laptop", 8004, "build: .", "image: private:1")
    for text in ("v1", "v2"):
        site.write({"index.html": text})
        site.must("docker build --quiet --tag private:1 . && nodeagent deploy")
        assert page(server, 8004) == text
    server.sh("docker container prune --force; docker image prune --force", timeout_s=120)
    site.must("nodeagent rollback on-laptop --yes")
    assert page(server, 8004) == "v1"
    owner.laptop.must("nodeagent undeploy on-laptop --yes")


def test_a_failed_build_and_a_colleagues_clone_change_nothing(owner: Owner) -> None:
    site = Checkout.clone(owner, "shop", checkouts.site(8005))
    site.must("nodeagent deploy --name shop")
    tasks = site.tasks()
    site.write({"index.html": "v2", "Dockerfile": f"{checkouts.SITE_DOCKERFILE}RUN false\n"})
    assert not site.type("nodeagent deploy").endswith("exit 0")

    owner.laptop.must("git clone -q origin/shop shop-anna")
    clone = Checkout(owner, "shop-anna")
    clone.write({"compose.yaml": checkouts.site(8006)["compose.yaml"]})  # no port is in the way
    assert clone.type("nodeagent deploy").endswith("exit 3")
    assert "shop-anna" not in owner["server1"].sh("docker service ls")
    assert (site.tasks(), page(owner["server1"], 8005)) == (tasks, "release 1")
    owner.laptop.must("nodeagent undeploy shop --yes")


# -- The loss of the server


def test_without_storage_the_restore_names_the_stack_to_deploy(owner: Owner) -> None:
    """Last, because it replaces the server."""
    site = Checkout.clone(owner, "site", checkouts.site(8001))
    site.deploy()
    backup = owner["server1"].sh("nodeagent backup --now", timeout_s=120).strip()
    (owner.laptop.home / "demo.backup").write_bytes(
        cluster.inside(owner["server1"], backup).read_bytes()
    )
    owner.destroy("server1")
    owner.rent(NEW_MACHINE, stand_ins=())

    said = owner.laptop.type(f"{RESTORE} --file demo.backup")
    assert said.endswith("exit 3")
    assert [line for line in said.splitlines() if "deploy" in line and "site" in line]
    site.deploy()
    assert page(owner["server2"], 8001) == "release 1"
    assert page(owner["server2"], 8001, "static/style.css") == "red"
