"""The Engine's images, with recorded responses of Engines 26.1.5 and 29.7.2 (containerd)."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.docker.images import DockerImages, is_pulled
from nodeagent.machine.docker.protocols import ImageStore
from nodeagent.machine.model import JsonObject
from nodeagent.machine.network.api_errors import ApiError

ID = f"sha256:{'a' * 64}"
DIGEST = f"app@{ID}"
NEVER = {"LastTagTime": "0001-01-01T00:00:00Z"}
ONCE = {"LastTagTime": "2026-01-02T03:04:05.6Z"}
TAGGED = {"RepoTags": ["app:1"], "RepoDigests": [DIGEST], "Metadata": ONCE}
OWN = "docker/containerd/daemon"  # the directory of a containerd that dockerd runs
PULL = {"Pull": [{"Repository": "registry.test/app"}]}


@pytest.mark.parametrize(
    ("is_containerd", "details", "expected"),
    [
        pytest.param(False, {**TAGGED, "Metadata": NEVER}, True, id="pulled"),
        pytest.param(False, TAGGED, False, id="built and pushed"),
        pytest.param(False, {"RepoDigests": [], "Metadata": NEVER}, False, id="loaded"),
        pytest.param(True, {**TAGGED, "Identity": PULL}, True, id="containerd: pulled"),
        pytest.param(True, {"Identity": PULL}, True, id="containerd: its tag has moved on"),
        pytest.param(True, TAGGED, False, id="containerd: built, or an Engine that does not say"),
        pytest.param(True, {"RepoTags": [f"app:1@{ID}"]}, True, id="containerd: pinned"),
        pytest.param(
            True,
            {**TAGGED, "Identity": {**PULL, "Build": [{"Ref": "x"}]}},
            False,
            id="containerd: built and pushed",
        ),
    ],
)
def test_an_image_from_a_registry_is_recognised_as_pulled(
    is_containerd: bool, details: JsonObject, expected: bool
) -> None:
    assert is_pulled(details, is_containerd=is_containerd) == expected


@dataclass
class Engine:
    """Replaces the SDK's client, and has one image."""

    root: Path
    image: JsonObject
    status: list[list[str]] = field(default_factory=list)
    refusal: ApiError | None = None
    calls: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.adapter = DockerImages(socket=self.root / "socket", root=self.root)
        for directory in ("docker/containers", "docker/containerd/daemon", "containerd"):
            (self.root / directory).mkdir(parents=True)
        os.utime(self.root / "docker/containers", (1, 1))

    def info(self) -> JsonObject:
        self.calls.append("info")
        return {"DockerRootDir": "/docker", "Driver": "overlay2", "DriverStatus": self.status}

    def images(self, **_options: object) -> list[JsonObject]:
        self.calls.append("images/json")
        return [self.image]

    def containers(self, **_options: object) -> list[JsonObject]:
        self.calls.append("containers/json")
        return []

    def inspect_image(self, name: str) -> JsonObject:
        self.calls.append(f"images/{name}/json")
        return self.image

    def remove_image(self, name: str, **options: object) -> None:
        assert "force" not in options
        self.calls.append(f"DELETE {name}")
        if self.refusal:
            raise self.refusal

    def store(self, *known_ids: str) -> ImageStore:
        return self.adapter.store(Path("/containerd"), known_ids)


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    engine = Engine(tmp_path, {"Id": ID, "Size": 1, "Created": 1, "RepoDigests": [DIGEST]})
    monkeypatch.setattr(EngineSocket, "ping", lambda *_: "1.45")
    monkeypatch.setattr(EngineSocket, "client", lambda *_, **__: contextlib.nullcontext(engine))
    return engine


def test_at_rest_the_engine_is_not_asked(engine: Engine) -> None:
    images = engine.store().images
    engine.calls.clear()
    assert engine.store().images == images
    assert engine.calls == []
    (engine.root / "docker/containers/new").mkdir()
    engine.store()
    engine.store()  # the Engine may not have listed that container yet
    assert engine.calls == ["images/json", "containers/json"] * 2


def test_a_new_process_does_not_inspect_known_images(engine: Engine) -> None:
    engine.store(ID)
    assert engine.calls == ["info", "images/json", "containers/json"]


@pytest.mark.parametrize(
    ("files", "directory"),
    [
        pytest.param([], "containerd", id="the machine's"),
        pytest.param(["containerd.sock", "containerd.toml"], OWN, id="a child of dockerd"),
        pytest.param(["containerd.sock"], OWN, id="embedded in dockerd"),
    ],
)
def test_containerds_disk_is_measured(engine: Engine, files: list[str], directory: str) -> None:
    engine.status = [["driver-type", "io.containerd.snapshotter.v1"]]
    (engine.root / "run/docker/containerd").mkdir(parents=True)
    for name in files:
        (engine.root / "run/docker/containerd" / name).touch()
    assert engine.store().directory == engine.root / directory


@pytest.mark.parametrize(
    ("tags", "digests", "deleted"),
    [
        pytest.param([], [DIGEST], [ID], id="pinned"),
        pytest.param(["app:1"], [DIGEST], [ID], id="a bare tag"),
        pytest.param([], [DIGEST, f"copy@{ID}"], [f"copy@{ID}", ID], id="two repositories"),
    ],
)
def test_removing_an_image_sends_the_expected_requests(
    engine: Engine, tags: list[str], digests: list[str], deleted: list[str]
) -> None:
    engine.image = {**engine.image, "RepoTags": tags, "RepoDigests": digests}
    engine.adapter.remove(engine.store().images[0])
    assert [call.split()[1] for call in engine.calls if "DELETE" in call] == deleted


def test_an_image_that_was_tagged_a_moment_ago_stays(engine: Engine) -> None:
    [image] = engine.store().images
    engine.image = {**engine.image, "RepoTags": ["app:mine"]}
    engine.adapter.remove(image)
    assert not any("DELETE" in call for call in engine.calls)


@pytest.mark.parametrize(("status", "is_held"), [(409, True), (500, True), (404, False)])
def test_a_refused_image_does_not_block_the_others(
    engine: Engine, status: int, is_held: bool
) -> None:
    engine.refusal = ApiError(status, "no")
    engine.adapter.remove(engine.store().images[0])
    assert engine.store().images[0].is_in_use == is_held


def test_a_removal_that_had_no_space_is_tried_again(engine: Engine) -> None:
    engine.refusal = ApiError(500, "write .tmp-repositories.json: no space left on device")
    with pytest.raises(HostError, match="no space left"):
        engine.adapter.remove(engine.store().images[0])
    assert not engine.store().images[0].is_in_use
