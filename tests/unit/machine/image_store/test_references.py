"""How specs refer to the store, and that a stored directory is never data."""

import pytest

from nodeagent.laptop.deploy.data.directories import mounted_paths
from nodeagent.machine.image_store import references
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import backed_up_mounts
from nodeagent.shared.volumes import mounts, sharing
from tests.unit.agent.features.images.services import A, B, spec

PATH = references.directory_path(A)


@pytest.mark.parametrize(
    ("name", "repository"),
    [("shop_web", "shop_web"), ("My-App__x.", "my-app_x"), ("-a--b-", "a--b"), ("ü@", "image")],
)
def test_any_name_gives_a_valid_reference(name, repository):
    reference = references.image_reference(name, A)
    assert reference == f"127.0.0.1:8310/{repository}@{A}"
    assert references.image_digest(reference) == A


@pytest.mark.parametrize(
    "image",
    [f"caddy@{A}", f"127.0.0.1:5000/x@{A}", f"a127.0.0.1:8310/x@{A}", "127.0.0.1:8310/x:1", ""],
)
def test_other_images_are_not_in_the_store(image):
    assert references.image_digest(image) == ""


@pytest.mark.parametrize(
    ("source", "digest"),
    [(PATH, A), (f"{PATH}/a/b", A), (f"{PATH}.lease", ""), (f"/mnt{PATH}", ""), (PATH[:-1], "")],
)
def test_the_directory_of_a_path(source, digest):
    assert references.directory_digest(source) == digest


def test_the_digests_of_a_spec():
    assert references.stored_digests(spec(A, B)) == {A, B}
    assert references.stored_digests(spec()) == references.stored_digests({}) == set()


@pytest.mark.parametrize("labels", [{}, {mounts.BINDS_LABEL: "true"}])
def test_a_stored_directory_is_not_pinned_backed_up_shared_or_created(labels):
    service = SwarmService.with_spec({**spec(directory=A), "Labels": labels})
    assert mounts.classify(service, service.template.mounts[0]) == "machine"
    assert mounts.classify_path(PATH) == "machine"
    assert not mounts.has_data(service)
    assert not list(backed_up_mounts(service, mounts.NOTHING_SHARED))
    assert not list(sharing.node_places(service, mounts.NOTHING_SHARED))
    assert not list(mounted_paths(service))
