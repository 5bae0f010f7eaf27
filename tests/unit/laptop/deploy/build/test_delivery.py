"""Which images `deploy` builds, sends and pulls, and which services then restart."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.build import builder
from nodeagent.laptop.deploy.build.delivery import Delivery
from nodeagent.laptop.deploy.on_node import RegistryAnswer
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.machine.image_store import references
from nodeagent.machine.swarm.nodes import NodeDescription
from tests.unit.laptop.deploy.build.stores import Stores, local_image
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

DIGEST = f"sha256:{'1' * 64}"
REFUSED = RegistryAnswer(error="denied", is_refused=True)
BUILT = "services: {web: {build: .}}"
NAMED = "services: {web: {build: ., image: 'app:1'}}"
PLAIN = "services: {web: {image: 'app:1'}}"
WITH_DATA = "services: {web: {image: 'app:1', volumes: ['data:/data']}}"


class Laptop:
    """Its Docker is a stand-in, whose images consist of `source`."""

    def __init__(self, tmp_path, monkeypatch):
        self.swarm = swarm = SimulatedSwarm(*WORKERS)
        for name in swarm.nodes:
            self.set_architecture(name, "x86_64")
        self.stores = Stores(list(swarm.nodes.values()), tmp_path, monkeypatch)
        swarm.cluster = self.stores.cluster
        self.source, self.tags, self.built = b"v1", set(), {}
        monkeypatch.setattr(builder, "build_images", self._build)
        monkeypatch.setattr(builder, "find_local_image", self._find)

    def set_architecture(self, node, architecture):
        description = NodeDescription({"Platform": {"Architecture": architecture, "OS": "linux"}})
        self.swarm.nodes[node] = replace(self.swarm.nodes[node], description=description)

    def deploy(self, text, may_build=None, **options):
        """Return the names of the services that were sent."""
        self.built, listing = {}, self.swarm.listing
        deployment, delivery = self.swarm.deployment(text, **options), Delivery(self.swarm, listing)
        request = delivery.send(deployment.request, Mock(), may_build=may_build)
        delivery.prepare_nodes(request.stack)
        replace(deployment, request=request).run(listing)
        delivery.finish()
        return [name for each in self.swarm.changes for name in each if name in self.swarm.services]

    def image(self, key="web"):
        return self.swarm.listing.by_name[f"shop_{key}"].template.image

    def is_stored(self, key="web"):
        digest = references.image_digest(self.image(key))
        return bool(digest) and self.stores.of["alder"].is_complete(digest)

    def _build(self, _project, platforms, _directory, _say):
        self.built = {key: list(each) for key, each in platforms.items()}
        return dict.fromkeys(platforms, local_image(self.source))

    def _find(self, name, _platforms):
        return local_image(self.source) if name in self.tags else None


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    return Laptop(tmp_path, monkeypatch)


def test_only_changed_source_restarts_a_service_whose_node_has_pulled_it_first(laptop):
    laptop.swarm.digests["shop:latest"] = DIGEST  # somebody else's image on Docker Hub
    assert laptop.deploy(BUILT) == ["shop_web"]
    assert laptop.is_stored()
    assert laptop.deploy(BUILT) == []
    laptop.source, [node] = b"v2", laptop.swarm.nodes_of("shop_web")
    assert laptop.deploy(BUILT) == ["shop_web"]
    assert laptop.stores.prepared == {node: [laptop.image()]}


def test_an_image_in_a_registry_is_pulled_until_it_is_built_once(laptop):
    laptop.swarm.digests = {"app:1": DIGEST, "app:2": DIGEST}
    laptop.deploy(NAMED)
    assert (laptop.image(), laptop.built) == (f"app:1@{DIGEST}", {})
    assert any("--build" in line for line in laptop.swarm.said)
    laptop.deploy(NAMED, may_build=True)
    laptop.deploy("services: {web: &app {build: ., image: 'app:2'}, new: *app}")
    assert laptop.is_stored("web")
    assert laptop.image("new") == laptop.image("web")
    laptop.deploy(NAMED, may_build=False)
    assert laptop.image() == f"app:1@{DIGEST}"


@pytest.mark.parametrize("text", [NAMED, PLAIN])
def test_a_silent_registry_does_not_replace_its_running_image(laptop, text):
    laptop.swarm.digests, laptop.tags = {"app:1": DIGEST}, {"app:1"}
    laptop.deploy(text)
    laptop.swarm.digests = {}
    assert (laptop.deploy(text), laptop.built) == ([], {})


@pytest.mark.parametrize(
    ("text", "tags"),
    [(NAMED, set()), (PLAIN, {"app:1"}), (NAMED.replace("}}", ", pull_policy: build}}"), set())],
)
def test_an_image_that_no_registry_has_comes_from_this_computer(laptop, text, tags):
    laptop.swarm.answers["app:1"], laptop.tags = REFUSED, tags
    laptop.deploy(text)
    assert laptop.is_stored()


@pytest.mark.parametrize(("build", "image"), [("", "shop-web"), (", image: 'app:1'", "app:1")])
def test_a_service_may_name_the_image_that_another_builds(laptop, build, image):
    laptop.deploy(f"services: {{web: {{build: .{build}}}, worker: {{image: '{image}'}}}}")
    assert list(laptop.built) == ["web"]
    assert references.image_digest(laptop.image("worker")) == laptop.image().partition("@")[2]


def test_a_computer_without_the_image_keeps_the_one_that_was_sent(laptop):
    laptop.tags = {"app:1"}
    laptop.deploy(PLAIN)
    laptop.tags = set()
    assert laptop.deploy(PLAIN) == []
    laptop.swarm.digests["app:1"] = DIGEST
    laptop.deploy(PLAIN)
    assert laptop.image() == f"app:1@{DIGEST}"


def test_a_database_that_was_sent_is_upgraded_only_by_pull(laptop):
    laptop.tags = {"app:1"}
    laptop.swarm._contents_of = lambda _image: ImageContents(("/data",))
    laptop.deploy(WITH_DATA)
    laptop.swarm.digests["app:1"] = DIGEST
    assert laptop.deploy(WITH_DATA) == []
    laptop.deploy(WITH_DATA, pull=True)
    assert laptop.image() == f"app:1@{DIGEST}"


def test_a_database_that_was_loaded_on_its_node_is_left_alone(laptop):
    laptop.deploy(WITH_DATA)
    laptop.tags = {"app:1"}
    assert laptop.deploy(WITH_DATA) == []


def test_no_build_keeps_the_running_image_and_is_refused_without_one(laptop):
    with pytest.raises(RefusedError, match="--no-build"):
        laptop.deploy(BUILT, may_build=False)
    laptop.deploy(BUILT)
    assert (laptop.deploy(BUILT, may_build=False), laptop.built) == ([], {})
    laptop.stores.of["alder"].collect(set)
    with pytest.raises(RefusedError, match="no longer has"):
        laptop.deploy(BUILT, may_build=False)
    assert laptop.deploy(BUILT) == []
    assert laptop.is_stored()


def test_it_is_built_for_the_nodes_on_which_it_may_run(laptop):
    laptop.set_architecture("birch", "aarch64")
    pinned = "{build: ., deploy: {placement: {constraints: [node.role==manager]}}}"
    laptop.deploy(f"services: {{web: {{build: .}}, admin: {pinned}}}")
    assert laptop.built == {"web": ["linux/amd64", "linux/arm64"], "admin": ["linux/amd64"]}


def test_an_image_that_was_rebuilt_on_a_node_restarts_its_service(laptop):
    laptop.deploy(PLAIN)
    assert laptop.deploy(PLAIN) == []
    laptop.swarm.retagged = {(laptop.swarm.nodes_of("shop_web")[0], "shop_web")}
    assert laptop.swarm.deploy(PLAIN) == [["shop_web"]]
    assert laptop.swarm.runs == ["shop_web"] * 2


def test_nodes_without_a_store_run_their_own_copy_and_nothing_is_built_for_them(laptop):
    laptop.stores.old, laptop.tags = {"birch"}, {"app:1"}
    laptop.deploy(PLAIN)
    assert laptop.image() == "app:1"
    with pytest.raises(RefusedError, match="birch"):
        laptop.deploy(BUILT)
    assert laptop.built == {}
