"""Whatever happens to an upload or to the store, the running release stays whole."""

from __future__ import annotations

import contextlib
import os
import signal
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.machine.image_store import references
from nodeagent.machine.image_store.store import MIN_FREE_BYTES, ClusterImages
from tests.campaigns.images import clusters
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import checkouts
from tests.lab.scenarios.checkouts import MB, Checkout
from tests.lab.standins.laptop import Background

PORT = 8001
LAYER_MB = 40  # each stage of its upload lasts many times as long as LOOK_S
LOOK_S = 0.002
UPLOAD_S = 240


@pytest.fixture(scope="module")
def checkout(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Checkout]:
    home = tmp_path_factory.mktemp("laptop")
    with clusters.bootstrapped(lab, home, clusters.THREE_SERVERS) as owner:
        made = Checkout.clone(owner, "site", checkouts.site(PORT))
        made.deploy()
        yield made


def servers(checkout: Checkout) -> list[Machine]:
    return checkouts.servers(checkout.owner)


def running_text(checkout: Checkout) -> str:
    """Return the page, which has to be the same on all nodes."""
    [text] = {checkouts.page(server, PORT) for server in servers(checkout)}
    assert text
    return text


def edit(checkout: Checkout, size_mb: int = 1) -> str:
    """Change both layers, and return the new page."""
    text = f"release {uuid.uuid4()}"
    checkout.write({**checkouts.filling(size_mb), "index.html": text})
    return text


def assert_stored(checkout: Checkout) -> None:
    """Each server has an intact copy of the image that runs."""
    image = references.image_digest(checkout.image())
    for server in servers(checkout):
        store = checkouts.store_of(server)
        assert store.is_complete(image), server
        for part in store.parts(image):
            assert f"sha256:{cluster.digest(store.path(part.digest))}" == part.digest


def assert_deploys(checkout: Checkout, text: str) -> None:
    checkout.deploy()
    assert running_text(checkout) == text
    assert_stored(checkout)


# -- Kills


def new_files(stores: list[ClusterImages], folder: str, old: set[Path], size: int) -> list[Path]:
    """Return the files of at least this size that have appeared in a folder of the stores."""
    found = []
    for store in stores:
        for path in set(store.root.glob(f"{folder}/*")) - old:
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_size >= size:
                    found.append(path)
    return found


#: The folder of the stores in which a stage shows, and how many new files of what size it has.
STAGES = {
    "leased": ("leases", 1, 0),
    "receiving": ("incoming", 1, MB),
    "received": ("blobs/sha256", 1, LAYER_MB * MB),
    "copied": ("blobs/sha256", 2, LAYER_MB * MB),
}


def deploy_until(checkout: Checkout, stage: str) -> tuple[Background, Machine]:
    """Start a deployment, and return it at this stage, with the server that has shown it."""
    stores = {checkouts.store_of(server).root: server for server in servers(checkout)}
    folder, count, size = STAGES[stage]
    old = {path for root in stores for path in root.glob(f"{folder}/*")}
    command = f"(cd {checkout.name}; nodeagent deploy)"
    job = Background.start(checkout.owner.laptop, f"{stage}-{uuid.uuid4()}", command)
    deadline = time.monotonic() + UPLOAD_S
    while len(found := new_files([*map(ClusterImages, stores)], folder, old, size)) < count:
        assert time.monotonic() < deadline, job.read() + job.read("err")
        assert not job.read("code"), job.read() + job.read("err")
        time.sleep(LOOK_S)  # `wait_until` would miss a stage
    return job, next(stores[root] for root in stores if root in found[0].parents)


def kill(job: Background) -> None:
    os.killpg(int(job.read("pid")), signal.SIGKILL)


def test_a_kill_at_each_stage_of_an_upload_changes_no_task(checkout: Checkout) -> None:
    text, tasks = running_text(checkout), checkout.tasks()
    for stage in STAGES:
        new_text = edit(checkout, LAYER_MB)
        job, _ = deploy_until(checkout, stage)
        kill(job)
        assert (running_text(checkout), checkout.tasks()) == (text, tasks), stage
        assert_stored(checkout)
    checkouts.prune(checkout, servers(checkout)[0])
    checkouts.wait_page(servers(checkout), PORT, text)
    assert_deploys(checkout, new_text)


def test_a_kill_during_the_update_leaves_a_release_that_all_servers_have(
    checkout: Checkout,
) -> None:
    image, text = checkout.image(), edit(checkout)
    job = Background.start(checkout.owner.laptop, "update", "(cd site; nodeagent deploy)")
    wait_until(lambda: checkout.image() != image, UPLOAD_S, "the update")
    kill(job)
    assert_stored(checkout)
    checkouts.wait_page(servers(checkout), PORT, text)
    assert_deploys(checkout, text)


