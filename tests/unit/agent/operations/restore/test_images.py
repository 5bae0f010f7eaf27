"""A restore fetches its services' images, or ends with the stacks to deploy again."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.cluster_backups import image_backups
from nodeagent.agent.operations.restore import images, waiting
from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.machine.image_store import peers
from nodeagent.machine.image_store.store import ClusterImages
from tests.stored_images import add_image, service_with
from tests.unit.agent.operations.restore.restored_cluster import RestoredCluster, database
from tests.unit.expect import Said

LACK = "the cluster lacks the images or directories of blog_web, shop_web"
ADVICE = [
    "To send them again, run this in the project directory of each stack:",
    "nodeagent deploy 'my demo' --name blog",
    "nodeagent deploy 'my demo' --name shop",
]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Its database is restored, and two stacks need an image that no server has."""
    monkeypatch.setattr(paths, "IMAGE_STORE", tmp_path / "store")
    monkeypatch.setattr(peers, "open_blob", Mock(side_effect=FileNotFoundError))
    image = add_image(ClusterImages(tmp_path / "elsewhere"), b"layer")
    services = [database(), service_with(image), service_with(image, "blog_web")]
    return RestoredCluster(services)


def ending(cluster, said, *, is_rehearsal=False) -> list[str]:
    with pytest.raises(RefusedError) as raised:
        waiting.until_cluster_is_restored(
            *cluster.start(is_rehearsal=is_rehearsal), "my demo", said.append
        )
    return [line.strip() for line in str(raised.value).splitlines()]


def test_without_storage_it_waits_only_for_the_others_and_names_the_stacks(cluster) -> None:
    cluster.lifetimes_s = {"shop_web": 0, "blog_web": 0}
    said = Said()
    assert ending(cluster, said) == [f"{LACK}: there is no backup storage.", *ADVICE]
    assert said[-1] == "Up: db"
    assert cluster.waited_s < waiting.CRASH_PATIENCE_S


def test_a_service_that_fails_beside_them_is_named_too(cluster) -> None:
    cluster.lifetimes_s = {"db": 3}
    said = Said()
    assert ending(cluster, said)[1:] == ADVICE
    assert said[-1].startswith("Not up: db: ")


def test_a_rehearsal_advises_no_deployment_to_itself(cluster) -> None:
    assert ending(cluster, Said(), is_rehearsal=True)[1:] == [
        "After a real restore, you would have to deploy blog, shop again."
    ]


def test_an_error_of_the_storage_is_passed_on(cluster, monkeypatch) -> None:
    monkeypatch.setattr(image_backups, "fetch", lambda _s, _h, it: dict.fromkeys(it, "403"))
    retry = "The servers keep trying to fetch them."
    assert ending(cluster, Said()) == [f"{LACK}: 403.", retry, *ADVICE]


def test_with_the_images_from_the_storage_all_services_are_up(cluster, monkeypatch) -> None:
    def fetch(_spec, _host, wanted):
        assert wanted == [add_image(ClusterImages(), b"layer")]
        return {}

    monkeypatch.setattr(image_backups, "fetch", fetch)
    said = Said()
    waiting.until_cluster_is_restored(*cluster.start(), "my demo", said.append)
    assert said[-1] == "Up: blog_web, db, shop_web"
    assert ClusterImages().digests()


def test_a_lost_image_of_an_earlier_release_is_only_a_warning(cluster, monkeypatch) -> None:
    spec, host = cluster.start()
    volumes = replace(spec.backups.volumes, repository="/mnt/away")
    spec = replace(spec, backups=replace(spec.backups, volumes=volumes))
    running, earlier = add_image(ClusterImages(), b"layer"), f"sha256:{'a' * 64}"
    needed = {"blog": {running}, "shop": {running, earlier}}
    monkeypatch.setattr(images, "needed_digests", lambda _engine: needed)
    monkeypatch.setattr(image_backups, "fetch", lambda _s, _h, it: dict.fromkeys(it, "403"))
    said = Said()
    waiting.until_cluster_is_restored(spec, host, "my demo", said.append)
    assert said[-1] == "Warning: an earlier release of shop lacks an image or a directory: 403."