def test_a_power_cut_of_the_receiving_server_changes_no_service(checkout: Checkout) -> None:
    image, text = checkout.image(), running_text(checkout)
    new_text = edit(checkout, LAYER_MB)
    job, receiver = deploy_until(checkout, "receiving")
    receiver.kill()
    receiver.boot()
    job.wait_for(r"\d", "code")
    assert job.read("code").strip() != "0"
    assert "Traceback" not in job.read("err")
    cluster.wait_ready(servers(checkout))
    checkouts.wait_page(servers(checkout), PORT, text)
    assert checkout.image() == image
    assert_deploys(checkout, new_text)


# -- A full disk, and a colleague


@contextlib.contextmanager
def small_disk(server: Machine, room_mb: int) -> Iterator[None]:
    """Move a server's store to a disk with this much room, besides the reserve."""
    store, copy = paths.IMAGE_STORE, f"{paths.IMAGE_STORE}.large"
    size = int(server.sh(f"du -sb {store}").split()[0]) + MIN_FREE_BYTES + room_mb * MB
    server.sh(
        f"cp -al {store} {copy}; mount -t tmpfs -o size={size},mode=700 small {store}; "
        f"cp -a {copy}/. {store}; rm -r {copy}",
        timeout_s=120,
    )
    try:
        yield
    finally:
        server.sh(f"umount --lazy {store}")


def test_an_image_that_would_fill_a_disk_is_refused_before_it_is_sent(checkout: Checkout) -> None:
    text, tasks = running_text(checkout), checkout.tasks()
    full = servers(checkout)[-1]
    stores = [checkouts.store_of(server) for server in servers(checkout)]
    blobs = {path for store in stores for path in store.root.glob("blobs/sha256/*")}
    new_text = edit(checkout, LAYER_MB)
    with small_disk(full, LAYER_MB // 4):
        said = checkout.type("nodeagent deploy")
        assert said.endswith("exit 3")
        assert full.name in said.rpartition("DONE")[2]
        assert new_files(stores, "blobs/sha256", blobs, MB) == []
        assert (running_text(checkout), checkout.tasks()) == (text, tasks)
    assert_deploys(checkout, new_text)


def test_of_two_deployments_at_once_one_runs_as_a_whole(checkout: Checkout) -> None:
    """They share a new layer, and each has its own code and its own directory."""
    owner = checkout.owner
    edit(checkout, LAYER_MB)
    owner.laptop.must("mkdir anna; cp -a site anna")
    colleagues = {"olga": checkout, "anna": Checkout(owner, "anna/site")}
    for name, each in colleagues.items():
        each.write({"index.html": name, "static/style.css": name})
    with ThreadPoolExecutor() as pool:
        typed = pool.map(lambda each: each.type("nodeagent deploy"), colleagues.values())
        said = dict(zip(colleagues, typed, strict=True))
    assert not any("Traceback" in text for text in said.values())
    winner = running_text(checkout)
    assert said[winner].endswith("exit 0")
    assert {checkouts.page(it, PORT, "static/style.css") for it in servers(checkout)} == {winner}
    assert_stored(checkout)


# -- Damage


def damage(server: Machine, layer: str, text: str) -> None:
    """Change the page in a layer, so that the layer is still a valid archive."""
    path = checkouts.store_of(server).path(layer)
    content = path.read_bytes()
    assert text.encode() in content
    with path.open("r+b") as file:
        file.write(content.replace(text.encode(), b"x" * len(text)))


def is_repaired(checkout: Checkout) -> Callable[[], bool | Waiting]:
    def check() -> bool | Waiting:
        try:
            assert_stored(checkout)
        except (AssertionError, FileNotFoundError) as error:
            return Waiting(error)
        return True

    return check


def wait_page_and_never_damage(server: Machine, text: str) -> None:
    def answers() -> str:
        return checkouts.page(server, PORT)

    assert wait_until(answers, checkouts.ANSWER_S, "a new task") == text


def test_a_damaged_layer_is_never_run_and_is_fetched_from_another_server(
    checkout: Checkout,
) -> None:
    text, server = edit(checkout), servers(checkout)[0]
    checkout.deploy()
    damage(server, checkout.layers(server)[-1], text)
    checkouts.prune(checkout, server)
    wait_page_and_never_damage(server, text)
    wait_until(is_repaired(checkout), UPLOAD_S, "the server to fetch the layer", pause_s=1)


def test_a_layer_that_is_damaged_everywhere_is_sent_again(checkout: Checkout) -> None:
    text, server = edit(checkout), servers(checkout)[0]
    checkout.deploy()
    layer = checkout.layers(server)[-1]
    for each in servers(checkout):
        damage(each, layer, text)
    checkouts.prune(checkout, server)

    def has_failed() -> bool:
        assert checkouts.page(server, PORT) == ""
        return "Rejected" in server.sh("docker service ps site_web")

    wait_until(has_failed, UPLOAD_S, "the pull to fail")
    checkout.deploy()
    assert running_text(checkout) == text
    wait_until(is_repaired(checkout), UPLOAD_S, "all servers to have the layer", pause_s=1)
